//! Reads records from lines of text or of JSON.
//!
//! The input is a stream of bytes in no particular encoding. Only what editors add is dropped: a leading UTF-8 byte
//! order mark, a carriage return before a line feed, and in JSON the empty lines.

use std::io::{BufRead, BufReader, Read};
use std::ops::RangeInclusive;

use crate::record::{Data, Header, Record};

/// The most input that one call of [`LineReader::read`] holds, apart from a longer line.
const INPUT_BYTES: usize = 4 << 20;
/// The longest input line. It keeps input without line breaks from exhausting the memory.
const MAX_LINE_BYTES: u64 = 256 << 20;
const UTF_8_MARK: &[u8] = b"\xef\xbb\xbf";
const UTF_16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// How a line becomes a record.
#[derive(Debug)]
pub enum LineFormat {
    /// The line is the value, or the key and the value.
    Text {
        /// Its first occurrence ends the key. It is not empty.
        key_separator: Option<String>,
        /// True if a byte order mark and carriage returns are data.
        is_raw: bool,
    },
    /// The line is the JSON form of a [`Record`].
    Json,
}

/// The settings of a [`LineReader`].
#[derive(Debug)]
pub struct LineOptions {
    /// The form of each line.
    pub format: LineFormat,
    /// True if each value is JSON for a schema, so that a blank line is no record.
    pub has_json_values: bool,
    /// The key of the records that have none.
    pub key: Option<Data>,
    /// Every record gets these after its own.
    pub headers: Vec<Header>,
    /// The partition of all records.
    pub partition: Option<i32>,
    /// True if the partitions in JSON lines are ignored.
    pub repartitions: bool,
    /// The topic's name, for errors.
    pub topic: String,
    /// The number of the topic's partitions.
    pub partition_count: i32,
}

/// Changes a new record, or returns the reason why its line is invalid.
type Prepare<'a> = &'a dyn Fn(Record) -> Result<Record, String>;

/// Reads the records of an input, as many at a time as are available.
pub struct LineReader {
    input: BufReader<Box<dyn Read>>,
    options: LineOptions,
    records: Vec<Record>,
    /// The numbers of the lines with the first and the last of `records`.
    record_lines: RangeInclusive<u64>,
    line_number: u64,
}

impl LineReader {
    /// Creates a reader, which buffers `input`.
    pub fn new(input: Box<dyn Read>, options: LineOptions) -> LineReader {
        let input = BufReader::with_capacity(INPUT_BYTES, input);
        LineReader { input, options, records: Vec::new(), record_lines: 0..=0, line_number: 0 }
    }

    /// Replaces the [records](LineReader::records) with the next one, and all further ones that are available without
    /// waiting. Each passes through `prepare`. Returns false at the end of the input.
    ///
    /// # Errors
    /// The reason why the [last line](LineReader::line_number) is invalid. The records are those before that line.
    pub fn read(&mut self, prepare: Option<Prepare<'_>>) -> Result<bool, String> {
        self.records.clear();
        let mut line = Vec::new();
        let mut bytes = 0;
        while self.records.is_empty() || bytes < INPUT_BYTES && self.input.buffer().contains(&b'\n') {
            line.clear();
            self.line_number += 1;
            let mut limited = self.input.by_ref().take(MAX_LINE_BYTES);
            match limited.read_until(b'\n', &mut line).map_err(|error| error.to_string())? {
                0 => return Ok(false),
                length if length as u64 == MAX_LINE_BYTES => return Err("it is longer than 256 MiB".to_owned()),
                _ => {}
            }
            let Some(content) = self.content_of(&line)? else { continue };
            let mut record = self.options.parse(content)?;
            if let Some(prepare) = prepare {
                record = prepare(record)?;
            }
            let first_line = if self.records.is_empty() { self.line_number } else { *self.record_lines.start() };
            self.record_lines = first_line..=self.line_number;
            bytes += record.memory_bytes();
            self.records.push(record);
        }
        Ok(true)
    }

    /// Returns `line` without its end, or `None` if it has no record.
    fn content_of<'l>(&self, mut line: &'l [u8]) -> Result<Option<&'l [u8]>, String> {
        if matches!(self.options.format, LineFormat::Text { is_raw: true, .. }) {
            return Ok(Some(line.strip_suffix(b"\n").unwrap_or(line)));
        }
        let is_json = matches!(self.options.format, LineFormat::Json);
        if self.line_number == 1 {
            if UTF_16_MARKS.iter().any(|mark| line.starts_with(mark)) {
                let remedy = if is_json { "" } else { ", or pass --raw to keep every byte" };
                return Err(format!("it begins with the byte order mark of UTF-16. Save the input as UTF-8{remedy}"));
            }
            line = line.strip_prefix(UTF_8_MARK).unwrap_or(line);
        }
        if line.is_empty() || (is_json || self.options.has_json_values) && line.trim_ascii().is_empty() {
            return Ok(None);
        }
        Ok(Some(line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line)))
    }

    /// Returns the records of the last read.
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// Returns the numbers of the lines with the first and the last of those records, if there are any.
    pub fn record_lines(&self) -> RangeInclusive<u64> {
        self.record_lines.clone()
    }

    /// Returns the number of the line that was read last, from 1.
    pub fn line_number(&self) -> u64 {
        self.line_number
    }
}

impl LineOptions {
    fn parse(&self, line: &[u8]) -> Result<Record, String> {
        let mut record = match &self.format {
            LineFormat::Json => {
                serde_json::from_slice(line).map_err(|error| error.to_string().replace(" line 1 ", " "))?
            }
            LineFormat::Text { key_separator: None, .. } => Record { value: Some(line.into()), ..Record::default() },
            LineFormat::Text { key_separator: Some(separator), .. } => {
                let at = line.windows(separator.len()).position(|window| window == separator.as_bytes());
                let at = at.ok_or_else(|| format!("it does not contain the key separator \"{separator}\""))?;
                Record {
                    key: Some(line[..at].into()),
                    value: Some(line[at + separator.len()..].into()),
                    ..Record::default()
                }
            }
        };
        if self.partition.is_some() || self.repartitions {
            record.partition = self.partition;
        }
        if let Some(index) = record.partition.filter(|index| !(0..self.partition_count).contains(index)) {
            let last = self.partition_count - 1;
            return Err(format!(
                "Topic {} has no partition {index}; its last is {last}. Pass --repartition to choose by key",
                self.topic
            ));
        }
        record.key = record.key.or_else(|| self.key.clone());
        record.headers.extend_from_slice(&self.headers);
        Ok(record)
    }
}
