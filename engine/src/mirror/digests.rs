//! Reads a part of a mirrored log or of its source, and returns checksums in place of the records (M24).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use engine_client::error::check;
use engine_client::metadata::EARLIEST;
use engine_client::quota::QuotaLimit;
use engine_runtime::io::Io;
use engine_storage::log::PartitionId;
use engine_storage::shard::message::{Read, ReadFrom};
use sha2::{Digest, Sha256};
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::protocol::{ApiKey, ErrorCode, Uuid};
use wire::record::control::parse_marker;
use wire::record::{BatchView, CompressionError, Scratch, batches, crc};

use super::api::{DigestRequest, Digests};
use super::fetch_size::MIN_FETCH_BYTES;
use super::source::{Frame, Query, Source, SourceConnection};
use super::{Mirroring, SharedMirror};

/// The number of digests, and the time, after which a request ends.
const MAX_DIGESTS: usize = 10_000;
const MAX_DURATION: Duration = Duration::from_secs(3);
/// The same time for a request that has no result yet, because it waits for a quota, for `--rate` or for memory.
const MAX_STALLED_DURATION: Duration = Duration::from_secs(20);
/// The size of one read, in bytes.
const READ_BYTES: usize = 1 << 20;
/// The pause after a read that has returned nothing, such as one from a remote tier.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The most bytes that the records of one batch may have after decompression. A small node allows less.
const MAX_PLAIN_BYTES: usize = 16 << 20;
/// The size of the fields of a batch that its CRC does not cover.
const UNCOVERED_BYTES: usize = 21;

/// The result of one read.
struct Part {
    start: i64,
    end: i64,
    /// The producer id and the first offset of each aborted transaction.
    aborted: Vec<(i64, i64)>,
    records: Vec<Bytes>,
}

/// The error for a batch that exceeds the memory for its decompression.
#[derive(Debug, thiserror::Error)]
#[error("the batch at offset {0} exceeds {1} bytes when decompressed; raise the broker's --memory to compare it")]
struct TooLarge(i64, usize);

pub(super) async fn read(
    mirroring: &Rc<Mirroring>,
    (source, rate): (&Source, &RateLimit),
    (id, source_id): (PartitionId, Uuid),
    request: &DigestRequest,
) -> Result<Digests> {
    let io = mirroring.io();
    let mut remote = match request.of_source {
        true => Some(connect_to_leader(source, request, source_id).await?),
        false => None,
    };
    let start = match &mut remote {
        Some(connection) => {
            let query = Query { topic: &request.topic, partition: request.partition, current_epoch: -1 };
            let earliest = connection.list_offsets(&[query], EARLIEST, false).await?[0];
            earliest.or_else(|code| check(code).map(|()| 0))?
        }
        None => {
            let progress = super::progress::ask(mirroring, &mirroring.image(), [id].into_iter()).await;
            progress.get(&id).context("the local leader is not ready")?.start
        }
    };
    let mut digests = Digests { start, next_offset: request.offset.max(start), ..Digests::default() };
    let first_offset = digests.next_offset;
    let began = io.now();
    let budget = mirroring.core.memory_budget();
    let largest_plain_bytes = MAX_PLAIN_BYTES.min(budget.allowance().max_bytes() / 4);
    // Most batches need no permit, of which only a few can exist at once.
    let mut max_plain_bytes = largest_plain_bytes.min(budget.oversized_bytes() / 2);
    let mut quota_limit = QuotaLimit::default();
    loop {
        let offset = digests.next_offset;
        let mut pause = RETRY_DELAY;
        let (part, frame, charge) = match &mut remote {
            Some(connection) => {
                let max_bytes = rate.read_bytes().min(quota_limit.bytes());
                let (part, throttle, frame) =
                    read_source(connection, request, request.of_records, offset, max_bytes).await?;
                quota_limit.on_response(max_bytes, frame.bytes.len(), throttle);
                pause = throttle.clamp(RETRY_DELAY, MAX_STALLED_DURATION);
                (part, Some(frame), None)
            }
            None => {
                let charge = mirroring.memory.for_response(READ_BYTES).await?;
                (Some(read_local(mirroring, id, request.of_records, offset).await?), None, Some(charge))
            }
        };
        // The decompressor's window is at most as large as its output.
        let work = request.of_records.then(|| mirroring.memory.for_work(2 * max_plain_bytes)).transpose();
        let has_part = part.is_some();
        let is_empty = part.as_ref().is_some_and(|part| part.records.iter().all(Bytes::is_empty));
        let mut stall = work.as_ref().err().map(|error| anyhow!("{error}"));
        if let Some(part) = part.filter(|_| stall.is_none()) {
            digests.start = part.start;
            digests.end = part.end;
            let of_records = request.of_records;
            let add = move || (add_part(&mut digests, &part, of_records, max_plain_bytes), digests);
            let added;
            (added, digests) = io.spawn_blocking(add).await?;
            match added {
                Err(error) if error.is::<TooLarge>() && max_plain_bytes < largest_plain_bytes => {
                    max_plain_bytes = largest_plain_bytes;
                }
                added => added?,
            }
        } else if !has_part {
            stall = Some(anyhow!("the source throttles the mirror; raise the quota of the mirror's user"));
        }
        let fetched_bytes = frame.map_or(0, |frame| frame.bytes.len());
        drop((work, charge));
        if let Some(connection) = remote.as_mut().filter(|_| request.of_records && is_empty && offset < digests.end) {
            digests.next_offset = find_gap_end(connection, request, offset).await?.min(digests.end);
        }
        io.timeout(MAX_STALLED_DURATION, rate.acquire(io, fetched_bytes)).await;
        let elapsed = io.now().since(began);
        let is_full = digests.batches.len() + digests.records.len() >= MAX_DIGESTS;
        match stall.filter(|_| digests.next_offset == first_offset) {
            Some(error) if elapsed >= MAX_STALLED_DURATION => return Err(error),
            None if is_full || digests.next_offset >= digests.end || elapsed >= MAX_DURATION => return Ok(digests),
            _ if digests.next_offset == offset || pause > RETRY_DELAY => io.sleep(pause).await,
            _ => {}
        }
    }
}

