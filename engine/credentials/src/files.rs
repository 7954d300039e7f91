//! Reads the files that users give to `corelog` and `loadgen`.
//!
//! Invariant: a byte order mark selects the encoding, and never becomes part of the content. No encoding is guessed.
//! An error is a clause that names the file, and never quotes its content. Pipes are read like regular files.

use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{DecoderResult, Encoding, UTF_8};

/// The encoding and the size limit of a kind of text file.
#[derive(Debug, Clone, Copy)]
pub struct TextFormat {
    /// Whether a file without a byte order mark is in Latin-1 rather than UTF-8.
    is_latin1: bool,
    max_mib: u64,
}

impl TextFormat {
    /// For settings and credentials. Even a bundle of all public CAs has only about 256 KiB.
    pub const SETTINGS: TextFormat = TextFormat::utf8(1);
    /// For the `.properties` files that Kafka reads as Latin-1.
    pub const PROPERTIES: TextFormat = TextFormat { is_latin1: true, ..TextFormat::SETTINGS };

    /// Returns the format of UTF-8 files with at most `max_mib` MiB.
    pub const fn utf8(max_mib: u64) -> TextFormat {
        TextFormat { is_latin1: false, max_mib }
    }

    /// Returns the text of the file at `path`.
    ///
    /// # Errors
    /// If the file cannot be read, is too large, or is not text in its encoding.
    pub fn read(self, path: &Path) -> Result<String, String> {
        self.read_from(path, open(path)?)
    }

    /// Like [`TextFormat::read`], for a `source` that is already open. Errors call it `name`.
    ///
    /// # Errors
    /// As [`TextFormat::read`].
    pub fn read_from(self, name: &Path, source: impl Read) -> Result<String, String> {
        self.decode(name, &self.read_bytes(name, source)?)
    }

    fn read_bytes(self, name: &Path, source: impl Read) -> Result<Vec<u8>, String> {
        let max_bytes = self.max_mib << 20;
        let mut bytes = Vec::new();
        source.take(max_bytes + 1).read_to_end(&mut bytes).map_err(|error| unreadable(name, &error))?;
        if bytes.len() as u64 > max_bytes {
            return Err(format!("file {} is too large; expected up to {} MiB", name.display(), self.max_mib));
        }
        Ok(bytes)
    }

    fn decode(self, name: &Path, bytes: &[u8]) -> Result<String, String> {
        let invalid = |before: &str, cause: &str| {
            let line = 1 + before.matches('\n').count();
            format!("line {line} of file {} {cause}; save the file as UTF-8", name.display())
        };
        let mut text = String::new();
        if self.is_latin1 && Encoding::for_bom(bytes).is_none() {
            text = encoding_rs::mem::decode_latin1(bytes).into_owned();
        } else {
            let mut decoder = UTF_8.new_decoder();
            text.reserve(decoder.max_utf8_buffer_length_without_replacement(bytes.len()).unwrap_or_default());
            if decoder.decode_to_string_without_replacement(bytes, &mut text, true).0 != DecoderResult::InputEmpty {
                return Err(invalid(&text, &format!("is not valid {}", decoder.encoding().name())));
            }
        }
        match text.split_once('\0') {
            Some((before, _)) => Err(invalid(before, "has a NUL byte, as in UTF-16 without a byte order mark")),
            None => Ok(text),
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "users' files are read before the cores start or on a separate thread")]
fn open(path: &Path) -> Result<impl Read, String> {
    std::fs::File::open(path).map_err(|error| unreadable(path, &error))
}

fn unreadable(name: &Path, error: &io::Error) -> String {
    format!("file {} cannot be read: {error}", name.display())
}

/// Returns `path` if it exists. This is for flags such as `--cluster-secret`, whose names do not ask for a file.
///
/// # Errors
/// If it does not exist. The message omits `path`, because the user may have given the secret itself.
pub fn path_of_secret(path: &Path) -> Result<&Path, String> {
    std::fs::metadata(path).map(|_| path).map_err(|error| {
        format!("the file cannot be read: {error}; expected the path of a file, and not the secret itself")
    })
}

/// Reads a text file in the format [`TextFormat::SETTINGS`].
///
/// # Errors
/// As [`TextFormat::read`].
pub fn read_text(path: &Path) -> Result<String, String> {
    TextFormat::SETTINGS.read(path)
}

/// Reads a file that may be binary, such as a keystore. A file with a byte order mark is text, and becomes UTF-8.
///
/// # Errors
/// As [`read_text`].
pub fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = TextFormat::SETTINGS.read_bytes(path, open(path)?)?;
    match Encoding::for_bom(&bytes) {
        Some(_) => TextFormat::SETTINGS.decode(path, &bytes).map(String::into_bytes),
        None => Ok(bytes),
    }
}

/// Returns the lines of `text` that are not blank, each with its number. A line ends with LF, CRLF or CR.
pub fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(lines(text)).filter(|(_, line)| !line.trim().is_empty())
}

pub(crate) fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r'))
}

/// Returns the password in `text`, the content of the file `name`. That is the first line that is not blank.
///
/// # Errors
/// If the password begins or ends with a space. Other clients may or may not count that space as a part of it.
pub fn first_password<'t>(name: &Path, text: &'t str) -> Result<&'t str, String> {
    let (number, password) = numbered_lines(text).next().unwrap_or_default();
    if password.trim() != password {
        return Err(format!(
            "the password on line {number} of file {} has a space at one end; remove it",
            name.display()
        ));
    }
    Ok(password)
}

/// Like [`first_password`], for a file that must have nothing else.
///
/// # Errors
/// As [`first_password`], or if the file has a second line.
pub fn only_password<'t>(name: &Path, text: &'t str) -> Result<&'t str, String> {
    match numbered_lines(text).nth(1) {
        Some((number, _)) => {
            Err(format!("line {number} of file {} follows the password; expected one line", name.display()))
        }
        None => first_password(name, text),
    }
}
