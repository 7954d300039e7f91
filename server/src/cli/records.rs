//! `corelog topic produce` and `corelog topic consume`.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use credentials::shell;
use records::{
    Data, FieldCondition, Header, HeaderCondition, LineFormat, LineOptions, LinePrinter, LineReader, Record,
    RecordFilter, SearchScope, Template,
};
use regex_automata::meta::Regex;
use regex_automata::util::syntax;
use serde_json::json;
use wire::protocol::ErrorCode;
use wire::record::Codec;

use super::args::{ClientArgs, ConfirmArgs};
use super::framed::{DecodeArgs, EncodeArgs};
use super::interrupt::Interrupt;
use super::outcome::{Failure, Outcome, SUCCESS, health, with_period};
use super::output::{self, count, note};
use super::topic_selection::TopicSelection;
use crate::admin::clock::now;
use crate::admin::member::GroupReader;
use crate::admin::offsets::Position;
use crate::admin::reader::{Polled, ReadOptions, RecordReader};
use crate::admin::values;
use crate::admin::writer::RecordWriter;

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
    /// Keep every byte of text input. Otherwise a leading byte order mark and a carriage return before a line break
    /// are dropped
    #[arg(long)]
    raw: bool,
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
    /// With --group, do not ask before committing records that a filter or --from keeps from being printed
    #[arg(long, short, requires = "group")]
    yes: bool,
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
    let prepare = |record| {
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
    interrupt.widen_input();
    let mut input = LineReader::new(Box::new(interrupt), args.line_options(writer.topic().partitions.len()));
    let mut total = 0;
    loop {
        let has_more = input.read(if encoder.is_none() && unused.is_empty() { None } else { Some(&prepare) });
        total += input.records().len();
        if !args.dry_run {
            writer.write(input.records()).map_err(|error| {
                let unknown = match input.record_lines().into_inner() {
                    (first, last) if first == last => format!("line {last} may not be written"),
                    (first, last) => format!("lines {first} to {last} may be written in part"),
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
                let message = format!("Line {} is invalid: {reason}. Wrote {written} before it", input.line_number());
                return Err(Failure::unfinished(writer.acknowledged() > 0, message));
            }
        }
    }
    let (records, topic) = (count(total, "record"), &args.topic);
    client.print(&json!({ "topic": topic, "records": total, "dry_run": args.dry_run }), |_| match args.dry_run {
        true => format!("The input has {records}.\n{}", output::DRY_RUN),
        false => format!("Wrote {records} to {topic}."),
    });
    SUCCESS
}

impl ProduceArgs {
    fn line_options(&self, partition_count: usize) -> LineOptions {
        let data = |text: &String| Data::from(text.as_bytes());
        LineOptions {
            format: match self.format {
                Format::Text => LineFormat::Text { key_separator: self.key_separator.clone(), is_raw: self.raw },
                Format::Json => LineFormat::Json,
            },
            has_json_values: self.schemas.has_value_schema(),
            key: self.key.as_ref().map(data),
            headers: self
                .headers
                .iter()
                .map(|(key, value)| Header { key: data(key), value: Some(data(value)) })
                .collect(),
            partition: self.partition,
            repartitions: self.repartition,
            topic: self.topic.clone(),
            partition_count: partition_count as i32,
        }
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
    let has_filter = !filter.is_empty();
    let has_decoder = decoder.is_some();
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
    let mut printer = Printer {
        lines: LinePrinter {
            topic: topics[0].name.clone(),
            names_topics: args.topics.is_list(),
            template: (!is_json).then(|| args.template.unwrap_or_else(|| Template::plain(args.key_separator))),
            is_terminal: io::stdout().is_terminal(),
            prints_decoded: args.schemas.prints_decoded(),
        },
        has_decoder,
        expects_schemas: args.schemas.is_explicit(),
        left: args.max_records.unwrap_or(usize::MAX),
        is_complete: true,
        decoding_notes: 0,
        out: Vec::new(),
    };
    if let Some(group) = &args.group {
        let mut member = GroupReader::new(&admin, group, topics, options)?;
        let skipped = if args.from == Position::Earliest || args.yes { 0 } else { member.skipped_offsets()? };
        if let Some(question) = skip_question(group, has_filter, skipped) {
            ConfirmArgs { yes: args.yes, dry_run: false }.confirm(&question)?;
        }
        let interrupt = Interrupt::catch();
        while printer.left > 0 && !interrupt.is_requested() {
            let mut polled = member.poll(poll_bytes)?;
            // After a closed pipe, it is unknown which records have arrived, so none of them is committed.
            let Some(printed) = printer.print_all(&mut polled, Some(interrupt))? else { return SUCCESS };
            if has_filter && printer.left == 0 {
                member.finish(&polled.records[..printed])?;
                break;
            }
            member.commit(polled.records.split_off(printed))?;
            records::discard(polled.records);
            if member.take_was_fenced() {
                note(&format!("corelog: group {group} removed this member, which joins again. Records may repeat."));
            }
        }
        return health(printer.is_complete);
    }
    let mut reader = RecordReader::of_topics(&admin, topics, options)?;
    while printer.left > 0 && !reader.is_finished() {
        let mut polled = reader.poll(poll_bytes)?;
        if printer.print_all(&mut polled, None)?.is_none() {
            return SUCCESS;
        }
        records::discard(polled.records);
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
             replica returns. Run `corelog explain {}`.",
            shell::last_operand(&partition.to_string())
        ));
    }
    health(printer.is_complete && withheld.is_empty() && cut_short.is_empty())
}

/// Returns the question before `group` commits records that are not printed: those that a filter rejects, and the
/// `skipped` offsets before `--from`.
fn skip_question(group: &str, has_filter: bool, skipped: i64) -> Option<String> {
    let before = format!("up to {} before --from", count(skipped, "record"));
    let unprinted = match (skipped > 0, has_filter) {
        (false, false) => return None,
        (true, false) => before,
        (false, true) => "the records that the filter rejects".to_owned(),
        (true, true) => format!("{before} and the records that the filter rejects"),
    };
    Some(format!("Let group {group} skip {unprinted}? They are committed without being printed."))
}

struct Printer {
    lines: LinePrinter,
    /// False if no record has a decoded form.
    has_decoder: bool,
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

impl Printer {
    /// Prints a poll. Returns the number of printed records, or `None` if the output has been closed.
    ///
    /// A `member` of a group stops after [`MEMBER_PRINT_TIME`], however slowly the output is read.
    fn print_all(&mut self, polled: &mut Polled, member: Option<Interrupt>) -> Result<Option<usize>, Failure> {
        let Polled { records, deleted, undecoded, .. } = polled;
        undecoded.warning().iter().for_each(|warning| self.note_undecoded(warning));
        self.is_complete &= deleted.is_empty();
        for (partition, offsets) in deleted {
            let (first, last) = (offsets.start, offsets.end - 1);
            note(&format!("corelog: offsets {first} to {last} of {partition} were deleted before they could be read."));
        }
        let wanted = self.left.min(records.len());
        match self.write(&mut records[..wanted], member) {
            Ok(printed) => {
                self.left -= printed;
                if self.has_decoder {
                    records[..printed].iter().for_each(|record| self.note_reasons(record));
                }
                Ok(Some(printed))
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
            if let Some(reason) = decoded.and_then(|it| it.error.as_ref()).filter(|_| self.lines.template.is_some()) {
                let partition = record.partition.unwrap_or_default();
                let topic = record.topic.as_deref().unwrap_or(&self.lines.topic);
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
    fn write(&mut self, records: &mut [Record], member: Option<Interrupt>) -> io::Result<usize> {
        let deadline = now() + MEMBER_PRINT_TIME;
        let write_bytes = if member.is_some() { MEMBER_WRITE_BYTES } else { WRITE_BYTES };
        let mut stdout = io::stdout().lock();
        let mut printed = 0;
        loop {
            if member.map_or(Ok(true), Interrupt::accepts_output)? {
                self.out.clear();
                printed += self.lines.print(&mut records[printed..], &mut self.out, write_bytes);
                stdout.write_all(&self.out)?;
                stdout.flush()?;
            }
            if printed == records.len() || member.is_some() && now() >= deadline {
                return Ok(printed);
            }
        }
    }
}
