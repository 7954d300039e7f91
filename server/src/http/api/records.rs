//! Reads, searches, follows and produces records.

use std::collections::BTreeSet;
use std::time::Duration;

use records::{Record, RecordFilter, SearchScope};
use regex_automata::meta::Regex;
use regex_automata::util::syntax;
use serde::{Deserialize, Serialize};
use wire::record::Codec;

use super::call::Call;
use super::endpoint::NoQuery;
use super::paging::Limit;
use super::parameters;
use super::topic_schemas::EncodeOptions;
use crate::admin::clock::now;
use crate::admin::groups::seek::UnderstoodTarget;
use crate::admin::offsets::Position;
use crate::admin::reader::{ReadOptions, RecordReader};
use crate::admin::scan::{PageLimits, ScanCursor};
use crate::admin::writer::RecordWriter;
use crate::admin::{ErrorKind, values};
use crate::http::problem::{ApiResult, Problem};
use crate::registry::decoder::Part;

const MAX_SEARCH_BYTES: usize = 256;
/// The memory of a compiled search, including the cache of its automaton.
const SEARCH_MEMORY_BYTES: usize = 256 << 10;
/// The memory for the records of one event.
const STREAM_POLL_BYTES: usize = 1 << 20;
/// The pause between two polls of a stream that has caught up. Each poll reads the metadata of the topic, which adds
/// time per partition.
const STREAM_PAUSE: Duration = Duration::from_millis(250);
const STREAM_PAUSE_PER_PARTITION: Duration = Duration::from_micros(200);
/// The rate at which a stream catches up.
const STREAM_BYTES_PER_S: f64 = (4 << 20) as f64;
/// A sampling stream that has not caught up for this long skips to the end of each partition that is more than
/// [`MAX_SAMPLE_LAG`] offsets ahead.
const MAX_SAMPLE_DELAY: Duration = Duration::from_secs(5);
const MAX_SAMPLE_LAG: i64 = 1_000;

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReadQuery {
    /// The start in each partition: `earliest`, `latest`, an offset, `-N` for N offsets before the end, or a time such as
    /// `-15m`, `2026-03-01T12:00:00Z` or `@` with milliseconds since the Unix epoch. The default is `earliest` for a page,
    /// and `latest` for a stream.
    from: Option<String>,
    /// The position before which to stop, in the same forms. The default is `latest`. Not for a stream.
    until: Option<String>,
    /// The time zone of a time without an offset, such as `Europe/Berlin`. The default is UTC.
    zone: Option<String>,
    /// Read backwards from the end, so that the newest records come first. Not for a stream.
    newest: bool,
    /// Partition indexes, separated by commas. The default is all.
    partitions: Option<String>,
    /// Only the records with exactly this key.
    key: Option<String>,
    /// Only the records that contain this text, of at most 256 bytes.
    contains: Option<String>,
    /// The fields that `contains` searches.
    r#in: SearchScope,
    /// Let `contains` match in either case.
    ignore_case: bool,
    /// Only the records whose value is JSON with this field: `PATH=TEXT` such as `user.id=42`, or `PATH` for any text.
    field: Option<String>,
    /// Only the records with this header: `NAME=VALUE`, or `NAME` for any value.
    header: Option<String>,
    /// Also return the records of open and aborted transactions.
    uncommitted: bool,
    /// Do not decode the keys and values that name a schema. Otherwise, `key`, `contains` and `field` apply to their
    /// JSON forms.
    raw: bool,
    /// Let a stream skip records once it has been behind for five seconds. A filter does not see those records. Not
    /// for a page.
    sample: bool,
    /// The `next_cursor` of the previous page, or the id of the last event. The other parameters must stay the same.
    cursor: Option<String>,
    limit: Limit,
}

