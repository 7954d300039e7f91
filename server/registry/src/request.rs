//! The paths, parameters and bodies of the REST API (G2).

use std::fmt;

use schemas::Format;

use crate::error::{self, Error};
use crate::records::{Fields, MAX_SUBJECT_BYTES, MAX_VALUE_BYTES, Setting, is_empty};
use crate::schema::{MAX_METADATA_BYTES, Metadata, Name, Schema, SchemaKey};

/// The compatibility levels (G3).
pub(crate) const LEVELS: [&str; 7] =
    ["NONE", "BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE"];
/// The modes (G4).
const MODES: [&str; 4] = ["READWRITE", "READONLY", "READONLY_OVERRIDE", "IMPORT"];

/// A request of the REST API.
#[derive(Debug)]
pub enum Request {
    /// The request changes nothing.
    Query(Query),
    /// The request may append to the topic.
    Change(Change),
}

/// A request that changes nothing.
#[derive(Debug)]
pub struct Query {
    pub(crate) kind: QueryKind,
    pub(crate) parameters: Parameters,
}

/// A request that may append to the topic. It is displayed for the audit log, without the text of a schema.
#[derive(Debug)]
pub struct Change {
    pub(crate) kind: ChangeKind,
    pub(crate) parameters: Parameters,
}

/// The part of a schema or of a version that a path selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    All,
    Text,
    Subjects,
    Versions,
    Ids,
    ReferencedBy,
}

/// A version in a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selector {
    Latest,
    Number(i32),
}

#[derive(Debug)]
pub(crate) enum QueryKind {
    /// A response that is the same for every registry.
    Constant(serde_json::Value),
    ClusterId,
    Status,
    Unusable,
    Subjects,
    Schemas,
    Schema(SchemaKey, Part),
    Versions(Name),
    Version(Name, Selector, Part),
    ByMetadata(Name),
    Lookup(Name, Box<Submitted>),
    /// Without a version, the check is that of a registration.
    Check(Name, Option<Selector>, Box<Submitted>),
    Setting(Setting, Option<Name>),
}

#[derive(Debug)]
pub(crate) enum ChangeKind {
    Register(Name, Box<Submitted>),
    DeleteVersion(Name, Selector),
    DeleteSubject(Name),
    /// The fields are those of the stored value.
    Set(Setting, Option<Name>, Fields),
    Unset(Setting, Option<Name>),
    TakeOver,
}

/// The body of a request that has a schema.
#[derive(Debug)]
pub(crate) struct Submitted {
    pub schema: Schema,
    pub id: Option<i32>,
    pub version: Option<i32>,
}

/// The parameters of the query string. Unknown ones are ignored.
#[derive(Debug)]
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(it, _)| it == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.all(name).any(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Returns the type of the schemas that the parameter `format` converts.
    pub(crate) fn converted_format(&self) -> Option<Format> {
        match self.all("format").next()?.to_ascii_lowercase().as_str() {
            "serialized" => Some(Format::Protobuf),
            "resolved" => Some(Format::Avro),
            _ => None,
        }
    }

    /// Applies `offset` and `limit`. A negative limit means none.
    pub(crate) fn page<T>(&self, items: impl Iterator<Item = T>) -> Vec<T> {
        let number = |name| self.all(name).next().and_then(|text| text.parse().ok());
        items.skip(number("offset").unwrap_or(0)).take(number("limit").unwrap_or(usize::MAX)).collect()
    }
}

fn subject(text: &str) -> Result<Name, Error> {
    let invalid = |reason| Err(Error::new(error::INVALID_SUBJECT, format!("The subject is not valid: {reason}.")));
    // This prefix names the default context.
    match text.strip_prefix(":.:").unwrap_or(text) {
        "" => invalid("its name is empty"),
        name if name.len() > MAX_SUBJECT_BYTES => invalid("its name is longer than 1,024 bytes"),
        name if name.starts_with(":.") => invalid("this registry has no contexts"),
        name if name.contains(char::is_control) => invalid("its name has a control character"),
        "__GLOBAL" | "__EMPTY" => invalid("its name is reserved"),
        name => Ok(name.into()),
    }
}

