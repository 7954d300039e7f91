//! Tests of the Avro format. `scripts/check/avro` also compares it with Avro's Java library.

mod compatibility;
mod schemas;
mod values;

use super::AvroSchema;
use crate::{Error, Referenced, Schema, Source};

/// The tests write `'` for `"`.
fn json(text: &str) -> String {
    text.replace('\'', "\"")
}

fn parse_with(text: &str, references: &[&str]) -> Result<AvroSchema, Error> {
    let references = references.iter().map(|text| Referenced { name: "other".to_owned(), text: json(text) }).collect();
    AvroSchema::parse(&Source { text: json(text), references })
}

#[track_caller]
fn schema(text: &str) -> AvroSchema {
    parse_with(text, &[]).expect("a valid schema")
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, part: &str) {
    let error = result.expect_err(part).0;
    assert!(error.contains(part), "{error:?} does not contain {part:?}");
}

fn record(name: &str, fields: &str) -> String {
    format!("{{'type':'record','name':'{name}','fields':[{fields}]}}")
}

fn field(name: &str, schema: &str) -> String {
    format!("{{'name':'{name}','type':{schema}}}")
}

/// Returns a schema in which each of `levels` records has two fields of the next record. Both have the default `{}`.
fn exponential(levels: usize, leaf_fields: &str) -> String {
    (1..=levels).fold(record("R0", leaf_fields), |inner, level| {
        let second = format!("{{'name':'b','type':'R{}','default':{{}}}}", level - 1);
        record(&format!("R{level}"), &format!("{{'name':'a','type':{inner},'default':{{}}}},{second}"))
    })
}

/// Returns a schema with little nesting whose last field leads through `length` records.
fn chain(length: usize, leaf: &str) -> String {
    let link = |n: usize| record(&format!("R{n}"), &field("next", &format!("'R{}'", n - 1)));
    let links: Vec<_> = [record("R0", &field("leaf", leaf))].into_iter().chain((1..=length).map(link)).collect();
    let definitions = format!("{{'name':'unused','type':['null',{}],'default':null}}", links.join(","));
    record("Chain", &format!("{definitions},{}", field("last", &format!("'R{length}'"))))
}
