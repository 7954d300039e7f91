//! Finds the options with which `kafka-storage.sh format` has prepared this node, or would prepare it in Kafka's image.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine};
use credentials::files::read_file;
use engine::node::kafka_storage::{CHECKPOINT_FILES, FormatOptions};
use engine_client::scram::salted_password;
use engine_control::controller::scram::{MAX_ITERATIONS, MIN_ITERATIONS};
use engine_metadata::MetadataRecord;
use engine_metadata::scram::{ScramCredential, ScramMechanism};

/// The variable of Kafka's image that holds further arguments of the tool.
pub(super) const VARIABLE: &str = "STORAGE_FORMAT_ARGS";

/// Reads the tool's files in `dirs`. Returns `None` if there are none.
pub(super) fn read<'d>(dirs: impl Iterator<Item = &'d PathBuf>) -> Result<Option<FormatOptions>, String> {
    let mut found = None;
    for path in dirs.flat_map(|dir| CHECKPOINT_FILES.map(|name| dir.join(name))).filter(|path| path.exists()) {
        found.get_or_insert_with(FormatOptions::default).add_checkpoint(&read_file(&path)?).ok_or_else(|| {
            format!(
                "The file {} of kafka-storage.sh is corrupt. If this node has never started, format it again. \
                 Otherwise, delete the file.",
                path.display()
            )
        })?;
    }
    Ok(found)
}

/// Parses the value of [`VARIABLE`]. `own` is the id of this node and the address of its controller listener.
pub(super) fn parse(arguments: &str, own: Option<(i32, String)>) -> Result<FormatOptions, String> {
    let mut options = FormatOptions::default();
    let mut words = arguments.split_whitespace().map(|word| word.trim_matches(['\'', '"']));
    while let Some(word) = words.next() {
        let (name, attached) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        let mut value = || attached.or_else(|| words.next()).ok_or(format!("{name} in {VARIABLE} needs a value."));
        match name {
            "--standalone" | "-s" => {
                let own = own.clone().ok_or(format!("--standalone in {VARIABLE} needs a controller listener."))?;
                options.voters = [own].into();
            }
            "--initial-controllers" | "-I" => {
                options.voters = parse_voters(value()?, &format!("{name} in {VARIABLE}"))?
            }
            "--add-scram" | "-S" => options.users.push(parse_user(value()?).ok_or(format!(
                "--add-scram in {VARIABLE} is invalid; expected SCRAM-SHA-256=[name=USER,password=PASSWORD] or the \
                 same with SCRAM-SHA-512."
            ))?),
            "--feature" | "-f" | "--release-version" | "-r" => {
                tracing::warn!("{name} {} in {VARIABLE} has no effect; see `corelog cluster features`", value()?)
            }
            "--no-initial-controllers" | "-N" | "--ignore-formatted" | "-g" => {}
            // Another word may be part of a password.
            _ if name.starts_with("--") => return Err(format!("{VARIABLE} has the unknown option {name}.")),
            _ => return Err(format!("{VARIABLE} has a word that is not an option; a value cannot contain spaces.")),
        }
    }
    Ok(options)
}

/// Parses `ID@HOST:PORT:DIRECTORY_ID,...`. The directory ids are not used; see rule F11 in
/// `engine/docs/replication.md`. `source` names the list in an error.
pub(super) fn parse_voters(list: &str, source: &str) -> Result<BTreeMap<i32, String>, String> {
    let addresses = list.split(',').map(|voter| voter.rsplit_once(':').map_or(voter, |(address, _)| address));
    super::cluster::parse_controllers(&Vec::from_iter(addresses).join(","))
        .map_err(|_| format!("{source} is invalid; expected distinct ID@HOST:PORT:DIRECTORY_ID entries."))
}

fn parse_user(text: &str) -> Option<MetadataRecord> {
    let (mechanism, fields) = text.strip_suffix(']')?.split_once("=[")?;
    let pairs = fields.split(',').map(|field| field.split_once('=').map(|(key, value)| (key, value.trim_matches('"'))));
    scram_record(mechanism, pairs.collect::<Option<_>>()?)
}

/// Returns the record for a user with the `fields` of `--add-scram`, or `None` if they are invalid.
pub(super) fn scram_record(mechanism: &str, mut fields: BTreeMap<&str, &str>) -> Option<MetadataRecord> {
    let mechanism = match mechanism {
        "SCRAM-SHA-256" => ScramMechanism::Sha256,
        "SCRAM-SHA-512" => ScramMechanism::Sha512,
        _ => return None,
    };
    let user = fields.remove("name").filter(|name| !name.is_empty())?.to_owned();
    let iterations = fields.remove("iterations").map_or(Some(MIN_ITERATIONS), |text| text.parse().ok());
    let iterations = iterations.filter(|it| (MIN_ITERATIONS..=MAX_ITERATIONS).contains(it))?;
    let salt = match fields.remove("salt") {
        Some(text) => BASE64_STANDARD.decode(text).ok()?,
        None => {
            let mut salt = vec![0; 16];
            aws_lc_rs::rand::fill(&mut salt).ok()?;
            salt
        }
    };
    let salted = match fields.remove("password") {
        Some(password) => salted_password(mechanism, password, &salt, iterations.unsigned_abs().try_into().ok()?),
        None => BASE64_STANDARD.decode(fields.remove("saltedpassword")?).ok()?,
    };
    let credential = Some(ScramCredential::new(mechanism, &salt, &salted, iterations));
    fields.is_empty().then_some(MetadataRecord::ScramCredential { user, mechanism, credential })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMATTED: &[u8] = include_bytes!("../../tests/fixtures/kafka-configs/initial-controllers.checkpoint");

    #[test]
    fn the_arguments_give_the_same_options_as_the_file_of_kafka() {
        let mut stored = FormatOptions::default();
        stored.add_checkpoint(FORMATTED).unwrap();
        let salt = |text: &str| BASE64_STANDARD.encode(text);
        let arguments = format!(
            "--initial-controllers 1@127.0.0.1:9093:a,2@127.0.0.2:9093:b,3@127.0.0.3:9093:c \
             --add-scram 'SCRAM-SHA-256=[name=admin,password=admin-secret,salt={}]' \
             --add-scram=SCRAM-SHA-512=[name=admin,password=\"admin-secret\",salt={}]",
            salt("3l40w3m75leqde86al2z0gizj"),
            salt("19yy2gid5akrh2779zh6yk775l"),
        );
        assert_eq!((parse(&arguments, None).unwrap(), stored.users.len()), (stored, 2));
        for length in 0..FORMATTED.len() {
            assert_eq!(FormatOptions::default().add_checkpoint(&FORMATTED[..length]), None, "{length}");
        }
        for invalid in ["--standalone", "-I 1@a:9093", "-S SCRAM-SHA-256=[name=a,password=b secret]", "--other"] {
            assert!(!parse(invalid, None).unwrap_err().contains("secret"));
        }
    }
}