fn selector(text: &str) -> Result<Selector, Error> {
    match text.trim().parse() {
        _ if text.eq_ignore_ascii_case("latest") => Ok(Selector::Latest),
        Ok(-1) => Ok(Selector::Latest),
        Ok(number @ 1..) => Ok(Selector::Number(number)),
        _ => Err(Error::new(
            error::INVALID_VERSION,
            format!(
                "The specified version '{text}' is not a valid version id. Use a number from 1 to 2147483647, or \
                 'latest'."
            ),
        )),
    }
}

fn fields(body: &[u8]) -> Result<Fields, Error> {
    serde_json::from_slice(body).map_err(|error| Error::new(400, format!("The body is not a JSON object: {error}.")))
}

fn submitted(body: &[u8]) -> Result<Box<Submitted>, Error> {
    let mut fields = fields(body)?;
    let schema = fields.take_schema().map_err(Error::invalid_schema)?;
    if schema.text_bytes() > MAX_VALUE_BYTES {
        return Err(Error::too_large(format_args!("the limit is {MAX_VALUE_BYTES} bytes")));
    }
    if schema.metadata.as_ref().is_some_and(|json| Metadata::parse(json).is_none()) {
        return Err(Error::invalid_schema(format_args!(
            "metadata must have only texts in tags, properties and sensitive, and at most {MAX_METADATA_BYTES} bytes"
        )));
    }
    // Java clients send -1 and 0 for a missing id and version.
    let id = fields.take("id").map_err(Error::invalid_schema)?.filter(|id| *id > 0);
    let version = fields.take("version").map_err(Error::invalid_schema)?.filter(|version| *version > 0);
    Ok(Box::new(Submitted { schema, id, version }))
}

/// Removes the field `name`, which must have one of the `allowed` values in any case.
fn take_choice(fields: &mut Fields, name: &str, allowed: &[&str]) -> Result<Option<String>, String> {
    let expected = || format!("Use one of {}.", allowed.join(", "));
    match fields.take::<String>(name).map_err(|_| expected())?.map(|value| value.to_ascii_uppercase()) {
        Some(value) if !allowed.contains(&value.as_str()) => Err(expected()),
        value => Ok(value),
    }
}

fn config(body: &[u8]) -> Result<Fields, Error> {
    let invalid = |message| Error::new(error::INVALID_CONFIG, message);
    let mut request = fields(body)?;
    let mut stored = Fields::default();
    // Some tools send the name that the responses use.
    for name in ["compatibilityLevel", "compatibility"] {
        let level = take_choice(&mut request, name, &LEVELS);
        let level = level.map_err(|remedy| invalid(format!("Invalid compatibility level. {remedy}")))?;
        level.iter().for_each(|level| stored.set("compatibilityLevel", level));
    }
    let normalize =
        request.take::<bool>("normalize").map_err(|_| invalid("normalize must be a boolean.".to_owned()))?;
    normalize.iter().for_each(|normalize| stored.set("normalize", normalize));
    match request.0.iter().find(|(_, value)| !is_empty(value)) {
        Some((name, _)) => {
            Err(invalid(format!("This registry has no config {name}. It has compatibility and normalize.")))
        }
        None => Ok(stored),
    }
}

fn mode(body: &[u8]) -> Result<Fields, Error> {
    let invalid = |remedy| Error::new(error::INVALID_MODE, format!("Invalid mode. {remedy}"));
    let mode = take_choice(&mut fields(body)?, "mode", &MODES).map_err(invalid)?;
    let mut stored = Fields::default();
    stored.set("mode", &mode.ok_or_else(|| invalid("The body has no field mode.".to_owned()))?);
    Ok(stored)
}

enum Route {
    Query(QueryKind),
    Change(ChangeKind),
}

