//! The schemas of `corelog topic produce` and `corelog topic consume`.

use std::cell::RefCell;
use std::io::{self, IsTerminal};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use credentials::target::Target;
use records::{Record, RecordFilter};

use super::args::ClientArgs;
use super::outcome::with_period;
use super::output::note;
use crate::admin::AdminClient;
use crate::admin::clock::now;
use crate::admin::decoding::{RecordDecoder, Reserve};
use crate::registry::client::{RegistryClient, RegistryFlags};
use crate::registry::decoder::{
    Decoder, LookupError, Part, SchemaCache, SchemaSource, fetch_latest_id, fetch_schema, fetch_version,
};
use crate::registry::encoding::Encoding;
use crate::registry::workers::Workers;
use crate::registry::{ResolvedSchema, SchemaKey};

/// How long `topic produce` waits for each response when it looks for the subjects of its topic.
const SUBJECT_TIMEOUT: Duration = Duration::from_secs(2);

// The flags of `topic consume`. A doc comment would become the description of the command.
#[derive(Debug, Args)]
#[command(next_help_heading = "Schema registry")]
pub(super) struct DecodeArgs {
    /// Print Avro, Protobuf and JSON Schema records as JSON, and apply the filters to that form. With --json, add the
    /// fields key_decoded and value_decoded [default: in a terminal]
    #[arg(long)]
    decode: bool,
    /// Print and filter the bytes of the records, and ask no schema registry
    #[arg(long, conflicts_with = "decode")]
    raw: bool,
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
    flags: RegistryFlags,
    cluster: Target,
    admin: AdminClient,
    /// Empty until the first use, because most topics have no schemas.
    registry: OnceLock<RegistryClient>,
    workers: Workers,
    /// True if the user has asked for decoding.
    is_required: bool,
    /// True if a member of a group filters on the decoded forms.
    filters_for_group: bool,
}

impl CommandSchemas {
    fn registry(&self) -> Result<&RegistryClient, String> {
        if let Some(registry) = self.registry.get() {
            return Ok(registry);
        }
        let registry = self.flags.connect(&self.cluster, &self.admin)?;
        Ok(self.registry.get_or_init(|| registry))
    }
}

impl SchemaSource for CommandSchemas {
    fn workers(&self) -> &Workers {
        &self.workers
    }

    fn resolve(&self, key: &SchemaKey, reserve: Reserve<'_>) -> Result<ResolvedSchema, LookupError> {
        fetch_schema(self.registry().map_err(LookupError::Unavailable)?, key, now() + self.admin.timeout(), reserve)
    }

    fn is_external(&self) -> bool {
        false
    }

    /// A member of a group would otherwise commit records that it has printed as bytes, or could not match.
    fn must_be_available(&self, is_doubtful: bool) -> bool {
        self.filters_for_group || self.is_required && !is_doubtful
    }
}

impl DecodeArgs {
    /// Returns true if the output has the decoded forms. A pipe gets the bytes by default.
    pub(super) fn prints_decoded(&self) -> bool {
        self.decode || !self.raw && io::stdout().is_terminal()
    }

    /// Returns true if the user has asked for decoding.
    pub(super) fn is_explicit(&self) -> bool {
        self.decode
    }

    /// Returns `None` if neither the output nor a condition on a field needs the decoded forms.
    pub(super) fn decoder(
        &self,
        client: &ClientArgs,
        admin: &AdminClient,
        filter: &RecordFilter,
        commits: bool,
    ) -> Result<Option<Arc<dyn RecordDecoder>>, String> {
        let is_needed = self.prints_decoded() || !filter.fields.is_empty() && !self.raw;
        if !is_needed {
            return Ok(None);
        }
        let schemas = CommandSchemas {
            flags: self.registry.clone(),
            cluster: client.cluster.resolve()?,
            admin: admin.clone(),
            registry: OnceLock::new(),
            workers: Workers::new(None),
            is_required: self.decode,
            filters_for_group: commits && filter.reads_content(),
        };
        if self.decode {
            schemas.registry()?;
        }
        Ok(Some(Arc::new(Decoder::new(schemas, SchemaCache::new(None)))))
    }
}

