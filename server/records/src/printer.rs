//! Prints records as lines of text or of JSON.

use crate::printable::{escape, escape_json};
use crate::record::Record;
use crate::template::{Part, Template};

/// The form of the lines.
#[derive(Debug)]
pub struct LinePrinter {
    /// The topic of the records that name none.
    pub topic: String,
    /// True if the JSON of a record has its topic.
    pub names_topics: bool,
    /// `None` prints JSON.
    pub template: Option<Template>,
    /// Fields are escaped for a terminal, and passed to a pipe or file byte for byte.
    pub is_terminal: bool,
    /// False if the decoded forms serve only a filter. They are then removed from the printed records.
    pub prints_decoded: bool,
}

impl LinePrinter {
    /// Appends the lines of the leading `records` to `out` until it has `min_bytes`. Returns their number.
    pub fn print(&self, records: &mut [Record], out: &mut Vec<u8>, min_bytes: usize) -> usize {
        let mut printed = 0;
        while out.len() < min_bytes
            && let Some(record) = records.get_mut(printed)
        {
            if !self.prints_decoded {
                record.key_decoded = None;
                record.value_decoded = None;
            }
            match &self.template {
                Some(template) => self.print_text(template, record, out),
                None => self.print_json(record, out),
            }
            out.push(b'\n');
            printed += 1;
        }
        printed
    }

    fn print_json(&self, record: &mut Record, out: &mut Vec<u8>) {
        if self.names_topics {
            record.topic.get_or_insert_with(|| self.topic.clone());
        }
        let start = out.len();
        serde_json::to_writer(&mut *out, record).expect("a record is serializable as JSON");
        // The serializer has escaped the control characters below the space. The others begin with one of these bytes.
        if out[start..].iter().fold(false, |found, byte| found | matches!(byte, 0x7f | 0xc2 | 0xe2)) {
            let escaped = escape_json(str::from_utf8(&out[start..]).expect("JSON is UTF-8"));
            out.truncate(start);
            out.extend_from_slice(escaped.as_bytes());
        }
    }

    fn print_text(&self, Template(parts): &Template, record: &Record, out: &mut Vec<u8>) {
        let topic = record.topic.as_deref().unwrap_or(&self.topic);
        for part in parts {
            match part {
                Part::Text(text) => out.extend_from_slice(text.as_bytes()),
                Part::Field(field) if !self.is_terminal => out.extend_from_slice(&field.of(topic, record)),
                Part::Field(field) => out.extend_from_slice(readable(&field.of(topic, record)).as_bytes()),
            }
        }
    }
}

/// Returns a field for a terminal. Binary data of the size of Kafka's integers appears in hex and as a number.
fn readable(bytes: &[u8]) -> String {
    let is_text = || str::from_utf8(bytes).is_ok_and(|text| text.chars().all(|c| !c.is_control() || c.is_whitespace()));
    match (bytes.try_into().map(i32::from_be_bytes), bytes.try_into().map(i64::from_be_bytes)) {
        (Ok(number), _) if !is_text() => format!("{number:#010x} ({number})"),
        (_, Ok(number)) if !is_text() => format!("{number:#018x} ({number})"),
        _ => bytes.utf8_chunks().map(|it| escape(it.valid()) + &it.invalid().escape_ascii().to_string()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::record::Data;

    fn printed(template: &str, record: &Record) -> String {
        let template = Some(template.parse().unwrap());
        let printer =
            LinePrinter { topic: "t".into(), names_topics: false, template, is_terminal: true, prints_decoded: true };
        let mut out = Vec::new();
        printer.print(&mut [record.clone()], &mut out, 1);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_value_cannot_control_the_terminal() {
        let record = Record { value: Some(Data(b"a\x1b[2J\xff".to_vec())), ..Record::default() };
        assert_eq!(printed("{value}", &record), "a\\u{1b}[2J\\xff\n");
    }

    #[test]
    fn json_cannot_control_the_terminal() {
        let printer = LinePrinter {
            topic: "t".into(),
            names_topics: false,
            template: None,
            is_terminal: false,
            prints_decoded: false,
        };
        let cases = [("\x1b", r"\u001b"), ("\x7f", r"\u007f"), ("\u{9b}é", r"\u009bé"), ("é\u{202e}", r"é\u202e")];
        let mut records = cases.map(|(text, _)| Record { value: Some(text.as_bytes().into()), ..Record::default() });
        let mut out = Vec::new();
        assert_eq!(printer.print(&mut records, &mut out, usize::MAX), cases.len());
        for (line, (_, escaped)) in str::from_utf8(&out).unwrap().lines().zip(cases) {
            assert!(line.contains(&format!(r#""value":"{escaped}""#)), "{line}");
        }
    }

    #[test]
    fn integers_have_one_form_whether_or_not_they_are_utf8() {
        let shown = |bytes: &[u8]| printed("{key}", &Record { key: Some(bytes.into()), ..Record::default() });
        assert_eq!(shown(&255_i32.to_be_bytes()), "0x000000ff (255)\n");
        assert_eq!(shown(&256_i32.to_be_bytes()), "0x00000100 (256)\n");
        assert_eq!(shown(&(-2_i64).to_be_bytes()), "0xfffffffffffffffe (-2)\n");
        assert_eq!(shown(b"text"), "text\n");
    }

    #[test]
    fn a_template_has_fields_and_escapes() {
        let record = serde_json::from_value(json!({
            "partition": 2, "offset": 7, "timestamp": 1000, "key": "k", "value": r#"{"user": {"id": 42}}"#,
            "headers": [{"key": "a.b", "value": "1"}, {"key": "c", "value": null}],
        }));
        let template =
            r"{topic}-{partition}\t{offset} {time} {{{key}}} {value.user.id}|{value.absent}|{header.a.b} {headers}";
        assert_eq!(printed(template, &record.unwrap()), "t-2\t7 1970-01-01T00:00:01.000Z {k} 42||1 a.b=1,c=\n");
        assert!(["{valeu}", "{key", "{header}", "{offset.x}"].iter().all(|text| text.parse::<Template>().is_err()));
    }
}