/// The `--rate` of a mirror, which its reads for `verify` share with its copying.
pub(super) struct RateLimit {
    pub shared: Arc<SharedMirror>,
    pub bytes_per_second: Option<u64>,
}

impl RateLimit {
    fn read_bytes(&self) -> usize {
        self.bytes_per_second.map_or(READ_BYTES, |rate| (rate as usize / 10).clamp(MIN_FETCH_BYTES, READ_BYTES))
    }

    async fn acquire(&self, io: &Io, bytes: usize) {
        if let Some(rate) = self.bytes_per_second.filter(|_| bytes > 0) {
            self.shared.rate_limiter.acquire(io, bytes as u64, || rate as f64).await;
        }
    }
}

async fn connect_to_leader(source: &Source, request: &DigestRequest, source_id: Uuid) -> Result<SourceConnection> {
    let metadata = source.bootstrap().await?.metadata(&BTreeSet::from([&*request.topic])).await?;
    let topic = metadata.topics.get(&request.topic).and_then(|topic| topic.as_ref().ok());
    let topic = topic.filter(|topic| topic.is_topic(source_id)).context("the source does not have the topic")?;
    let leader = topic.leaders.get(request.partition as usize).and_then(|(id, _)| metadata.brokers.get(id));
    source.connect(leader.context("the partition has no leader on the source")?).await
}

/// Returns the offset up to which a later batch proves that the source has no records from `offset` on (M4). That batch
/// may belong to an open transaction, so that a `read_committed` fetch does not return it.
async fn find_gap_end(connection: &mut SourceConnection, request: &DigestRequest, offset: i64) -> Result<i64> {
    let (part, _, _frame) = read_source(connection, request, false, offset, MIN_FETCH_BYTES).await?;
    let records = part.as_ref().and_then(|part| part.records.first());
    let first = records.and_then(|records| BatchView::parse(records).ok());
    Ok(first.map_or(offset, |batch| batch.base_offset().max(offset)))
}

