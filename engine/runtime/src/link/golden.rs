//! Compares encodings with the files in `engine/golden`, which pin the formats of each version.
//!
//! A file has a line that starts with `#` and describes a sample, and then a line with its encoding. `UPDATE_GOLDEN=1`
//! rewrites the files, except that the encodings of a released version cannot change.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::json_samples;
use crate::version::Version;

/// Returns the versions that have golden files, oldest first.
pub fn versions() -> impl Iterator<Item = Version> {
    Version::all().filter(|version| *version <= Version::LATEST)
}

/// Compares `samples`, which are encodings with their descriptions, with the golden file `name` of `version`.
///
/// # Panics
/// If they differ.
pub fn check_bytes(name: &str, version: Version, samples: &[(Vec<u8>, String)]) {
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let lines = samples.iter().map(|(bytes, text)| format!("# {text}\n{}\n", hex(bytes)));
    check(name, version, &String::from_iter(lines));
}

/// The contents of a golden file for JSON.
#[derive(Default)]
pub struct JsonSamples(String);

impl JsonSamples {
    /// Adds samples of `T` that together have every field and every variant of `T` and of its parts.
    ///
    /// # Panics
    /// If a sample cannot be read back.
    pub fn with<T: Serialize + DeserializeOwned>(mut self, description: &str) -> JsonSamples {
        let to_json = |value: &T| serde_json::to_string(value).expect("a sample can be serialized");
        self.0 += &format!("# {description}\n");
        for json in json_samples::generate::<T>().iter().map(to_json) {
            assert_eq!(to_json(&serde_json::from_str(&json).expect("a sample can be read back")), json);
            self.0 += &(json + "\n");
        }
        self
    }

    /// Compares the samples with the golden file `name` of the latest version.
    ///
    /// # Panics
    /// If they differ.
    pub fn check(self, name: &str) {
        check(name, Version::LATEST, &self.0);
    }
}

#[expect(clippy::disallowed_methods, reason = "a test helper that reads and writes the source tree")]
fn check(name: &str, version: Version, actual: &str) {
    let path = std::path::PathBuf::from(format!("{}/../golden/v{version}/{name}.txt", env!("CARGO_MANIFEST_DIR")));
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    let first_difference = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
    let is_encoding = |line: &&str| !line.starts_with('#');
    assert!(
        Some(version) > Version::RELEASED
            || actual.lines().filter(is_encoding).eq(expected.lines().filter(is_encoding)),
        "version {version} is released, but its encoding differs from {name}.txt; put the change behind a new version. \
         First difference (actual, expected): {first_difference:?}"
    );
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(path.parent().expect("the path has a folder")).expect("the source tree is writable");
        return std::fs::write(&path, actual).expect("the source tree is writable");
    }
    assert!(
        actual == expected,
        "{} differs. If the change is intended, run this test with UPDATE_GOLDEN=1, and raise version::FORMAT unless \
         only the descriptions have changed. First difference (actual, expected): {first_difference:?}",
        path.display()
    );
}
