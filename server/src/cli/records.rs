//! `corelog topic produce` and `corelog topic consume`.

use std::io::{self, BufRead, BufReader, BufWriter, IsTerminal, Read, Write};

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use engine::record::Codec;
use regex_automata::meta::Regex;
use serde_json::json;

use super::args::ClientArgs;
use super::outcome::{Failure, Outcome, SUCCESS, health};
use super::output::{self, count, note};
use crate::admin::offsets::Position;
use crate::admin::reader::{ReadOptions, RecordReader};
use crate::admin::records::{Data, Header, Record, RecordFilter, SearchScope, bytes_of};
use crate::admin::values;
use crate::admin::writer::RecordWriter;

/// The most input that one write holds, apart from a longer line.
const INPUT_BYTES: usize = 4 << 20;
/// The longest input line. It keeps input without line breaks from exhausting the memory.
const MAX_LINE_BYTES: u64 = 256 << 20;
/// The memory for the records of one poll.
const POLL_BYTES: usize = 32 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One value per line
    Text,
    /// One JSON object per line, with the partition, offset, timestamp, key, value and headers
    Json,
}

#[derive(Debug, Args)]
pub struct ProduceArgs {
    /// The topic, which must exist
    topic: String,
    /// Format of the input: text, or json as consume prints it
    #[arg(long, value_name = "FORMAT", default_value = "text", hide_possible_values = true)]
    format: Format,
    /// Key of the records that have none. It determines the partition, as with Kafka's Java producer
    #[arg(long, short, value_name = "KEY")]
    key: Option<String>,
    /// Split each text line into key and value at the first occurrence of this string
    #[arg(long, value_name = "STRING", conflicts_with = "key", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,
    /// Add a header to every record. Can be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE", value_parser = values::key_value)]
    headers: Vec<(String, String)>,
    /// Write all records to this partition
    #[arg(long, short, value_name = "INDEX")]
    partition: Option<i32>,
    /// Ignore the partitions in JSON input, and choose them by key
    #[arg(long, conflicts_with = "partition")]
    repartition: bool,
    /// Compression of the batches
    #[arg(long, short = 'z', value_name = "CODEC", default_value = "none")]
    #[arg(value_parser = PossibleValuesParser::new(["none", "gzip", "snappy", "lz4", "zstd"]).map(codec))]
    compression: Codec,
    /// Check the input, but write nothing
    #[arg(long)]
    dry_run: bool,
}

fn codec(name: String) -> Codec {
    Codec::ALL.into_iter().find(|codec| codec.name() == name).unwrap_or(Codec::None)
}

#[derive(Debug, Args)]
pub struct ConsumeArgs {
    /// The topic
    topic: String,
    /// Start in each partition: earliest, latest, an offset, -N for the last N offsets, or a time such as -15m or
    /// 2026-03-01T12:00:00Z
    #[arg(long, value_name = "POSITION", default_value = "earliest", allow_hyphen_values = true)]
    #[arg(value_parser = values::position)]
    from: Position,
    /// Stop before this position, which has the same forms
    #[arg(long, value_name = "POSITION", default_value = "latest", allow_hyphen_values = true)]
    #[arg(value_parser = values::position)]
    until: Position,
    /// Do not stop, but wait for new records
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,
    /// Stop after printing this many records
    #[arg(long, short = 'n', value_name = "COUNT")]
    max_records: Option<usize>,
    /// Read only these partitions [default: all]
    #[arg(long = "partition", short, value_name = "INDEX,...", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// Print only the records with this key
    #[arg(long, short, value_name = "KEY")]
    key: Option<String>,
    /// Print only the records whose key, value or a header matches this regular expression
    #[arg(long, value_name = "REGEX", value_parser = pattern)]
    grep: Option<Regex>,
    /// The fields that --grep searches. header covers the names and the values of headers
    #[arg(long = "in", value_name = "FIELDS", default_value = "all", requires = "grep")]
    scope: SearchScope,
    /// Format of the output: text for one value per line, or json for one object per line with all fields. --json
    /// also selects json
    #[arg(long, value_name = "FORMAT", default_value = "text", hide_possible_values = true)]
    format: Format,
    /// In text format, print the key and this string before each value
    #[arg(long, value_name = "STRING")]
    key_separator: Option<String>,
    /// Also print the records of open and aborted transactions
    #[arg(long)]
    uncommitted: bool,
}

