//! Compares the reader of `.properties` files with Java. `scripts/check/properties` generates the cases.

use std::path::Path;

use credentials::files::TextFormat;
use credentials::properties::{self, Configs};

fn load(bytes: &[u8]) -> Result<Configs, String> {
    properties::parse(&TextFormat::PROPERTIES.read_from(Path::new("a.properties"), bytes)?)
}

#[test]
fn generated_files_give_the_settings_that_java_gives() {
    let cases = include_str!("fixtures/java-properties.jsonl");
    assert!(cases.lines().count() >= 1_000);
    // No setting has an empty name. Java makes one of a lone backslash, but only at the very end of a file.
    let named = |mut configs: Configs| {
        configs.remove("");
        configs
    };
    for case in cases.lines() {
        let (latin1, expected): (String, Option<Configs>) = serde_json::from_str(case).expect("a case is JSON");
        let bytes = Vec::from_iter(latin1.chars().map(|c| c as u8));
        assert_eq!(load(&bytes).ok().map(named), expected.map(named), "{case}");
    }
}

#[test]
fn a_byte_order_mark_replaces_latin_1() {
    for (bytes, value) in [
        ("a=Straße-1".as_bytes(), "Stra\u{c3}\u{9f}e-1"),
        ("a=voilà".as_bytes(), "voil\u{c3}\u{a0}"),
        (b"a=Stra\xdfe-1", "Straße-1"),
        ("\u{feff}a=Straße-1".as_bytes(), "Straße-1"),
        (b"\xff\xfea\0=\0\xdf\0", "ß"),
        (b"# C:\\users\na=1", "1"),
        (b"a=1\\", "1"),
    ] {
        assert_eq!(load(bytes), Ok(Configs::from([("a".to_owned(), value.to_owned())])), "{bytes:?}");
    }
}

#[test]
fn an_error_names_the_line_and_the_cause() {
    for (bytes, message) in [
        (&b"a=1\nb=\\\n  C:\\users"[..], "line 2 has \\u without four hexadecimal digits"),
        (b"\xfe\xff\0a\0\n\0", "line 2 of file a.properties is not valid UTF-16BE"),
        (b"a\0=\0", "line 1 of file a.properties has a NUL byte"),
    ] {
        let error = load(bytes).expect_err(message);
        assert!(error.contains(message), "{error}");
    }
}