/// Converts the keys and values of new records from JSON.
pub(super) struct Encoder {
    workers: Workers,
    key: Option<Encoding>,
    value: Option<Encoding>,
}

/// The subjects of a topic that `topic produce` does not use, and has not warned of yet.
pub(super) struct UnusedSubjects(RefCell<Vec<(Part, String)>>);

impl UnusedSubjects {
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Warns if the topic's consumers expect a schema that `record` does not name.
    pub(super) fn warn_about(&self, record: &Record) {
        for (part, subject) in self.0.borrow_mut().extract_if(.., |(part, _)| part.is_plain_in(record)) {
            let part = part.name();
            note(&format!(
                "corelog: warning: this topic has a schema, and its consumers may fail on plain {part}s. To encode \
                 JSON with the schema, pass --{part}-schema {subject}."
            ));
        }
    }
}

impl EncodeArgs {
    /// Looks for the subjects of `topic` for which the flags name no schema. A failure does not stop the command.
    pub(super) fn unused_subjects(&self, client: &ClientArgs, admin: &AdminClient, topic: &str) -> UnusedSubjects {
        let admin = admin.with_timeout(SUBJECT_TIMEOUT);
        let mut unused = Vec::new();
        let mut find = || -> Result<(), String> {
            let cluster = client.cluster.resolve()?;
            if self.registry.url(&cluster).is_none() && admin.locate_registry()?.is_none_or(|it| !it.has_topic) {
                return Ok(());
            }
            let registry = self.registry.connect(&cluster, &admin)?;
            for (part, flag) in [(Part::Value, &self.value_schema), (Part::Key, &self.key_schema)] {
                let subject = part.subject(topic);
                let latest = || fetch_latest_id(&registry, &subject, now() + SUBJECT_TIMEOUT, &|_| Ok(()));
                if flag.is_none() && latest().map_err(|error| error.to_string())?.is_some() {
                    unused.push((part, subject));
                }
            }
            Ok(())
        };
        if let Err(reason) = find()
            && io::stderr().is_terminal()
        {
            note(&format!("corelog: it is unknown whether {topic} has a schema. {}", with_period(&reason)));
        }
        UnusedSubjects(RefCell::new(unused))
    }

    pub(super) fn has_value_schema(&self) -> bool {
        self.value_schema.is_some()
    }

    /// Fetches the schemas. Returns `None` if the flags name none.
    pub(super) fn encoder(&self, client: &ClientArgs, admin: &AdminClient) -> Result<Option<Encoder>, String> {
        if self.key_schema.is_none() && self.value_schema.is_none() {
            return Ok(None);
        }
        let registry = self.registry.connect(&client.cluster.resolve()?, admin)?;
        let workers = Workers::new(None);
        let fetch = |SubjectVersion { subject, version }: &SubjectVersion, message: &Option<String>| {
            let failed = |reason: String| format!("Cannot use version {version} of subject {subject}: {reason}");
            let schema = fetch_version(&registry, subject, version, now() + client.timeout);
            let schema = schema.map_err(|error| failed(error.to_string()))?;
            workers.analyze(schema.format, &schema.source).map_err(|error| failed(error.to_string()))?;
            Encoding::new(schema, message.clone()).map_err(|reason| failed(reason.to_owned()))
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
        if let Some((encoding, json)) = self.key.as_ref().zip(record.key.as_ref().and(record.readable_key())) {
            record.key = Some(encoding.encode(&self.workers, "key", json).map_err(|error| error.to_string())?);
        }
        if let Some((encoding, json)) = self.value.as_ref().zip(record.value.as_ref().and(record.readable_value())) {
            record.value = Some(encoding.encode(&self.workers, "value", json).map_err(|error| error.to_string())?);
        }
        Ok(record)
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
