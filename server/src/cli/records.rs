//! `corelog topic produce` and `corelog topic consume`.

use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use regex_automata::meta::Regex;
use regex_automata::util::syntax;
use serde_json::json;
use wire::protocol::ErrorCode;
use wire::record::Codec;

use super::args::ClientArgs;
use super::framed::{DecodeArgs, EncodeArgs};
use super::interrupt::Interrupt;
use super::outcome::{Failure, Outcome, SUCCESS, health, with_period};
use super::output::{self, count, note};
use super::template::{Part, Template};
use super::topic_selection::TopicSelection;
use crate::admin::clock::now;
use crate::admin::member::GroupReader;
use crate::admin::offsets::Position;
use crate::admin::reader::{Polled, ReadOptions, RecordReader};
use crate::admin::records::{Data, FieldCondition, Header, HeaderCondition, Record, RecordFilter, SearchScope};
use crate::admin::values;
use crate::admin::writer::RecordWriter;

/// The most input that one write holds, apart from a longer line.
const INPUT_BYTES: usize = 4 << 20;
/// The longest input line. It keeps input without line breaks from exhausting the memory.
const MAX_LINE_BYTES: u64 = 256 << 20;
/// The memory for the records of one poll.
const POLL_BYTES: usize = 32 << 20;
/// The same with `--decode`, which takes much longer for each record.
const DECODING_POLL_BYTES: usize = 2 << 20;
/// The most records whose reason for not being decoded is printed.
const MAX_DECODING_NOTES: usize = 10;
/// The output that is collected for one write.
const WRITE_BYTES: usize = 64 << 10;
/// The same for a member of a group, which must not block. With its last record, such a write usually fits `PIPE_BUF`.
const MEMBER_WRITE_BYTES: usize = 2 << 10;
/// The time for which a member prints before it commits and sends a heartbeat.
const MEMBER_PRINT_TIME: Duration = Duration::from_millis(500);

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
    #[command(flatten)]
    schemas: EncodeArgs,
}

fn codec(name: String) -> Codec {
    Codec::ALL.into_iter().find(|codec| codec.name() == name).unwrap_or(Codec::None)
}

#[derive(Debug, Args)]
pub struct ConsumeArgs {
    #[command(flatten)]
    topics: TopicSelection,
    /// Start in each partition: earliest, latest, an offset, -N for the last N offsets, or a time such as -15m or
    /// 2026-03-01T12:00:00Z
    #[arg(long, value_name = "POSITION", default_value = "earliest", allow_hyphen_values = true)]
    #[arg(value_parser = values::position)]
    from: Position,
    /// The same as --from earliest, as in Kafka's console consumer
    #[arg(long, hide = true, conflicts_with = "from")]
    from_beginning: bool,
    /// Join this consumer group, continue at its offsets, and commit what has been read. Waits for new records until
    /// Ctrl-C or --max-records. --from applies to the partitions without an offset
    #[arg(long, short, value_name = "GROUP", conflicts_with_all = ["until", "partitions"])]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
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
    /// Read only these partitions of each topic [default: all]
    #[arg(long = "partition", short, value_name = "INDEX,...", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// Print only the records with this key
    #[arg(long, short, value_name = "KEY")]
    key: Option<String>,
    /// Print only the records whose key, value or a header matches this regular expression
    #[arg(long, value_name = "REGEX", value_parser = |text: &str| pattern(text, false).map(|_| text.to_owned()))]
    grep: Option<String>,
    /// Let --grep match in either case
    #[arg(long, short, requires = "grep")]
    ignore_case: bool,
    /// The fields that --grep searches. header covers the names and the values of headers
    #[arg(long = "in", value_name = "FIELDS", default_value = "all", requires = "grep")]
    scope: SearchScope,
    /// Print only the records whose JSON or decoded value has this field, such as user.id=42 or items.0.sku=A1. Can
    /// be repeated
    #[arg(long = "where", value_name = "PATH[=TEXT]")]
    fields: Vec<FieldCondition>,
    /// Print only the records with this header. Can be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME[=VALUE]")]
    headers: Vec<HeaderCondition>,
    /// Format of the output: text for one value per line, or json for one object per line with all fields. --json
    /// also selects json
    #[arg(long, value_name = "FORMAT", default_value = "text", hide_possible_values = true)]
    format: Format,
    /// In text format, print the key and this string before each value
    #[arg(long, value_name = "STRING")]
    key_separator: Option<String>,
    /// Print this line for each record, such as '{partition}:{offset} {key} {value.user.id}'. The fields are topic,
    /// partition, offset, timestamp, time, key, value, headers, header.NAME, and key.PATH and value.PATH for JSON
    #[arg(long, short, value_name = "TEXT", conflicts_with_all = ["format", "key_separator"])]
    template: Option<Template>,
    /// Also print the records of open and aborted transactions
    #[arg(long)]
    uncommitted: bool,
    #[command(flatten)]
    schemas: DecodeArgs,
}