/// Also returns the source's throttle time. There is no part if the source has withheld the records.
async fn read_source(
    connection: &mut SourceConnection,
    request: &DigestRequest,
    read_committed: bool,
    offset: i64,
    max_bytes: usize,
) -> Result<(Option<Part>, Duration, Frame)> {
    let partition = FetchPartition {
        partition: request.partition,
        fetch_offset: offset,
        partition_max_bytes: max_bytes as i32,
        ..Default::default()
    };
    let topic = FetchTopic { topic: request.topic.as_str().into(), partitions: vec![partition], ..Default::default() };
    let fetch = FetchRequest {
        max_bytes: max_bytes as i32,
        isolation_level: read_committed.into(),
        topics: vec![topic],
        ..Default::default()
    };
    let frame = connection.exchange(&fetch, connection.version(ApiKey::Fetch)?.min(12)).await?;
    let (part, throttle) = connection.read::<FetchRequest<'_>, _>(&frame, |response| {
        check(response.error_code)?;
        let it = response.responses.first().and_then(|topic| topic.partitions.first());
        let throttle = Duration::from_millis(response.throttle_time_ms.max(0) as u64);
        let Some(it) = it else { return Ok((None, throttle)) };
        check(it.error_code).context("the source does not serve the partition")?;
        let aborted = it.aborted_transactions.iter().flatten().map(|it| (it.producer_id, it.first_offset));
        let part = Part {
            start: it.log_start_offset,
            end: if read_committed { it.last_stable_offset } else { it.high_watermark },
            aborted: aborted.collect(),
            records: it.records.iter().flat_map(|it| it.slices()).map(|bytes| frame.bytes.slice_ref(bytes)).collect(),
        };
        let is_withheld = !throttle.is_zero() && offset < part.end && part.records.iter().all(Bytes::is_empty);
        Ok((if is_withheld { None } else { Some(part) }, throttle))
    })?;
    Ok((part, throttle, frame))
}

async fn read_local(mirroring: &Mirroring, id: PartitionId, read_committed: bool, offset: i64) -> Result<Part> {
    let parts = vec![ReadFrom::new(id, offset, READ_BYTES)];
    let read = Read { read_committed, max_bytes: READ_BYTES, min_one_batch: true, parts };
    let Some(mut parts) = mirroring.core.read(mirroring.core.shard_of(id), read).await else {
        bail!("the broker is shutting down");
    };
    let part = parts.remove(0);
    ensure!(part.error == ErrorCode::None, "the local log cannot be read at offset {offset}: {}", part.error.name());
    let end = if read_committed { part.last_stable_offset } else { part.high_watermark };
    Ok(Part { start: part.log_start_offset, end, aborted: part.aborted_transactions, records: part.records })
}

fn hash(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*Sha256::digest(bytes).first_chunk().expect("a SHA-256 digest has 32 bytes"))
}

/// Adds the digests of `part` until there are [`MAX_DIGESTS`]. May take long, because it decompresses.
fn add_part(digests: &mut Digests, part: &Part, of_records: bool, max_plain_bytes: usize) -> Result<()> {
    let mut upcoming = BTreeSet::from_iter(part.aborted.iter().map(|(producer, first)| (*first, *producer)));
    let mut aborting = BTreeSet::new();
    let mut scratch = Scratch::new();
    let mut plain = Vec::new();
    for batch in part.records.iter().flat_map(|chunk| batches(chunk).map_while(Result::ok)) {
        let end_offset = batch.last_offset().saturating_add(1);
        if digests.batches.len() >= MAX_DIGESTS {
            break;
        }
        while upcoming.first().is_some_and(|(first, _)| *first < end_offset) {
            aborting.extend(upcoming.pop_first().map(|(_, producer)| producer));
        }
        let attributes = batch.attributes();
        if batch.record_count() == 0 || end_offset <= digests.next_offset {
            // Fillers and emptied batches differ between the sides.
        } else if !of_records {
            digests.batches.push((batch.base_offset(), end_offset, crc::of(&batch.bytes()[UNCOVERED_BYTES..])));
        } else if attributes.is_control() {
            if matches!(parse_marker(&batch), Ok(Some(marker)) if !marker.committed) {
                aborting.remove(&batch.producer_id());
            }
        } else if !(attributes.is_transactional() && aborting.contains(&batch.producer_id())) {
            let unreadable = || format!("cannot decode the batch at offset {}", batch.base_offset());
            let records = match batch.records(&mut scratch, &mut plain, max_plain_bytes) {
                Err(CompressionError::TooLarge(_)) if max_plain_bytes < MAX_PLAIN_BYTES => {
                    bail!(TooLarge(batch.base_offset(), max_plain_bytes));
                }
                records => records.with_context(unreadable)?,
            };
            for record in records {
                let record = record.with_context(unreadable)?;
                let offset = batch.base_offset().saturating_add(record.offset_delta.into());
                let Some(key) = record.key.filter(|_| offset >= digests.next_offset) else { continue };
                if digests.records.len() >= MAX_DIGESTS {
                    digests.next_offset = offset;
                    return Ok(());
                }
                digests.records.push((offset, hash(key), record.value.map(hash)));
            }
        }
        digests.next_offset = digests.next_offset.max(end_offset);
    }
    Ok(())
}
