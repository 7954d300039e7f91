//! Compares this crate with the results of Avro's Java library, which it reads as JSON lines from standard input.
//! `scripts/check/avro` runs it.

use std::collections::BTreeMap;
use std::error::Error;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use corelog_schemas::avro::AvroSchema;
use corelog_schemas::{MAX_INCOMPATIBILITIES, Schema, Source};

#[derive(serde::Deserialize)]
#[serde(untagged)]
enum Case {
    /// A schema that Java refuses.
    Invalid {
        invalid: String,
    },
    Pair(Pair),
}

#[derive(serde::Deserialize)]
struct Pair {
    reader: String,
    writer: String,
    /// The writer's schema as Java prints it.
    printed_writer: String,
    /// The rules that are broken. Empty if the reader can read the writer's data.
    rules: Vec<String>,
    /// A value of the writer's schema, in base64.
    value: Option<String>,
}

/// How often each outcome occurred.
type Counts = BTreeMap<String, usize>;

fn count(counts: &mut Counts, outcome: &str) {
    *counts.entry(outcome.to_owned()).or_default() += 1;
}

fn parse(text: &str) -> Result<AvroSchema, corelog_schemas::Error> {
    AvroSchema::parse(&Source { text: text.to_owned(), references: Vec::new() })
}

fn check_pair(pair: &Pair, counts: &mut Counts) -> Result<(), Box<dyn Error>> {
    let writer = parse(&pair.writer)?;
    let found = parse(&pair.reader)?.incompatibilities(&writer);
    // Java throws for an ambiguous alias even in a branch of another name, and then has no verdict to compare.
    if pair.rules == ["AMBIGUOUS_FIELD_ALIAS"] && found.iter().all(|it| it.rule != pair.rules[0]) {
        count(counts, "pairs for which only Java finds an ambiguous alias");
        return Ok(());
    }
    if found.is_empty() != pair.rules.is_empty() {
        return Err(format!("the verdicts differ: {found:?}").into());
    }
    count(counts, if found.is_empty() { "compatible" } else { "incompatible" });
    let has = |rule: &str| found.iter().any(|it| it.rule == rule);
    for rule in &pair.rules {
        // Java reports a type mismatch for a missing field whose type is an enum with a default.
        let is_renamed = rule == "TYPE_MISMATCH" && has("READER_FIELD_MISSING_DEFAULT_VALUE");
        if !has(rule) && !is_renamed && found.len() < MAX_INCOMPATIBILITIES {
            return Err(format!("{rule} is not reported: {found:?}").into());
        }
        count(counts, rule);
    }
    if writer.text(false) != pair.printed_writer {
        return Err(format!("the texts differ: {}", writer.text(false)).into());
    }
    if writer.identity(false) != parse(&pair.printed_writer)?.identity(false) {
        return Err("the identities differ".into());
    }
    pair.value.as_ref().map_or(Ok(()), |value| check_value(&writer, &STANDARD.decode(value)?, counts))
}

/// The JSON omits the branch of a union, so encoding it may choose another branch that prints the same.
fn check_value(schema: &AvroSchema, data: &[u8], counts: &mut Counts) -> Result<(), Box<dyn Error>> {
    let json = schema.decode(data)?;
    let encoded = schema.encode(&json, None)?;
    let again = schema.decode(&encoded)?;
    let text = schema.text(false);
    let has_union =
        text.starts_with('[') || ["type", "items", "values"].iter().any(|key| text.contains(&format!("\"{key}\":[")));
    if again != json || encoded != data && !has_union {
        return Err(format!("the value {json} became {again}").into());
    }
    count(counts, if encoded == data { "values with the same bytes" } else { "values with the same JSON only" });
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut counts = Counts::new();
    let mut differences = 0;
    for line in std::io::stdin().lines() {
        let line = line?;
        let result = match serde_json::from_str(&line)? {
            Case::Invalid { invalid } if parse(&invalid).is_ok() => Err("an invalid schema is accepted".into()),
            Case::Invalid { .. } => {
                count(&mut counts, "invalid schemas");
                Ok(())
            }
            Case::Pair(pair) => check_pair(&pair, &mut counts),
        };
        if let Err(error) = result {
            differences += 1;
            println!("DIFFERENCE: {error}\n  {line}");
        }
    }
    counts.iter().for_each(|(outcome, count)| println!("{count:>7} {outcome}"));
    println!("{differences:>7} differences");
    let [compatible, incompatible] = ["compatible", "incompatible"].map(|key| counts.get(key).copied().unwrap_or(0));
    if compatible.min(incompatible) * 4 <= compatible + incompatible {
        return Err("each verdict must occur in more than a quarter of the pairs".into());
    }
    if differences > 0 { Err("the results differ from Java's".into()) } else { Ok(()) }
}