fn pattern(text: &str, ignores_case: bool) -> Result<Regex, String> {
    Regex::builder()
        .syntax(syntax::Config::new().case_insensitive(ignores_case))
        .build(text)
        .map_err(|error| error.syntax_error().map_or(error.to_string(), ToString::to_string))
}

pub(super) fn produce(client: &ClientArgs, args: &ProduceArgs) -> Outcome {
    let admin = client.connect()?.with_failover();
    let mut writer = RecordWriter::new(&admin, &args.topic, args.compression)?;
    if let Some(index) = args.partition {
        writer.topic().partition(index)?;
    }
    let encoder = args.schemas.encoder(client, &admin)?;
    let unused = args.schemas.unused_subjects(client, &admin, &args.topic);
    let parse = |line: &[u8], writer: &RecordWriter<'_>| {
        let record = args.parse(line, writer)?;
        unused.warn_about(&record);
        match &encoder {
            Some(encoder) => encoder.encode(record),
            None => Ok(record),
        }
    };
    if io::stdin().is_terminal() {
        // A typed line is written at once, so the warning must precede it.
        let key = args.key.as_ref().or(args.key_separator.as_ref()).map(|_| Data::default());
        unused.warn_about(&Record { key, value: Some(Data::default()), ..Record::default() });
        note("Type one record per line, and Ctrl-D to finish.");
    }
    let interrupt = Interrupt::catch();
    let mut input = BufReader::with_capacity(INPUT_BYTES, interrupt);
    let mut lines = 0_u64;
    loop {
        let mut records = Vec::new();
        let has_more = read_records(&mut input, &mut records, |line| parse(line, &writer));
        lines += records.len() as u64;
        if !args.dry_run {
            writer.write(&records).map_err(|error| {
                let unknown = match records.len() as u64 {
                    1 => format!("line {lines} may not be written"),
                    several => format!("lines {} to {lines} may be written in part", lines - several + 1),
                };
                let note = format!("The cluster acknowledged {}; {unknown}", count(writer.acknowledged(), "record"));
                let is_storage_error = error.code == Some(ErrorCode::KafkaStorageError);
                let error = if is_storage_error { error.and("Run `corelog explain`") } else { error };
                Failure::unfinished(writer.acknowledged() > 0, error.and(note))
            })?;
        }
        match has_more {
            Ok(true) => {}
            Ok(false) => break,
            Err(_) if interrupt.is_requested() => {
                let written = count(writer.acknowledged(), "record");
                return Err(Failure::interrupted(format!("Interrupted. Wrote {written} to {}", args.topic)));
            }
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
    if client.json && args.template.is_some() {
        return Err(Failure::usage("Pass either --json or --template"));
    }
    let admin = client.connect()?.with_failover();
    let filter = RecordFilter {
        key: args.key.map(String::into_bytes),
        pattern: args.grep.map(|text| pattern(&text, args.ignore_case)).transpose()?,
        scope: args.scope,
        fields: args.fields,
        headers: args.headers,
    };
    let decoder = args.schemas.decoder(client, &admin, &filter, args.group.is_some())?;
    let poll_bytes = if decoder.is_some() { DECODING_POLL_BYTES } else { POLL_BYTES };
    let options = ReadOptions {
        partitions: args.partitions,
        from: args.from,
        until: (!args.follow && args.group.is_none()).then_some(args.until),
        is_read_committed: !args.uncommitted,
        filter,
        decoder,
    };
    let is_json = client.json || args.format == Format::Json;
    let topics = args.topics.resolve(&admin)?;
    let first_topic = topics[0].name.clone();
    let mut printer = Printer {
        topic: &first_topic,
        names_topics: args.topics.is_list(),
        template: (!is_json).then(|| args.template.unwrap_or_else(|| Template::plain(args.key_separator))),
        is_terminal: io::stdout().is_terminal(),
        prints_decoded: args.schemas.prints_decoded(),
        expects_schemas: args.schemas.is_explicit(),
        left: args.max_records.unwrap_or(usize::MAX),
        is_complete: true,
        decoding_notes: 0,
        out: Vec::new(),
    };
    if let Some(group) = &args.group {
        let interrupt = Interrupt::catch();
        let mut member = GroupReader::new(&admin, group, topics, options)?;
        while printer.left > 0 && !interrupt.is_requested() {
            // After a closed pipe, it is unknown which records have arrived, so none of them is committed.
            let Some(rest) = printer.print_all(member.poll(poll_bytes)?, Some(interrupt))? else { return SUCCESS };
            member.commit(rest)?;
            if member.take_was_fenced() {
                note(&format!("corelog: group {group} removed this member, which joins again. Records may repeat."));
            }
        }
        return health(printer.is_complete);
    }
    let mut reader = RecordReader::of_topics(&admin, topics, options)?;
    while printer.left > 0 && !reader.is_finished() {
        if printer.print_all(reader.poll(poll_bytes)?, None)?.is_none() {
            return SUCCESS;
        }
    }
    let withheld = if printer.left > 0 { reader.withheld() } else { &[] };
    for (partition, offsets) in withheld {
        let (first, last) = (offsets.start, offsets.end - 1);
        note(&format!(
            "corelog: offsets {first} to {last} of {partition} were not read, because they begin with an open \
             transaction. Try again when it has ended, or pass --follow or --uncommitted."
        ));
    }
    let cut_short = if printer.left > 0 { reader.cut_short() } else { &[] };
    for (partition, end) in cut_short {
        note(&format!(
            "corelog: {partition} may have committed records from offset {end} on, which are unavailable until a \
             replica returns. Run `corelog explain {partition}`."
        ));
    }
    health(printer.is_complete && withheld.is_empty() && cut_short.is_empty())
}

struct Printer<'t> {
    /// The topic of the records that name none.
    topic: &'t str,
    /// True if the JSON of a record has its topic.
    names_topics: bool,
    /// `None` prints JSON.
    template: Option<Template>,
    /// Fields are escaped for a terminal, and passed to a pipe or file byte for byte.
    is_terminal: bool,
    /// False if the decoded forms serve only the filter.
    prints_decoded: bool,
    /// False if data of the size of a number or a UUID needs no explanation when it begins like an unknown schema id.
    expects_schemas: bool,
    /// The number of records that may still be printed.
    left: usize,
    /// False once offsets were deleted before they could be read.
    is_complete: bool,
    /// The number of times that something could not be decoded.
    decoding_notes: usize,
    /// The output for the next write.
    out: Vec<u8>,
}