/// Returns `None` if the API has no such method and path.
fn route(method: &str, path: &[&str], body: &[u8]) -> Result<Option<Route>, Error> {
    use {ChangeKind as C, QueryKind as Q, Route::Change, Route::Query};
    let constant = |value| Query(Q::Constant(value));
    let id = |text: &str| text.parse().map(SchemaKey::Id).map_err(|_| Error::schema_not_found(Some(&text)));
    let guid = |text: &str| SchemaKey::parse_guid(text).ok_or_else(|| Error::schema_not_found(Some(&text)));
    let version = |name, number, part| Ok::<_, Error>(Query(Q::Version(subject(name)?, selector(number)?, part)));
    Ok(Some(match (method, path) {
        ("GET" | "POST", []) => constant(serde_json::json!({})),
        ("GET", ["contexts"]) => constant(serde_json::json!(["."])),
        ("GET", ["schemas", "types"]) => constant(serde_json::json!(["JSON", "PROTOBUF", "AVRO"])),
        // Serializers ask for these first, and use the subject TOPIC-value if there are none.
        ("GET", ["associations", "resources" | "subjects", ..]) => constant(serde_json::json!([])),
        ("GET", ["v1", "metadata", "id"]) => Query(Q::ClusterId),
        ("GET", ["corelog", "unusable"]) => Query(Q::Unusable),
        ("GET", ["corelog", "status"]) => Query(Q::Status),
        ("POST", ["corelog", "take-over"]) => Change(C::TakeOver),
        ("GET", ["schemas"]) => Query(Q::Schemas),
        ("GET", ["schemas", "ids", key]) => Query(Q::Schema(id(key)?, Part::All)),
        ("GET", ["schemas", "ids", key, "schema"]) => Query(Q::Schema(id(key)?, Part::Text)),
        ("GET", ["schemas", "ids", key, "subjects"]) => Query(Q::Schema(id(key)?, Part::Subjects)),
        ("GET", ["schemas", "ids", key, "versions"]) => Query(Q::Schema(id(key)?, Part::Versions)),
        ("GET", ["schemas", "guids", key]) => Query(Q::Schema(guid(key)?, Part::All)),
        ("GET", ["schemas", "guids", key, "ids"]) => Query(Q::Schema(guid(key)?, Part::Ids)),
        ("GET", ["subjects"]) => Query(Q::Subjects),
        ("POST", ["subjects", name]) => Query(Q::Lookup(subject(name)?, submitted(body)?)),
        ("DELETE", ["subjects", name]) => Change(C::DeleteSubject(subject(name)?)),
        ("GET", ["subjects", name, "metadata"]) => Query(Q::ByMetadata(subject(name)?)),
        ("GET", ["subjects", name, "versions"]) => Query(Q::Versions(subject(name)?)),
        ("POST", ["subjects", name, "versions"]) => Change(C::Register(subject(name)?, submitted(body)?)),
        ("GET", ["subjects", name, "versions", number]) => version(name, number, Part::All)?,
        ("GET", ["subjects", name, "versions", number, "schema"]) => version(name, number, Part::Text)?,
        ("GET", ["subjects", name, "versions", number, "referencedby"]) => version(name, number, Part::ReferencedBy)?,
        ("DELETE", ["subjects", name, "versions", number]) => {
            Change(C::DeleteVersion(subject(name)?, selector(number)?))
        }
        ("POST", ["compatibility", "subjects", name, "versions", number @ ..]) if number.len() <= 1 => {
            let number = number.first().map(|number| selector(number)).transpose()?;
            Query(Q::Check(subject(name)?, number, submitted(body)?))
        }
        ("GET" | "PUT" | "DELETE", [kind @ ("config" | "mode"), name @ ..]) if name.len() <= 1 => {
            let name = name.first().filter(|name| **name != ":.:").map(|name| subject(name)).transpose()?;
            let setting = if *kind == "config" { Setting::Config } else { Setting::Mode };
            match (method, setting) {
                ("GET", _) => Query(Q::Setting(setting, name)),
                ("PUT", Setting::Config) => Change(C::Set(setting, name, config(body)?)),
                ("PUT", Setting::Mode) => Change(C::Set(setting, name, mode(body)?)),
                _ => Change(C::Unset(setting, name)),
            }
        }
        _ => return Ok(None),
    }))
}