fn pattern(text: &str) -> Result<Regex, String> {
    Regex::new(text).map_err(|error| error.syntax_error().map_or(error.to_string(), ToString::to_string))
}

pub(super) fn produce(client: &ClientArgs, args: &ProduceArgs) -> Outcome {
    let admin = client.connect()?;
    let mut writer = RecordWriter::new(&admin, &args.topic, args.compression)?;
    if let Some(index) = args.partition {
        writer.topic().partition(index)?;
    }
    if io::stdin().is_terminal() {
        note("Type one record per line, and Ctrl-D to finish.");
    }
    let (mut input, mut lines) = (BufReader::with_capacity(INPUT_BYTES, io::stdin().lock()), 0_u64);
    loop {
        let mut records = Vec::new();
        let has_more = read_records(&mut input, &mut records, |line| args.parse(line, &writer));
        lines += records.len() as u64;
        if !args.dry_run {
            writer.write(&records).map_err(|error| {
                let (first, acknowledged) = (lines - records.len() as u64 + 1, count(writer.acknowledged(), "record"));
                let note =
                    format!("The cluster acknowledged {acknowledged}; lines {first} to {lines} may be written in part");
                Failure::unfinished(writer.acknowledged() > 0, error.and(note))
            })?;
        }
        match has_more {
            Ok(true) => {}
            Ok(false) => break,
            Err(reason) => {
                let written = count(writer.acknowledged(), "record");
                let message = format!("Line {} is invalid: {reason}. Wrote {written} before it", lines + 1);
                return Err(Failure::unfinished(writer.acknowledged() > 0, message));
            }
        }
    }
    let (records, topic) = (count(lines, "record"), &args.topic);
    client.print(&json!({ "topic": topic, "records": lines, "dry_run": args.dry_run }), |_| match args.dry_run {
        true => format!("The input has {records}.\n{}", output::DRY_RUN),
        false => format!("Wrote {records} to {topic}."),
    });
    SUCCESS
}

/// Reads one line, and all further lines that are available without waiting. Returns false at the end of the input.
/// After an error, `records` has the lines before it.
fn read_records(
    input: &mut BufReader<impl Read>,
    records: &mut Vec<Record>,
    parse: impl Fn(&[u8]) -> Result<Record, String>,
) -> Result<bool, String> {
    let (mut line, mut bytes) = (Vec::new(), 0);
    while records.is_empty() || bytes < INPUT_BYTES && input.buffer().contains(&b'\n') {
        line.clear();
        match input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).map_err(|error| error.to_string())? {
            0 => return Ok(false),
            length if length as u64 == MAX_LINE_BYTES => return Err("it is longer than 256 MiB".to_owned()),
            _ => {}
        }
        let record = parse(line.strip_suffix(b"\n").unwrap_or(&line))?;
        bytes += record.memory_bytes();
        records.push(record);
    }
    Ok(true)
}

impl ProduceArgs {
    fn parse(&self, line: &[u8], writer: &RecordWriter<'_>) -> Result<Record, String> {
        let mut record = match (self.format, &self.key_separator) {
            (Format::Json, _) => {
                serde_json::from_slice(line).map_err(|error| error.to_string().replace(" line 1 ", " "))?
            }
            (Format::Text, None) => Record { value: Some(line.into()), ..Record::default() },
            (Format::Text, Some(separator)) => {
                let at = line.windows(separator.len()).position(|window| window == separator.as_bytes());
                let at = at.ok_or_else(|| format!("it does not contain the key separator \"{separator}\""))?;
                Record {
                    key: Some(line[..at].into()),
                    value: Some(line[at + separator.len()..].into()),
                    ..Record::default()
                }
            }
        };
        record.partition = self.partition.or(record.partition.filter(|_| !self.repartition));
        if let Some(index) = record.partition {
            writer.topic().partition(index).map_err(|error| format!("{error} Pass --repartition to choose by key"))?;
        }
        let data = |text: &String| Data::from(text.as_bytes());
        record.key = record.key.or_else(|| self.key.as_ref().map(data));
        record
            .headers
            .extend(self.headers.iter().map(|(key, value)| Header { key: data(key), value: Some(data(value)) }));
        Ok(record)
    }
}