/// Compiles a search for the bytes of `text`.
fn literal(call: &Call, text: &str, ignores_case: bool) -> ApiResult<Regex> {
    if text.len() > MAX_SEARCH_BYTES {
        return Err(Problem::invalid(format!("The search text may have at most {MAX_SEARCH_BYTES} bytes")));
    }
    call.admin().reserve(SEARCH_MEMORY_BYTES)?;
    let bytes = |text: String| String::from_iter(text.bytes().map(|byte| format!("\\x{byte:02x}")));
    let forms = |c: char| match ignores_case {
        true => BTreeSet::from([c.to_string(), c.to_lowercase().to_string(), c.to_uppercase().to_string()]),
        false => BTreeSet::from([c.to_string()]),
    };
    let pattern = String::from_iter(
        text.chars().map(|c| format!("(?:{})", Vec::from_iter(forms(c).into_iter().map(bytes)).join("|"))),
    );
    let mut builder = Regex::builder();
    builder.syntax(syntax::Config::new().unicode(false).utf8(false));
    builder.configure(Regex::config().utf8_empty(false).hybrid_cache_capacity(SEARCH_MEMORY_BYTES / 2));
    builder.build(&pattern).map_err(|error| Problem::invalid(format!("The search text is invalid: {error}")))
}

impl ReadQuery {
    fn position(&self, name: &str, text: Option<&str>) -> ApiResult<Option<Position>> {
        let zone = parameters::zone(self.zone.as_deref())?;
        text.map(|text| values::position_in(text, &zone)).transpose().map_err(parameters::invalid(name))
    }

    fn options(&self, call: &Call, from: Position, until: Option<Position>) -> ApiResult<ReadOptions> {
        let partitions = self.partitions.iter().flat_map(|list| list.split(',')).map(|index| index.trim().parse());
        let partitions = partitions.collect::<Result<_, _>>();
        let pattern =
            self.contains.as_deref().filter(|text| !text.is_empty()).map(|text| literal(call, text, self.ignore_case));
        let field = self.field.as_deref().map(str::parse).transpose();
        Ok(ReadOptions {
            partitions: partitions
                .map_err(|_| Problem::invalid("partitions is invalid: expected indexes such as 0,3"))?,
            from: self.position("from", self.from.as_deref())?.unwrap_or(from),
            until,
            is_read_committed: !self.uncommitted,
            filter: RecordFilter {
                key: self.key.clone().map(String::into_bytes),
                pattern: pattern.transpose()?,
                scope: self.r#in,
                fields: Vec::from_iter(
                    field.map_err(|reason| Problem::invalid(format!("field is invalid: {reason}")))?,
                ),
                headers: Vec::from_iter(self.header.as_deref().map(Into::into)),
            },
            decoder: (!self.raw).then(|| call.decoder()),
        })
    }
}

/// Records in the order of their timestamps, and in offset order within each partition. A topic with more than 1,024
/// partitions is read 1,024 partitions at a time.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct RecordPage {
    /// A page ends after about 1 MiB or half a second, so it may be short or empty although more records follow.
    items: Vec<Record>,
    /// The `cursor` of the next page, or null if this page is the last.
    next_cursor: Option<String>,
    /// The offsets that this page has covered, whether their records matched or not.
    scanned: u64,
    /// The offsets that remain in the partitions that have been begun.
    remaining: u64,
    /// One sentence for each reason why records are missing.
    warnings: Vec<String>,
    from: UnderstoodTarget,
    until: UnderstoodTarget,
}

pub(super) fn read(call: &Call, query: ReadQuery, (): ()) -> ApiResult<RecordPage> {
    if query.sample || query.newest && (query.from.is_some() || query.until.is_some()) {
        return Err(Problem::invalid("A page takes no sample, and newest excludes from and until"));
    }
    let until = query.position("until", query.until.as_deref())?.unwrap_or(Position::Latest);
    let (topic, options) = (call.name("topic"), query.options(call, Position::Earliest, Some(until))?);
    let limits = PageLimits { records: query.limit.0, search_bytes_per_s: call.search_bytes_per_s };
    let from = UnderstoodTarget::from(options.from);
    let cursor = query.cursor.as_deref().map(str::parse).transpose()?;
    let page = match query.newest {
        true => call.admin().newest_records(topic, options, cursor, limits)?,
        false => call.admin().scan(topic, options, cursor, limits)?,
    };
    let (next_cursor, scanned, remaining) = (page.cursor.map(|it| it.to_string()), page.scanned, page.remaining);
    Ok(RecordPage {
        items: page.records,
        next_cursor,
        scanned,
        remaining,
        warnings: page.warnings,
        from,
        until: until.into(),
    })
}

/// The data of an event with the name `records`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct RecordEvent {
    /// In offset order within each partition.
    items: Vec<Record>,
    /// The offsets that were left out since the previous event, because of `sample` or because they were deleted.
    skipped: u64,
    /// The offsets that the stream has yet to read.
    backlog: u64,
    /// One sentence for each reason why a search may have missed records.
    warnings: Vec<String>,
}

