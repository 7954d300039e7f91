//! `corelog schema register` and `check`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::api::{Reader, Reference, Schema, parse_version, subject_path, version_path};
use crate::cli::args::{ClientArgs, read_input};
use crate::cli::outcome::{Failure, Outcome, SUCCESS, health};
use crate::cli::output::escape;
use crate::registry::client::{Method, RegistryClient};

#[derive(Debug, Args)]
pub(super) struct SchemaFile {
    /// The subject, such as orders-value for the values of the topic orders
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    subject: String,
    /// The file with the schema, or - for standard input
    file: PathBuf,
    /// The language of the schema [default: by the file's extension, .avsc, .proto or .json]
    #[arg(long = "type", value_name = "TYPE", ignore_case = true)]
    format: Option<SchemaType>,
    /// A schema that this one uses under NAME: an Avro type's full name, a Protobuf import or a JSON $ref. The default
    /// version is the latest. Can be repeated
    #[arg(long = "reference", value_name = "NAME=SUBJECT[:VERSION]", value_parser = parse_reference)]
    references: Vec<WantedReference>,
    /// Sort the parts of the schema whose order has no meaning
    #[arg(long)]
    normalize: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SchemaType {
    Avro,
    Protobuf,
    Json,
}

/// A reference whose version may be `latest`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct WantedReference {
    name: String,
    subject: String,
    version: String,
}

/// A subject may contain colons, so only a valid version after the last one counts as the version.
fn parse_reference(text: &str) -> Result<WantedReference, String> {
    let (name, target) = text.split_once('=').unwrap_or_default();
    let with_version = target.rsplit_once(':').and_then(|(subject, it)| Some((subject, parse_version(it).ok()?)));
    let (subject, version) = with_version.unwrap_or((target, "latest".to_owned()));
    if name.is_empty() || subject.is_empty() {
        return Err("expected NAME=SUBJECT or NAME=SUBJECT:VERSION".to_owned());
    }
    Ok(WantedReference { name: name.to_owned(), subject: subject.to_owned(), version })
}

impl SchemaFile {
    fn read(&self, reader: Reader<'_>) -> Result<Schema, Failure> {
        let extension = self.file.extension().unwrap_or_default().to_ascii_lowercase();
        let format = match (self.format, extension.to_str()) {
            (Some(SchemaType::Avro), _) | (None, Some("avsc")) => "AVRO",
            (Some(SchemaType::Protobuf), _) | (None, Some("proto")) => "PROTOBUF",
            (Some(SchemaType::Json), _) | (None, Some("json")) => "JSON",
            (None, _) => {
                let message =
                    "The file's name does not end in .avsc, .proto or .json; pass --type avro, protobuf or json";
                return Err(Failure::usage(message));
            }
        };
        let schema = read_input(&self.file)?;
        let resolve = |WantedReference { name, subject, version }: &WantedReference| {
            let found = reader.version(subject, version, false);
            let found = found.map_err(|error| format!("Cannot resolve the reference {name}: {error}"))?;
            Ok(Reference { name: name.clone(), subject: subject.clone(), version: found.version.unwrap_or(-1) })
        };
        let references = self.references.iter().map(resolve).collect::<Result<_, String>>()?;
        Ok(Schema { schema_type: Some(format.to_owned()), references: Some(references), schema, ..Schema::default() })
    }

    /// Without the flag, the subject's config decides.
    fn normalize_query(&self, separator: char) -> String {
        if self.normalize { format!("{separator}normalize=true") } else { String::new() }
    }
}

pub(super) fn register(client: &ClientArgs, registry: &RegistryClient, file: &SchemaFile) -> Outcome {
    let body = file.read(Reader::new(registry, client.timeout))?.body();
    let subject = &file.subject;
    let query = file.normalize_query('?');
    let post =
        |suffix| registry.request(Method::POST, &format!("{}{suffix}{query}", subject_path(subject)), Some(&body));
    let registered = post("/versions")?;
    let id = registered["id"].as_i64().ok_or("The registry's response has no schema id")?;
    // Older registries return only the id.
    let version = registered["version"].as_i64().or_else(|| post("").ok()?["version"].as_i64());
    client.print(&json!({ "subject": subject, "version": version, "id": id }), |_| match version {
        Some(version) => format!("The schema is version {version} of subject {subject}, with id {id}."),
        None => format!("The schema is in subject {subject}, with id {id}."),
    });
    SUCCESS
}

#[derive(Serialize, Deserialize)]
struct Verdict {
    is_compatible: bool,
    #[serde(default)]
    messages: Vec<String>,
}

pub(super) fn check(
    client: &ClientArgs,
    registry: &RegistryClient,
    file: &SchemaFile,
    version: Option<String>,
) -> Outcome {
    let body = file.read(Reader::new(registry, client.timeout))?.body();
    let subject = &file.subject;
    let (target, name) = match version {
        Some(version) => (version_path(subject, &version), format!("version {version} of subject {subject}")),
        None => (format!("{}/versions", subject_path(subject)), format!("subject {subject}")),
    };
    let path = format!("/compatibility{target}?verbose=true{}", file.normalize_query('&'));
    let response = registry.request(Method::POST, &path, Some(&body))?;
    let verdict = Verdict::deserialize(response).map_err(|error| format!("The response is invalid: {error}"))?;
    client.print(&verdict, |verdict| {
        let rules: String = verdict.messages.iter().map(|message| format!("\n  {}", escape(message))).collect();
        // A registry reports a schema that it cannot parse as an incompatible one.
        if verdict.messages.iter().any(|message| message.starts_with("Invalid schema")) {
            format!("The schema is invalid.{rules}")
        } else if verdict.is_compatible {
            format!("The schema is compatible with {name}.")
        } else {
            format!("The schema is not compatible with {name}.{rules}")
        }
    });
    health(verdict.is_compatible)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_in_a_reference_may_have_colons() {
        let parse = |text| parse_reference(text).map(|it| format!("{} {} {}", it.name, it.subject, it.version));
        assert_eq!(parse("a=b").unwrap(), "a b latest");
        assert_eq!(parse("http://a/b=urn:b").unwrap(), "http://a/b urn:b latest");
        assert_eq!(parse("a=b:1:2").unwrap(), "a b:1 2");
        assert!(["a", "a=", "=b", "a=:1"].into_iter().all(|text| parse(text).is_err()));
    }
}