impl Printer<'_> {
    /// Prints a poll. Returns the records that were not printed, or `None` if the output has been closed.
    ///
    /// A `member` of a group stops after [`MEMBER_PRINT_TIME`], however slowly the output is read.
    fn print_all(&mut self, polled: Polled, member: Option<Interrupt>) -> Result<Option<Vec<Record>>, Failure> {
        let Polled { mut records, deleted, undecoded, .. } = polled;
        undecoded.warning().iter().for_each(|warning| self.note_undecoded(warning));
        for record in records.iter_mut().filter(|_| !self.prints_decoded) {
            record.key_decoded = None;
            record.value_decoded = None;
        }
        for record in records.iter_mut().filter(|_| self.names_topics) {
            record.topic.get_or_insert_with(|| self.topic.to_owned());
        }
        self.is_complete &= deleted.is_empty();
        for (partition, offsets) in deleted {
            let (first, last) = (offsets.start, offsets.end - 1);
            note(&format!("corelog: offsets {first} to {last} of {partition} were deleted before they could be read."));
        }
        match self.write(&records[..self.left.min(records.len())], member) {
            Ok(printed) => {
                self.left -= printed;
                records.drain(..printed).for_each(|record| self.note_reasons(&record));
                Ok(Some(records))
            }
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(None),
            Err(error) => Err(format!("Cannot write the records: {error}").into()),
        }
    }

    /// Explains why a key or a value is printed as bytes. The JSON output has the reason itself.
    fn note_reasons(&mut self, record: &Record) {
        let parts = [("key", &record.key, &record.key_decoded), ("value", &record.value, &record.value_decoded)];
        for (name, data, decoded) in parts {
            let may_be_number = !self.expects_schemas && data.as_ref().is_some_and(|it| [8, 16].contains(&it.0.len()));
            let decoded = decoded.as_ref().filter(|it| it.format.is_some() || !may_be_number);
            if let Some(reason) = decoded.and_then(|it| it.error.as_ref()).filter(|_| self.template.is_some()) {
                let partition = record.partition.unwrap_or_default();
                let topic = record.topic.as_deref().unwrap_or(self.topic);
                let place = format!("offset {} of {topic}-{partition}", record.offset.unwrap_or_default());
                self.note_undecoded(&format!("the {name} at {place} cannot be decoded: {reason}"));
            }
        }
    }

    fn note_undecoded(&mut self, text: &str) {
        match self.decoding_notes {
            0..MAX_DECODING_NOTES => note(&format!("corelog: {}", with_period(text))),
            MAX_DECODING_NOTES => note("corelog: more records cannot be decoded; --json shows each reason."),
            _ => {}
        }
        self.decoding_notes += 1;
    }

    /// Returns the number of `records` that have been written.
    fn write(&mut self, records: &[Record], member: Option<Interrupt>) -> io::Result<usize> {
        let deadline = now() + MEMBER_PRINT_TIME;
        let write_bytes = if member.is_some() { MEMBER_WRITE_BYTES } else { WRITE_BYTES };
        let mut stdout = io::stdout().lock();
        let mut printed = 0;
        loop {
            if member.map_or(Ok(true), Interrupt::accepts_output)? {
                self.out.clear();
                while printed < records.len() && self.out.len() < write_bytes {
                    self.print(&records[printed])?;
                    printed += 1;
                }
                stdout.write_all(&self.out)?;
                stdout.flush()?;
            }
            if printed == records.len() || member.is_some() && now() >= deadline {
                return Ok(printed);
            }
        }
    }

    fn print(&mut self, record: &Record) -> io::Result<()> {
        let Some(Template(parts)) = &self.template else { return writeln!(self.out, "{}", output::json(record)) };
        let topic = record.topic.as_deref().unwrap_or(self.topic);
        for part in parts {
            match part {
                Part::Text(text) => self.out.write_all(text.as_bytes())?,
                Part::Field(field) if !self.is_terminal => self.out.write_all(&field.of(topic, record))?,
                Part::Field(field) => write_readable(&mut self.out, &field.of(topic, record))?,
            }
        }
        self.out.write_all(b"\n")
    }
}

