//! The schemas of `corelog topic produce` and `corelog topic consume`.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use schemas::Format;

use super::args::ClientArgs;
use crate::admin::AdminClient;
use crate::admin::clock::now;
use crate::admin::decoding::{RecordDecoder, Reserve};
use crate::admin::records::{Data, Decoded, Record};
use crate::registry::client::{RegistryClient, RegistryFlags};
use crate::registry::decoder::{Decoder, LookupError, SchemaCache, SchemaSource, fetch_schema, fetch_version, frame};
use crate::registry::workers::Workers;
use crate::registry::{ResolvedSchema, SchemaKey};

// The flags of `topic consume`. A doc comment would become the description of the command.
#[derive(Debug, Args)]
#[command(next_help_heading = "Schema registry")]
pub(super) struct DecodeArgs {
    /// Print Avro, Protobuf and JSON Schema records as JSON, and apply the filters to that form. With --json, add the
    /// fields key_decoded and value_decoded
    #[arg(long)]
    decode: bool,
    #[command(flatten)]
    registry: RegistryFlags,
}

// The flags of `topic produce`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Schema registry")]
pub(super) struct EncodeArgs {
    /// Read each value as JSON, and write it in the format of this registered schema. The default version is the latest
    #[arg(long, value_name = "SUBJECT[:VERSION]")]
    value_schema: Option<SubjectVersion>,
    /// The message of a Protobuf --value-schema [default: the first]
    #[arg(long, value_name = "NAME", requires = "value_schema")]
    value_message: Option<String>,
    /// The same as --value-schema, for the keys
    #[arg(long, value_name = "SUBJECT[:VERSION]")]
    key_schema: Option<SubjectVersion>,
    /// The message of a Protobuf --key-schema [default: the first]
    #[arg(long, value_name = "NAME", requires = "key_schema")]
    key_message: Option<String>,
    #[command(flatten)]
    registry: RegistryFlags,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SubjectVersion {
    subject: String,
    /// A number or `latest`.
    version: String,
}

impl FromStr for SubjectVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SubjectVersion, &'static str> {
        let has_version = |(_, version): &(&str, &str)| *version == "latest" || version.parse::<u32>().is_ok();
        match text.rsplit_once(':').filter(has_version).unwrap_or((text, "latest")) {
            ("", _) => Err("expected a subject and optionally a version, such as orders-value:2"),
            (subject, version) => Ok(SubjectVersion { subject: subject.to_owned(), version: version.to_owned() }),
        }
    }
}

/// The registry and the workers of a command.
struct CommandSchemas {
    registry: RegistryClient,
    workers: Workers,
    timeout: Duration,
}

impl CommandSchemas {
    fn connect(client: &ClientArgs, flags: &RegistryFlags, admin: &AdminClient) -> Result<CommandSchemas, String> {
        let registry = flags.connect(&client.cluster.resolve()?, client.timeout)?;
        registry.check_cluster(admin)?;
        Ok(CommandSchemas { registry, workers: Workers::new(None), timeout: client.timeout })
    }
}

impl SchemaSource for CommandSchemas {
    fn workers(&self) -> &Workers {
        &self.workers
    }

    fn resolve(&self, key: &SchemaKey, reserve: Reserve<'_>) -> Result<ResolvedSchema, LookupError> {
        fetch_schema(&self.registry, key, now() + self.timeout, reserve)
    }

    fn is_external(&self) -> bool {
        false
    }

    /// A member of a group would otherwise commit records that it has printed as bytes.
    fn must_be_available(&self) -> bool {
        true
    }
}

impl DecodeArgs {
    /// Returns `None` without `--decode`.
    pub(super) fn decoder(
        &self,
        client: &ClientArgs,
        admin: &AdminClient,
    ) -> Result<Option<Arc<dyn RecordDecoder>>, String> {
        if !self.decode {
            return Ok(None);
        }
        let schemas = CommandSchemas::connect(client, &self.registry, admin)?;
        Ok(Some(Arc::new(Decoder::new(schemas, SchemaCache::new(None)))))
    }
}

/// Converts the keys and values of new records from JSON.
pub(super) struct Encoder {
    workers: Workers,
    key: Option<Encoding>,
    value: Option<Encoding>,
}

struct Encoding {
    schema: ResolvedSchema,
    message: Option<String>,
}

impl EncodeArgs {
    /// Fetches the schemas. Returns `None` if the flags name none.
    pub(super) fn encoder(&self, client: &ClientArgs, admin: &AdminClient) -> Result<Option<Encoder>, String> {
        if self.key_schema.is_none() && self.value_schema.is_none() {
            return Ok(None);
        }
        let CommandSchemas { registry, workers, timeout } = CommandSchemas::connect(client, &self.registry, admin)?;
        let fetch = |SubjectVersion { subject, version }: &SubjectVersion, message: &Option<String>| {
            let failed = |reason: String| format!("Cannot use version {version} of subject {subject}: {reason}");
            let schema = fetch_version(&registry, subject, version, now() + timeout);
            let schema = schema.map_err(|error| failed(error.to_string()))?;
            workers.analyze(schema.format, &schema.source).map_err(|error| failed(error.to_string()))?;
            match message {
                _ if schema.id <= 0 => Err(failed("the registry has sent no schema id".to_owned())),
                Some(_) if schema.format != Format::Protobuf => Err(failed("only Protobuf has messages".to_owned())),
                _ => Ok(Encoding { schema, message: message.clone() }),
            }
        };
        let key = self.key_schema.as_ref().map(|name| fetch(name, &self.key_message)).transpose()?;
        let value = self.value_schema.as_ref().map(|name| fetch(name, &self.value_message)).transpose()?;
        Ok(Some(Encoder { workers, key, value }))
    }
}

impl Encoder {
    /// Encodes the key and the value, unless they are null. A record that `consume --decode` has printed is encoded
    /// from its decoded forms.
    pub(super) fn encode(&self, mut record: Record) -> Result<Record, String> {
        if let Some((encoding, key)) = self.key.as_ref().zip(record.key.as_mut()) {
            *key = self.encode_data("key", encoding, key, record.key_decoded.take().as_deref())?;
        }
        if let Some((encoding, value)) = self.value.as_ref().zip(record.value.as_mut()) {
            *value = self.encode_data("value", encoding, value, record.value_decoded.take().as_deref())?;
        }
        Ok(record)
    }

    fn encode_data(&self, name: &str, to: &Encoding, data: &Data, decoded: Option<&Decoded>) -> Result<Data, String> {
        let json = decoded.and_then(|it| it.json.as_deref()).or_else(|| str::from_utf8(&data.0).ok());
        let json = json.ok_or_else(|| format!("the {name} is not UTF-8; expected JSON"))?;
        let ResolvedSchema { id, format, source } = &to.schema;
        match self.workers.encode(*format, source, json, to.message.as_deref()) {
            Ok(data) => Ok(Data(frame(*id, &data))),
            Err(error) => {
                let reason = error.to_string();
                Err(format!("the {name} cannot be encoded with schema {id}: {}", reason.trim_end_matches('.')))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_may_contain_colons() {
        let split = |text: &str| text.parse().map(|it: SubjectVersion| format!("{} {}", it.subject, it.version));
        assert_eq!(split("a:b").unwrap(), "a:b latest");
        assert_eq!(split("a:b:2").unwrap(), "a:b 2");
        assert_eq!(split("a:2:latest").unwrap(), "a:2 latest");
        assert!(split(":2").is_err());
    }
}
