//! Checks that the golden files and fixtures of a release stay as they are, and that every format is in the inventory.

use std::fs;

use crate::root;
use crate::structure::{code_of, is_product_source, sources};

/// The folders that releases have frozen, with their digests. A release adds lines. **Never change a line,** because
/// users have data in these formats. The one exception is the deletion of messages that no link carries any more. No
/// variable updates this list.
const FROZEN: &[(&str, &str)] = &[
    ("engine/golden/v1", "4159efd0ffb59242"),
    ("engine/tests/fixtures/v1", "d3f4b516b3a22a4f"),
    ("server/tests/fixtures/releases/0.1.0", "70321e2352066ac0"),
    ("server/tests/fixtures/level-1", "7c9944459c8e1494"),
    ("engine/golden/v2", "cff0447659ff04d4"),
    ("engine/tests/fixtures/v2", "b1b90283097143ad"),
    ("server/tests/fixtures/releases/0.2.0", "ec6d83406260313d"),
    ("engine/golden/v3", "e63261afe6319d1c"),
    ("engine/tests/fixtures/v3", "2004543387900631"),
    ("server/tests/fixtures/releases/0.3.0", "f1f4e0d2122687a4"),
    ("engine/golden/v4", "39979716013dbe63"),
    ("engine/tests/fixtures/v4", "a280128d200786e3"),
    ("server/tests/fixtures/releases/0.4.0", "16408806d826bc94"),
];

/// The sources that can define a format of a node.
const NODE_SOURCES: [&str; 10] = [
    "engine/control/src",
    "engine/coordinator/src",
    "engine/credentials/src",
    "engine/metadata/src",
    "engine/runtime/src",
    "engine/src",
    "engine/replication/src",
    "engine/storage/src",
    "server/broker/src",
    "server/registry/src",
];

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect("the file exists")
}

/// Returns the FNV-1a hash of the names and contents of the files in `folder`, without descriptions of samples.
#[expect(clippy::disallowed_methods, reason = "the test reads the checkout, which no simulation has")]
fn digest(folder: &str) -> String {
    let mut files = sources(&root().join(folder));
    files.sort();
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for file in files {
        let name = file.strip_prefix(root()).expect("the file is inside the workspace");
        let contents = fs::read(&file).expect("a readable file");
        let is_description = |line: &[u8]| folder.starts_with("engine/golden") && line.starts_with(b"#");
        let lines = contents.split_inclusive(|byte| *byte == b'\n').filter(|line| !is_description(line));
        for byte in name.as_os_str().as_encoded_bytes().iter().chain(lines.flatten()) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        }
    }
    format!("{hash:016x}")
}

#[test]
fn released_files_are_unchanged() {
    let versions = read("engine/runtime/src/version.rs");
    let (_, rest) = versions.split_once("RELEASED: Version = Version::V").expect("a version is released");
    let (released, _) = rest.split_once(';').expect("the constant ends");
    let mut folders = std::collections::BTreeSet::from([
        format!("engine/golden/v{released}"),
        format!("engine/tests/fixtures/v{released}"),
        format!("server/tests/fixtures/releases/{}", env!("CARGO_PKG_VERSION")),
    ]);
    folders.extend(FROZEN.iter().map(|(folder, _)| (*folder).to_owned()));
    let found = folders.iter().map(|folder| (folder.as_str(), digest(folder)));
    let changed = Vec::from_iter(found.filter(|(folder, digest)| !FROZEN.contains(&(folder, digest))));
    assert!(
        changed.is_empty(),
        "these folders differ from FROZEN: {changed:?}. Restore the files of a release; see engine/docs/formats.md"
    );
}

/// Finds the usual kinds of encoder. `fields!` and `variants!` need no entry, because their samples are generated.
#[test]
fn every_encoder_and_golden_file_is_in_the_inventory() {
    let page = read("engine/docs/formats.md");
    let mut names = Vec::new();
    for source in NODE_SOURCES.map(|folder| root().join(folder)) {
        for file in sources(&source).into_iter().filter(|file| is_product_source(&source, file)) {
            let code = code_of(&file);
            let derives = |line: &str| line.contains("derive(") && line.contains("Deserialize");
            if code.lines().any(derives) || [".put_u", ".put_i"].iter().any(|call| code.contains(call)) {
                names.push(file.strip_prefix(root()).expect("the file is inside the workspace").display().to_string());
            }
        }
    }
    let golden = sources(&root().join("engine/golden"));
    names.extend(golden.iter().filter_map(|file| Some(file.file_stem()?.to_string_lossy().into_owned())));
    names.retain(|name| !page.contains(&format!("`{name}`")));
    assert!(
        names.is_empty(),
        "pin each format with a golden file, and list both in engine/docs/formats.md: {names:#?}"
    );
}
