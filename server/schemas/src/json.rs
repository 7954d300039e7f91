//! JSON Schema: drafts 4, 6, 7, 2019-09 and 2020-12.
//!
//! Parsing translates a schema and its references into a graph of keywords that is the same for every draft. The
//! comparison and the validation of values both start from that graph, so they agree on what a schema means. The
//! `jsonschema` library never sees a `$ref` that a user wrote.

mod arrays;
mod decimal;
mod dialect;
mod document;
mod explain;
mod graph;
mod merge;
mod objects;
mod resources;
mod scalars;
mod search;
#[cfg(test)]
mod soundness;
#[cfg(test)]
mod tests;
mod translate;
mod validator;

use std::sync::OnceLock;

use self::graph::Graph;
use crate::tree::{Json, Layout};
use crate::{Error, Incompatibility, MAX_DECODED_BYTES, Schema, Source};

/// A JSON schema whose references are resolved. Without a known `$schema`, it follows draft 7.
#[derive(Debug)]
pub struct JsonSchema {
    document: Json,
    graph: Graph,
    /// Built at first use, because most schemas are only compared.
    validator: OnceLock<Result<jsonschema::Validator, Error>>,
}

impl Schema for JsonSchema {
    fn parse(source: &Source) -> Result<Self, Error> {
        let document = document::parse(&source.text, "the schema")?;
        let mut references = Vec::new();
        for reference in &source.references {
            let description = format!("the reference {:?}", reference.name);
            references.push((reference.name.as_str(), document::parse(&reference.text, &description)?));
        }
        let graph = translate::translate(&resources::Resources::new(&document, &references))?;
        Ok(Self { document, graph, validator: OnceLock::new() })
    }

    fn text(&self, normalize: bool) -> String {
        Layout::as_written(normalize).print(&self.document)
    }

    fn identity(&self, normalize: bool) -> Vec<u8> {
        let layout = Layout { sorts_keys: normalize, spell_number: |digits| document::decimal(digits).to_string() };
        layout.print(&self.document).into_bytes()
    }

    fn incompatibilities(&self, writer: &Self) -> Vec<Incompatibility> {
        explain::incompatibilities(&merge::Pair::new(&self.graph, &writer.graph))
    }

    fn decode(&self, data: &[u8]) -> Result<String, Error> {
        let text = str::from_utf8(data).map_err(|error| Error(format!("the value is not UTF-8: {error}")))?;
        let mut compact = String::new();
        for token in document::tokens(text, "the value")? {
            if compact.len() + token.len() > MAX_DECODED_BYTES {
                return Err(Error(format!("the value is longer than {MAX_DECODED_BYTES} bytes")));
            }
            compact.push_str(token);
        }
        Ok(compact)
    }

    fn encode(&self, json: &str, _message: Option<&str>) -> Result<Vec<u8>, Error> {
        // Printing drops all but the last value of a repeated key, so a record has no value that was not validated.
        let compact = Layout::as_written(false).print(&document::parse(json, "the value")?);
        let validator = self.validator.get_or_init(|| validator::build(&self.graph));
        validator::validate(validator.as_ref().map_err(Error::clone)?, &compact)?;
        Ok(compact.into_bytes())
    }
}