impl Request {
    /// Parses a request. `path` is relative to the root of the API, and neither it nor `query` is decoded yet. Needs
    /// up to four times the size of `body` in memory.
    ///
    /// # Errors
    /// If the API has no such path, or a part of the request is invalid.
    pub fn parse(method: &str, path: &str, query: &str, body: &[u8]) -> Result<Request, Error> {
        const MAX_SEGMENTS: usize = 8;
        let path = path.trim_matches('/');
        let segments = path.split('/').filter(|_| !path.is_empty()).take(MAX_SEGMENTS);
        let decoded = segments.map(|segment| percent_encoding::percent_decode_str(segment).decode_utf8());
        let decoded: Vec<_> = decoded.collect::<Result<_, _>>().or(Err(Error::new(400, "The path is not UTF-8.")))?;
        let segments = Vec::from_iter(decoded.iter().map(|segment| &**segment));
        let parameters = Parameters(url::form_urlencoded::parse(query.as_bytes()).into_owned().collect());
        let has_method = |method: &&str| !matches!(route(method, &segments, b"{}"), Ok(None));
        match route(if method == "HEAD" { "GET" } else { method }, &segments, body)? {
            Some(Route::Query(kind)) => Ok(Request::Query(Query { kind, parameters })),
            Some(Route::Change(kind)) => Ok(Request::Change(Change { kind, parameters })),
            None if ["GET", "POST", "PUT", "DELETE"].iter().any(has_method) => {
                Err(Error::new(405, "HTTP 405 Method Not Allowed"))
            }
            None => Err(Error::new(404, "HTTP 404 Not Found")),
        }
    }
}

impl Query {
    /// Returns true if the answer takes microseconds, and never calls a parser.
    pub fn is_quick(&self) -> bool {
        self.parameters.converted_format().is_none()
            && match self.kind {
                QueryKind::Schema(_, part) | QueryKind::Version(_, _, part) => matches!(part, Part::All | Part::Text),
                QueryKind::Constant(_) | QueryKind::ClusterId | QueryKind::Status | QueryKind::Setting(..) => true,
                _ => false,
            }
    }

    /// Creates the query for the latest version of `subject`.
    pub fn for_latest(subject: &str) -> Query {
        Query {
            kind: QueryKind::Version(subject.into(), Selector::Latest, Part::All),
            parameters: Parameters(Vec::new()),
        }
    }

    /// Creates the query for the schema with `key`.
    pub fn for_schema(key: SchemaKey) -> Query {
        Query { kind: QueryKind::Schema(key, Part::All), parameters: Parameters(Vec::new()) }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let delete = if self.parameters.is_set("permanent") { "permanently delete" } else { "soft-delete" };
        let scope = |name: &Option<Name>| name.as_ref().map_or("the registry".to_owned(), |it| format!("subject {it}"));
        match &self.kind {
            ChangeKind::Register(name, _) => write!(out, "register a version of subject {name}"),
            ChangeKind::DeleteVersion(name, Selector::Latest) => write!(out, "{delete} the latest version of {name}"),
            ChangeKind::DeleteVersion(name, Selector::Number(number)) => {
                write!(out, "{delete} version {number} of {name}")
            }
            ChangeKind::DeleteSubject(name) => write!(out, "{delete} subject {name}"),
            ChangeKind::Set(_, name, fields) => {
                write!(out, "set {} for {}", String::from_utf8_lossy(&fields.to_json()), scope(name))
            }
            ChangeKind::Unset(Setting::Config, name) => write!(out, "remove the config of {}", scope(name)),
            ChangeKind::Unset(Setting::Mode, name) => write!(out, "remove the mode of {}", scope(name)),
            ChangeKind::TakeOver => write!(out, "take the topic of the schemas over"),
        }
    }
}
