//! Tests of the Protobuf format, and their shared functions.

mod compatibility;
mod lenient;
mod parsing;
mod soundness;
mod values;

use super::ProtobufSchema;
use crate::{Error, Referenced, Schema, Source};

fn try_parse(text: &str, references: &[(&str, &str)]) -> Result<ProtobufSchema, Error> {
    let reference = |(name, text): &(&str, &str)| Referenced { name: (*name).to_owned(), text: (*text).to_owned() };
    ProtobufSchema::parse(&Source { text: text.to_owned(), references: references.iter().map(reference).collect() })
}

fn parse(text: &str) -> ProtobufSchema {
    try_parse(text, &[]).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

fn proto3(declarations: &str) -> ProtobufSchema {
    parse(&format!("syntax = 'proto3'; {declarations}"))
}

#[track_caller]
fn assert_fails<T>(result: Result<T, Error>, expected: &str) {
    let Err(error) = result else { panic!("expected an error with {expected:?}") };
    assert!(error.0.contains(expected), "expected {expected:?} in {error}");
}

/// Checks that every form of `schema` parses to the same schema, with the same message indexes.
#[track_caller]
fn assert_round_trip(schema: &ProtobufSchema) {
    let indexes = |schema: &ProtobufSchema| -> Vec<_> {
        super::declared_messages(&schema.file).map(|it| (it.full_name().to_owned(), it.path().to_vec())).collect()
    };
    let printed = parse(&parse(&schema.serialized()).text(false));
    assert_eq!(printed.identity(false), schema.identity(false), "{}", printed.text(false));
    assert_eq!(indexes(&printed), indexes(schema));
    let normalized = parse(&schema.text(true));
    assert_eq!(normalized.identity(true), schema.identity(true), "{}", normalized.text(false));
    assert_eq!(indexes(&normalized), indexes(schema));
}