/// Returns the id of an event after which `reader` continues, unless it has too many partitions.
fn event_id(reader: &RecordReader<'_>) -> Option<String> {
    Some(ScanCursor::of(reader)).filter(ScanCursor::fits).map(|cursor| cursor.to_string())
}

pub(super) fn stream(call: &Call, query: ReadQuery) -> ApiResult<()> {
    if query.newest || query.until.is_some() {
        return Err(Problem::invalid("A stream takes neither newest nor until"));
    }
    let topic = call.name("topic");
    let options = query.options(call, Position::Latest, None)?;
    let mut reader = match call.last_event_id.as_ref().or(query.cursor.as_ref()) {
        Some(cursor) => cursor.parse::<ScanCursor>()?.resume(call.admin(), topic, options)?,
        None => RecordReader::new(call.admin(), topic, options)?,
    };
    let partition_pause = STREAM_PAUSE_PER_PARTITION * reader.topic().partitions.len() as u32;
    let mut first_id = event_id(&reader);
    // Only a fetch needs Read. Its denial should be the status of the response.
    let mut first = Some(reader.poll(STREAM_POLL_BYTES)?);
    let mut caught_up_at = now();
    let mut reported_backlog = 0;
    call.stream(|stream| {
        if let Some(id) = first_id.take() {
            stream.send_id(&id);
        }
        let polled = first.take().map_or_else(|| reader.poll(STREAM_POLL_BYTES), Ok)?;
        let mut skipped = polled.deleted.iter().map(|(_, range)| range.end.abs_diff(range.start)).sum();
        if query.sample && now() >= caught_up_at + MAX_SAMPLE_DELAY {
            skipped += reader.skip_backlog(MAX_SAMPLE_LAG);
        }
        let backlog = reader.backlog();
        if backlog == 0 || skipped > 0 {
            caught_up_at = now();
        }
        let bytes = polled.fetched_bytes.max(polled.records.iter().map(Record::memory_bytes).sum());
        let warnings = Vec::from_iter(polled.undecoded.warning());
        if !polled.records.is_empty() || skipped > 0 || backlog != reported_backlog || !warnings.is_empty() {
            let event = RecordEvent { items: polled.records, skipped, backlog, warnings };
            stream.send("records", event_id(&reader).as_deref(), &event)?;
            reported_backlog = backlog;
        }
        let pause = Duration::from_secs_f64(bytes as f64 / STREAM_BYTES_PER_S);
        Ok(partition_pause + if backlog > 0 && bytes > 0 { pause } else { pause.max(STREAM_PAUSE) })
    });
    Ok(())
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NewRecords {
    records: Vec<Record>,
    /// If present, each key is JSON text, and is encoded with the subject `TOPIC-key`.
    key_schema: Option<EncodeOptions>,
    /// If present, each value is JSON text, and is encoded with the subject `TOPIC-value`.
    value_schema: Option<EncodeOptions>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Produced {
    /// The number of records, all of which are on stable storage on every in-sync replica.
    records: u64,
    /// The offset of the last record in each partition, sorted by partition.
    offsets: Vec<ProducedOffset>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ProducedOffset {
    partition: i32,
    offset: i64,
}

pub(super) fn produce(call: &Call, _: NoQuery, mut body: NewRecords) -> ApiResult<Produced> {
    let mut writer = RecordWriter::new(call.admin(), call.name("topic"), Codec::None)?;
    for (part, options) in [(Part::Key, body.key_schema), (Part::Value, body.value_schema)] {
        if let Some(options) = options {
            options.encode(call, part, &mut body.records)?;
        }
    }
    writer.write_as_idle(&body.records, &call.access.producers).map_err(|error| match writer.acknowledged() {
        // Any other error may have followed an attempt that was stored.
        0 if matches!(error.kind, ErrorKind::Denied | ErrorKind::Invalid | ErrorKind::NotFound) => error,
        written => error.and(format!("{written} of the records were acknowledged")).with_unknown_outcome(),
    })?;
    let offsets = writer
        .last_offsets()
        .iter()
        .map(|(partition, offset)| ProducedOffset { partition: *partition, offset: *offset });
    Ok(Produced { records: writer.acknowledged(), offsets: offsets.collect() })
}
