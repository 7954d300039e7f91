//! The format of a saved node: a `.tar.gz` whose files have no trailing zeros, and whose file `LENGTHS` lists their
//! original lengths.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

const LENGTHS: &str = "LENGTHS";

/// Returns the archive of `files`, which have relative paths.
///
/// # Panics
/// If a path is absolute.
pub fn pack(files: impl IntoIterator<Item = (PathBuf, Vec<u8>)>) -> Vec<u8> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::best()));
    let mut append = |name: &Path, contents: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, contents).expect("the path is relative");
    };
    let mut lengths = String::new();
    for (name, contents) in files {
        append(&name, &contents[..contents.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]);
        lengths += &format!("{} {}\n", contents.len(), name.display());
    }
    append(Path::new(LENGTHS), lengths.as_bytes());
    archive.into_inner().and_then(GzEncoder::finish).expect("the archive is in memory")
}

/// Returns the path of each file in `archive`, with its bytes before the trailing zeros and its original length.
///
/// # Panics
/// If the archive is invalid.
pub fn unpack(archive: &[u8]) -> Vec<(PathBuf, Vec<u8>, usize)> {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(GzDecoder::new(archive)).entries().expect("a valid archive") {
        let mut entry = entry.expect("a valid entry");
        let mut contents = Vec::new();
        entry.read_to_end(&mut contents).expect("a complete entry");
        files.insert(entry.path().expect("a valid path").into_owned(), contents);
    }
    let lengths = files.remove(Path::new(LENGTHS)).expect("the archive lists its files");
    let file = |line: &str| {
        let (length, name) = line.split_once(' ').expect("a length and a name");
        (name.into(), files.remove(Path::new(name)).expect("a listed file"), length.parse().expect("a number"))
    };
    String::from_utf8_lossy(&lengths).lines().map(file).collect()
}
