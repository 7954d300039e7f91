//! Tests how `corelog topic produce` reads input that an editor has saved.

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::commands::{produce, single_node};

const MARK: &str = "\u{feff}";

/// Returns the key and the value of each record that `input` gives.
fn written(cli: &Cli, topic: &str, flags: &str, input: impl AsRef<[u8]>) -> Value {
    cli.ok(&format!("topic create {topic}"));
    produce(cli, &format!("{topic} {flags}"), input);
    let lines = cli.ok(&format!("topic consume {topic} --json"));
    let records = lines.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    records.map(|record| json!([record["key"], record["value"]])).collect()
}

#[test]
fn only_raw_keeps_a_byte_order_mark_and_carriage_returns() {
    let (_folder, _broker, cli) = single_node("produce-marks");
    let text = format!("{MARK}a:é \r\n{MARK}b:\r1\r\r\nc:\r");
    let clean = json!([["a", "é "], [format!("{MARK}b"), "\r1\r"], ["c", "\r"]]);
    assert_eq!(written(&cli, "text", "--key-separator :", &text), clean);
    let raw = json!([[format!("{MARK}a"), "é \r"], [format!("{MARK}b"), "\r1\r\r"], ["c", "\r"]]);
    assert_eq!(written(&cli, "raw", "--key-separator : --raw", &text), raw);
    assert_eq!(written(&cli, "empty", "", "\r\n\n"), json!([[null, ""], [null, ""]]));
    assert_eq!(written(&cli, "mark", "", MARK), json!([]));

    for utf_16 in [b"\xff\xfea\0", b"\xfe\xff\0a"] {
        let refused = cli.run_with_input("topic produce mark", utf_16).expect_status(1);
        assert!(refused.stderr.contains("Line 1 is invalid: it begins with the byte order mark of UTF-16"));
    }
    assert_eq!(written(&cli, "binary", "--raw", b"\xff\xfea"), json!([[null, { "base64": "//5h" }]]));
}

#[test]
fn json_skips_empty_lines_and_counts_them_in_errors() {
    let (_folder, _broker, cli) = single_node("produce-json-lines");
    let input = format!("{MARK}{{\"value\":\"1\"}}\r\n\r\n \t\n{{\"value\":\"2\"}}\n\n");
    assert_eq!(written(&cli, "t", "--format json", &input), json!([[null, "1"], [null, "2"]]));
    let counted = cli.run_with_input("topic produce t --format json --dry-run --json", input.as_bytes());
    assert_eq!(counted.json()["records"], 2);
    let failed = cli.run_with_input("topic produce t --format json", format!("{input}{{\n").as_bytes());
    assert!(failed.stderr.contains("Line 6 is invalid") && failed.stderr.contains("Wrote 2 records"), "{failed:?}");
}
