//! Tests this build against the fixtures of every release, which are in `server/tests/fixtures/releases`.
//!
//! `UPDATE_GOLDEN=1` writes the missing fixtures of the version in `Cargo.toml`. It never replaces a file.

mod interfaces;
mod level_1;
mod stored;

use std::fs;
use std::path::Path;

use engine_runtime::version::Version;

/// Returns each release with the contents of its fixture `name`. `generate` returns that fixture for this build.
fn fixtures(name: &str, generate: impl FnOnce() -> Vec<u8>) -> Vec<(String, Vec<u8>)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/releases");
    let own = root.join(env!("CARGO_PKG_VERSION"));
    if !own.join(name).exists() {
        let may_write = std::env::var_os("UPDATE_GOLDEN").is_some();
        assert!(may_write, "{} has no {name}; see engine/docs/formats.md", own.display());
        fs::create_dir_all(&own).expect("the source tree is writable");
        fs::write(own.join(name), generate()).expect("the source tree is writable");
    }
    let read = |release: fs::DirEntry| {
        let contents = fs::read(release.path().join(name)).expect("every release has the fixture");
        (release.file_name().to_string_lossy().into_owned(), contents)
    };
    let all =
        Vec::from_iter(fs::read_dir(root).expect("the folder exists").map(|entry| read(entry.expect("an entry"))));
    assert!(all.len() >= usize::from(Version::RELEASED.0), "every released level needs the fixture of a release");
    all
}