pub(super) fn consume(client: &ClientArgs, args: ConsumeArgs) -> Outcome {
    let options = ReadOptions {
        partitions: args.partitions,
        from: args.from,
        until: (!args.follow).then_some(args.until),
        is_read_committed: !args.uncommitted,
        filter: RecordFilter { key: args.key.map(String::into_bytes), pattern: args.grep, scope: args.scope },
    };
    let admin = client.connect()?;
    let (mut reader, mut left) =
        (RecordReader::new(&admin, &args.topic, options)?, args.max_records.unwrap_or(usize::MAX));
    let mut printer = Printer {
        is_json: client.json || args.format == Format::Json,
        is_terminal: io::stdout().is_terminal(),
        key_separator: args.key_separator,
        out: BufWriter::new(io::stdout().lock()),
    };
    let mut is_complete = true;
    while left > 0 && !reader.is_finished() {
        let mut polled = reader.poll(POLL_BYTES)?;
        is_complete &= polled.deleted.is_empty();
        for (partition, offsets) in polled.deleted {
            let (first, last) = (offsets.start, offsets.end - 1);
            note(&format!("corelog: offsets {first} to {last} of {partition} were deleted before they could be read."));
        }
        polled.records.truncate(left);
        left -= polled.records.len();
        match polled.records.iter().try_for_each(|record| printer.print(record)).and_then(|()| printer.out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return SUCCESS,
            result => result.map_err(|error| Failure::from(format!("Cannot write the records: {error}")))?,
        }
    }
    let withheld = if left > 0 { reader.withheld() } else { &[] };
    for (partition, offsets) in withheld {
        let (first, last) = (offsets.start, offsets.end - 1);
        note(&format!(
            "corelog: offsets {first} to {last} of {partition} were not read, because they begin with an open \
             transaction. Try again when it has ended, or pass --follow or --uncommitted."
        ));
    }
    health(is_complete && withheld.is_empty())
}

struct Printer<W> {
    is_json: bool,
    /// Text is escaped for a terminal, and passed to a pipe or file byte for byte.
    is_terminal: bool,
    key_separator: Option<String>,
    out: W,
}

impl<W: Write> Printer<W> {
    fn print(&mut self, record: &Record) -> io::Result<()> {
        if self.is_json {
            return writeln!(self.out, "{}", output::json(record));
        }
        if let Some(separator) = self.key_separator.clone() {
            self.print_data(&record.key)?;
            self.out.write_all(separator.as_bytes())?;
        }
        self.print_data(&record.value)?;
        self.out.write_all(b"\n")
    }

    fn print_data(&mut self, data: &Option<Data>) -> io::Result<()> {
        let bytes = bytes_of(data).unwrap_or_default();
        if !self.is_terminal {
            return self.out.write_all(bytes);
        }
        bytes.utf8_chunks().try_for_each(|chunk| {
            write!(self.out, "{}{}", output::escape(chunk.valid()), chunk.invalid().escape_ascii())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_control_the_terminal() {
        let mut printer = Printer { is_json: false, is_terminal: true, key_separator: None, out: Vec::new() };
        printer.print(&Record { value: Some(Data(b"a\x1b[2J\xff".to_vec())), ..Record::default() }).unwrap();
        assert_eq!(printer.out, b"a\\u{1b}[2J\\xff\n");
    }
}
