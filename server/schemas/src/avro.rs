//! Avro schemas and values.
//!
//! `apache-avro` reads and writes the binary form. Its own schema type cannot represent a registered schema: it drops
//! the properties of primitive types, rounds numbers, and refuses invalid defaults, which stored schemas can have.
//! A schema is therefore held as a graph of types, and the library parses only the part that determines the bytes.
//!
//! The library has large stack frames. Converting the deepest value that is allowed needs a stack of 5 MiB, provided
//! that the calls go through [`corelog_avro`].

mod binary;
mod compatibility;
mod decode;
mod encode;
mod flaws;
mod graph;
mod json;
mod logical;
mod parse;
mod print;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::OnceLock;

use self::binary::Codec;
use self::graph::Graph;
use self::print::Style;
use crate::{Error, Incompatibility, Schema, Source};

/// An Avro schema with the named types of its references.
#[derive(Debug)]
pub struct AvroSchema {
    graph: Graph,
    /// Built for the first value, because most schemas are only compared and printed.
    codec: OnceLock<Result<Codec, Error>>,
}

impl AvroSchema {
    /// The schema with the types of its references inlined, for `format=resolved`.
    ///
    /// # Errors
    /// If that form is nested too deeply.
    pub fn resolved(&self) -> Result<String, Error> {
        print::resolved(&self.graph)
    }

    fn codec(&self) -> Result<&Codec, Error> {
        self.codec.get_or_init(|| Codec::new(&self.graph)).as_ref().map_err(Error::clone)
    }
}

/// Runs `test` with the stack that the module's comment asks for. The thread of a test has only 2 MiB.
#[cfg(test)]
fn with_large_stack(test: fn()) {
    let thread = std::thread::Builder::new().stack_size(5 << 20).spawn(test).expect("a thread");
    thread.join().expect("the test passes");
}

impl Schema for AvroSchema {
    fn parse(source: &Source) -> Result<Self, Error> {
        Ok(Self { graph: parse::parse(source)?, codec: OnceLock::new() })
    }

    fn text(&self, normalize: bool) -> String {
        print::print(&self.graph, if normalize { Style::Normalized } else { Style::Original })
    }

    /// The order of properties never counts, because Karapace sorts them in the text that it stores.
    /// Referenced types are inlined, because Java's serializer sends them so.
    fn identity(&self, normalize: bool) -> Vec<u8> {
        print::print(&self.graph, Style::Identity { sorts_aliases: normalize }).into_bytes()
    }

    fn flaws(&self) -> BTreeSet<String> {
        flaws::find(&self.graph)
    }

    fn incompatibilities(&self, writer: &Self) -> Vec<Incompatibility> {
        compatibility::incompatibilities(&self.graph, &writer.graph)
    }

    fn decode(&self, data: &[u8]) -> Result<String, Error> {
        decode::to_json(&self.graph, &self.codec()?.read(data)?)
    }

    fn encode(&self, json: &str, _message: Option<&str>) -> Result<Vec<u8>, Error> {
        self.codec()?.write(&encode::from_json(&self.graph, json)?)
    }
}