/// Writes a field for a terminal. Binary data of the size of Kafka's integers appears in hex and as a number.
fn write_readable(out: &mut Vec<u8>, bytes: &[u8]) -> io::Result<()> {
    let is_text = || str::from_utf8(bytes).is_ok_and(|text| text.chars().all(|c| !c.is_control() || c.is_whitespace()));
    match (bytes.try_into().map(i32::from_be_bytes), bytes.try_into().map(i64::from_be_bytes)) {
        (Ok(number), _) if !is_text() => write!(out, "{number:#010x} ({number})"),
        (_, Ok(number)) if !is_text() => write!(out, "{number:#018x} ({number})"),
        _ => bytes
            .utf8_chunks()
            .try_for_each(|chunk| write!(out, "{}{}", output::escape(chunk.valid()), chunk.invalid().escape_ascii())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(template: &str, record: &Record) -> String {
        let template = Some(template.parse().unwrap());
        let mut printer = Printer {
            topic: "t",
            names_topics: false,
            template,
            is_terminal: true,
            prints_decoded: true,
            expects_schemas: false,
            left: 1,
            is_complete: true,
            decoding_notes: 0,
            out: Vec::new(),
        };
        printer.print(record).unwrap();
        String::from_utf8(printer.out).unwrap()
    }

    #[test]
    fn a_value_cannot_control_the_terminal() {
        let record = Record { value: Some(Data(b"a\x1b[2J\xff".to_vec())), ..Record::default() };
        assert_eq!(printed("{value}", &record), "a\\u{1b}[2J\\xff\n");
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
