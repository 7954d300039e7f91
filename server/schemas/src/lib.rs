//! Parses, compares and prints schemas, and converts values between their binary form and JSON.
//!
//! Each format implements [`Schema`]. The crate does no I/O: it never opens a file or a URL that a schema names.
//! Its libraries can panic, overflow the stack or allocate without a bound on hostile input, so a broker calls it
//! only in a worker process (schema registry G17).

pub mod avro;
pub mod job;
pub mod json;
pub mod protobuf;
mod tree;

use std::collections::BTreeSet;

/// The deepest nesting of a schema or a value (schema registry G18).
pub const MAX_DEPTH: usize = 100;

/// The longest JSON text, in bytes, that decoding one value may produce.
pub const MAX_DECODED_BYTES: usize = 4 << 20;

/// The most incompatibilities that one comparison reports.
pub const MAX_INCOMPATIBILITIES: usize = 20;

/// The language of a schema. It is serialized as Confluent's `schemaType`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Format {
    /// Apache Avro.
    #[default]
    Avro,
    /// Protocol Buffers, versions 2 and 3.
    Protobuf,
    /// JSON Schema.
    Json,
}

/// How a text numbers the Protobuf messages that follow a map (schema registry G22).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Numbering {
    /// The schema has no such message.
    #[default]
    Unaffected,
    /// The entries of those maps are `message` blocks, so every reader counts them.
    Explicit,
    /// The text has `map<>` and no mark. Java's reader does not count the entries, but the other readers do.
    Ambiguous,
    /// The text has the mark, so every reader counts exactly its `message` blocks.
    Marked,
}

/// The values by which a registry recognizes a schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Fingerprints {
    /// The SHA-256 hashes of [`Schema::identity`]: the plain one, then the normalized one.
    pub forms: [[u8; 32]; 2],
    /// The numbering of the text.
    pub numbering: Numbering,
    /// Unless the numbering is unaffected, a hash in which the positions of map entries do not count.
    pub unnumbered: Option<[u8; 32]>,
}

/// The forms of a valid schema that a registry needs. Each array has the plain form, then the normalized one.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Analysis {
    /// The results of [`Schema::text`].
    pub texts: [String; 2],
    /// The part that a registry keeps in memory.
    pub fingerprints: Fingerprints,
    /// For an explicit or ambiguous numbering, the marked texts that have the indexes which the sender writes.
    pub marked_texts: Option<[String; 2]>,
    /// The result of [`Schema::flaws`].
    pub flaws: BTreeSet<String>,
}

/// The text of a schema, with every schema that it refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Source {
    /// The schema as a client sent it, or as a registry stored it.
    pub text: String,
    /// The direct and indirect references. Each comes after the references that it needs itself.
    pub references: Vec<Referenced>,
}

/// A schema that another schema refers to.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Referenced {
    /// The name in the referring schema: an Avro type's full name, a Protobuf import's path, or the URL of a `$ref`.
    pub name: String,
    /// The schema, in the format of the referring schema.
    pub text: String,
}

/// Why a schema or a value is invalid, as a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

/// One reason why a reader's schema cannot read the data of a writer's schema.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Incompatibility {
    /// The rule that is broken, by the name that Confluent's registry uses if it has one:
    /// `READER_FIELD_MISSING_DEFAULT_VALUE`.
    pub rule: String,
    /// The field or type, as a user would name it: `Order.customer.email`.
    pub path: String,
    /// One sentence that says what differs and, where possible, the remedy. It calls the schemas "the reader's
    /// schema" and "the writer's schema".
    pub message: String,
}

/// A parsed schema of one format.
pub trait Schema: Sized {
    /// Parses a schema and resolves its references.
    ///
    /// # Errors
    /// The schema is invalid, is nested deeper than [`MAX_DEPTH`], or needs a reference that `source` does not have.
    fn parse(source: &Source) -> Result<Self, Error>;

    /// The text that a registry stores and serves, without the references. It parses to an equal schema.
    /// With `normalize`, the parts whose order has no meaning are sorted.
    fn text(&self, normalize: bool) -> String;

    /// Bytes that are equal exactly if two schemas are the same (schema registry G19). Defaults, documentation
    /// and properties count; white space and the spelling that another registry chose do not. With `normalize`, the
    /// order of the parts that [`Schema::text`] sorts does not count either.
    fn identity(&self, normalize: bool) -> Vec<u8>;

    /// The mistakes that a stored schema may have, but a new one may not (schema registry G23). The same mistake has
    /// the same description in each version of a schema.
    fn flaws(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// The reasons why this schema cannot read data that was written with `writer`. Empty if it can.
    /// A case that cannot be proven compatible is reported. Returns at most [`MAX_INCOMPATIBILITIES`].
    fn incompatibilities(&self, writer: &Self) -> Vec<Incompatibility>;

    /// Converts a value to compact JSON, with fields in the order of the schema. `data` is what follows the schema
    /// id in a record, so for Protobuf it begins with the message indexes.
    ///
    /// # Errors
    /// `data` is not a value of this schema, is nested deeper than [`MAX_DEPTH`], or gives more than
    /// [`MAX_DECODED_BYTES`].
    fn decode(&self, data: &[u8]) -> Result<String, Error>;

    /// The inverse of [`Schema::decode`]. `message` selects a Protobuf message by name; the default is the first.
    ///
    /// # Errors
    /// `json` is not a value of this schema. The message names the field.
    fn encode(&self, json: &str, message: Option<&str>) -> Result<Vec<u8>, Error>;
}
