//! Compares encodings with the files in `engine/golden`, which pin the formats of each version.
//!
//! A file has a line that starts with `#` and describes a sample, and then a line with its encoding. `UPDATE_GOLDEN=1`
//! rewrites the files, except that the encodings of a released version cannot change. It does write a missing file;
//! `engine/tidy/formats.rs` then notices if that file is of a released version and has new contents.

#![expect(clippy::disallowed_methods, reason = "a test helper that reads and writes the source tree")]

use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::json_samples;
use crate::io::buffer::BLOCK;
use crate::version::Version;

/// Returns the versions for which a stored format has golden files and fixtures, oldest first.
pub fn stored_versions() -> impl Iterator<Item = Version> {
    Version::OLDEST_STORED.through(Version::LATEST)
}

/// Returns the versions for which an inter-node message has golden files, oldest first.
pub fn link_versions() -> impl Iterator<Item = Version> {
    Version::OLDEST_RUNNING.through(Version::LATEST)
}

/// Compares `samples`, which are encodings with their descriptions, with the golden file `name` of `version`.
///
/// # Panics
/// If they differ.
pub fn check_bytes(name: &str, version: Version, samples: &[(Vec<u8>, String)]) {
    let lines = samples.iter().map(|(bytes, text)| format!("# {text}\n{}\n", hex(bytes)));
    check(name, version, &String::from_iter(lines));
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The contents of a golden file for a format with a hand-written encoder.
#[derive(Default)]
pub struct Samples(String);

impl Samples {
    /// Adds a binary sample. Each disk block becomes one line, with its length and without its trailing zeros.
    pub fn bytes(self, description: &str, bytes: &[u8]) -> Samples {
        let line = |block: &[u8]| format!("{}:{}\n", block.len(), hex(block).trim_end_matches("00"));
        self.text(description, &String::from_iter(bytes.chunks(BLOCK).map(line)))
    }

    /// Adds a sample that is text. Lines that start with `#` count as descriptions.
    pub fn text(self, description: &str, text: &str) -> Samples {
        Samples(format!("{}# {description}\n{}\n", self.0, text.trim_end_matches('\n')))
    }

    /// Compares the samples with the golden file `name` of `version`.
    ///
    /// # Panics
    /// If they differ.
    pub fn check(self, name: &str, version: Version) {
        check(name, version, &self.0);
    }
}

/// Parses JSON as one type, and serializes the result.
type RoundTrip = fn(&str) -> serde_json::Result<String>;

/// The contents of a golden file for JSON.
#[derive(Default)]
pub struct JsonSamples {
    text: String,
    /// The description of each type, which identifies the type in the files of all versions.
    types: Vec<(String, RoundTrip)>,
}

impl JsonSamples {
    /// Adds samples of `T` that together have every field and every variant of `T` and of its parts.
    ///
    /// # Panics
    /// If a sample cannot be serialized.
    pub fn with<T: Serialize + DeserializeOwned>(mut self, description: &str) -> JsonSamples {
        self.text += &format!("# {description}\n");
        for sample in json_samples::generate::<T>() {
            self.text += &(serde_json::to_string(&sample).expect("a sample can be serialized") + "\n");
        }
        self.types.push((description.to_owned(), |json| serde_json::to_string(&serde_json::from_str::<T>(json)?)));
        self
    }

    /// Compares the samples with the golden file `name` of the latest version, and reads the samples of every version.
    ///
    /// # Panics
    /// If they differ, or if a sample loses a value when it is read and written again.
    pub fn check(self, name: &str) {
        check(name, Version::LATEST, &self.text);
        let parse = |json: &str| serde_json::from_str::<Value>(json).expect("a sample is JSON");
        for text in stored_versions().filter_map(|version| std::fs::read_to_string(path(name, version)).ok()) {
            let mut current = None;
            for line in text.lines() {
                if let Some(description) = line.strip_prefix("# ") {
                    current = self.types.iter().find(|(known, _)| known == description);
                    continue;
                }
                let (_, round_trip) = current.unwrap_or_else(|| panic!("no type has the description of {line}"));
                let again = round_trip(line).unwrap_or_else(|error| panic!("cannot read {line}: {error}"));
                assert!(extends(&parse(&again), &parse(line)), "{line} was read as {again}");
            }
        }
    }
}

/// Returns true if `new` differs from `old` only by additional fields.
fn extends(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(name, old)| new.get(name).is_some_and(|new| extends(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}

fn path(name: &str, version: Version) -> PathBuf {
    format!("{}/../golden/v{version}/{name}.txt", env!("CARGO_MANIFEST_DIR")).into()
}

fn check(name: &str, version: Version, actual: &str) {
    let path = path(name, version);
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    let first_difference = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
    let is_encoding = |line: &&str| !line.starts_with('#');
    let is_frozen = version <= Version::RELEASED && path.exists();
    assert!(
        !is_frozen || actual.lines().filter(is_encoding).eq(expected.lines().filter(is_encoding)),
        "version {version} is released, but its encoding differs from {name}.txt; put the change behind a new version, \
         as engine/docs/formats.md describes. First difference (actual, expected): {first_difference:?}"
    );
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(path.parent().expect("the path has a folder")).expect("the source tree is writable");
        return std::fs::write(&path, actual).expect("the source tree is writable");
    }
    assert!(
        actual == expected,
        "{} differs. If the change is intended, run this test with UPDATE_GOLDEN=1. First difference (actual, \
         expected): {first_difference:?}",
        path.display()
    );
}
