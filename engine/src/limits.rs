//! The engine's size, count and time limits, each with its rationale.

use std::time::Duration;

/// Minimum memory per core, in bytes. Only part of a core's memory is available for client requests. At this minimum,
/// that part still fits a Produce request with one batch of the default maximum size.
pub const MIN_MEMORY_PER_CORE: u64 = 32 << 20;

/// The measured memory use of one idle partition, in bytes, including its entries in the in-memory cluster metadata. A
/// core with 1 GiB of memory is allowed 67,000 partitions.
pub(crate) const PARTITION_BYTES: usize = 2_750;

/// Limits the memory for configs, ACLs, quotas and credentials to 1/16 of the broker's memory. A broker with 1 GiB can
/// hold 130,000 such entries.
///
/// This memory comes from the broker-wide part of `--memory`, not from the per-core budgets.
pub(crate) const SETTINGS_MEMORY_DIVISOR: u64 = 16;

/// The part of a broker's partition limit reserved for internal topics, which groups and transactions require.
pub(crate) const INTERNAL_PARTITIONS: usize = 200;

/// Maximum number of concurrent writes to one core's write-ahead journal.
///
/// In measurements, 8 concurrent durable writes of 4 KiB reached 37,000 commits/s, using a fifth of the CPU of serial
/// writes. More only add latency.
pub(crate) const GROUPS_IN_FLIGHT: usize = 8;

/// Maximum bytes of batches combined into one write to the write-ahead journal. Larger writes hold memory longer and
/// gain no throughput, because the device saturates at 256 KiB. A larger batch is written by itself.
pub(crate) const COMMIT_GROUP_BYTES: usize = 1 << 20;

/// The number of files in a journal. Journal space is recycled one file at a time.
pub const JOURNAL_FILES: usize = 8;

/// The granularity of journal file sizes, in bytes. It is small so that tests can fill files quickly and exercise their
/// reuse.
pub(crate) const JOURNAL_FILE_STEP: u64 = 64 << 10;

/// Minimum size of one core's write-ahead journal, in bytes. Each of its files must be able to hold a record batch of
/// the default maximum size (see `max_ordinary_batch_bytes`).
pub const MIN_JOURNAL_BYTES: u64 = JOURNAL_FILES as u64 * (4 << 20);

/// Returns the size of the largest batch stored in regular journal files of `file_bytes`; a larger batch gets a
/// dedicated file. The limit is half a file, because a batch that does not fit in the current file leaves the rest of
/// that file unused.
pub(crate) const fn max_ordinary_batch_bytes(file_bytes: u64) -> usize {
    (file_bytes / 2) as usize
}

/// Bytes preallocated in each of the metadata log's two files, so that the broker can record its registration at
/// startup. On a nearly full disk, the journal files created earlier in startup would otherwise take that space.
pub(crate) const METADATA_START_BYTES: u64 = 64 << 10;

/// Disk space set aside so that the broker can start on a full disk. It covers the metadata log appends at startup, and
/// both copies of a checkpoint of roughly ten thousand partitions.
pub const CHECKPOINT_RESERVE_BYTES: u64 = (4 << 20) + 4 * METADATA_START_BYTES;

/// Bytes of a journal file that recovery reads at a time. This is four times a full journal write, so that few writes
/// straddle two reads and must be read again.
pub(crate) const JOURNAL_READ_BYTES: usize = 4 << 20;

/// Idle time after which the journal makes an empty write, to record that the previous write completed. Recovery can
/// then tell later corruption of that write from an interruption by a crash.
pub(crate) const SEAL_AFTER: Duration = Duration::from_millis(50);

/// A partition's batches are written to its segment file once this many bytes of them are stored only in the
/// write-ahead journal.
pub(crate) const DRAIN_BYTES: usize = 512 << 10;

/// Maximum number of times that a low-traffic partition's batches are copied from one journal file to the next.
///
/// Copying a few batches frees the old journal file without a segment write. At this limit they are written to a
/// segment instead, so that they are not copied forever.
pub(crate) const MAX_FORWARD_COPIES: u32 = 2;

/// Maximum number of low-traffic partitions that one checkpoint forces to write their batches to segments. Each needs
/// files opened and flushed.
///
/// Normally their few batches are just copied to a newer journal file, to free the old one. The segment write is forced
/// after `MAX_FORWARD_COPIES` such copies.
pub(crate) const MAX_IDLE_DRAINS_PER_CHECKPOINT: usize = 256;

/// Connection limit per core. Each connection has a read in flight. The core's io_uring is sized for somewhat more,
/// because connections are assigned round-robin and may close unevenly.
pub const CONNECTIONS_PER_CORE: usize = 20_000;

/// Measured memory of an idle plaintext connection in bytes, including the pending read for its next request.
pub const CONNECTION_BYTES: usize = 11 << 10;

/// Memory of an idle TLS connection in bytes, including keys, peer certificates and a ciphertext read buffer.
pub const TLS_CONNECTION_BYTES: usize = 32 << 10;

/// How many buffers in the cache of recent batches are examined for eviction after each journal write: enough to keep
/// up with appends, yet cheap when most buffers cannot be evicted.
pub(crate) const TAIL_EVICTION_BATCH: usize = 64;

/// Sets how much of a core's unused memory the cache of recent batches may borrow: 2 means half.
///
/// The rest stays free, so that other components can allocate before the cache has shrunk. Shrinking takes at most one
/// journal write.
pub(crate) const TAIL_IDLE_MEMORY_DIVISOR: usize = 2;

/// Limits a core's pool of reusable buffers: idle buffers may take at most `1 / POOL_SHARE` of the core's memory.
pub(crate) const POOL_SHARE: u64 = 16;

/// How often a core frees the pooled buffers that it has not used.
pub(crate) const POOL_TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of segment rolls that `segment.ms` and `segment.index.bytes` may cause in one round of writing a
/// partition's batches to segments. Both settings are ignored for the rest of that round.
///
/// They can demand a roll per batch. Creating and flushing that many files could stall all producers on the core.
pub(crate) const MAX_EARLY_ROLLS: usize = 16;

/// Maximum bytes in one segment write, unless a single batch is larger.
pub(crate) const SEGMENT_WRITE_BYTES: usize = 1 << 20;

/// When batches are written directly to a segment, the journal stores only their location (an extent). Consecutive
/// batches share one such entry up to this many bytes, which recovery reads and replays together.
pub(crate) const EXTENT_BYTES: usize = 64 << 10;

/// Bytes of journal space needed for one segment write that bypasses the journal.
///
/// Large batches are written directly to their segment, and journal entries of 85 bytes record only their locations.
/// Any two adjacent entries describe more than [`EXTENT_BYTES`] of batches, so a 1 MiB write needs at most 33 entries.
pub(crate) const EXTENTS_JOURNAL_BYTES: usize = 4 << 10;

/// Size limit in bytes of a partition's queue of large batches waiting to be written directly to the segment. Appends
/// wait while the queue is full.
pub(crate) const DIRECT_QUEUE_BYTES: usize = 4 << 20;

/// Maximum number of partitions for which one core concurrently writes journaled batches to segment files.
pub(crate) const MAX_CONCURRENT_DRAINS: usize = 8;

/// Maximum number of segments that one core flushes concurrently. The file system combines concurrent flushes, so
/// flushing a thousand partitions takes only tens of file system commits.
pub(crate) const MAX_CONCURRENT_FLUSHES: usize = 32;

/// Maximum bytes of consecutive batches covered by one checksum in a segment's offset index. A larger batch gets a
/// checksum of its own.
pub(crate) const CHECKSUM_RANGE_BYTES: usize = 64 << 10;

/// Maximum bytes read from one partition's segment at a time, unless a single batch is larger.
pub(crate) const DISK_READ_BYTES: usize = 1 << 20;

/// Slices up to this size are copied into a response, so that they do not keep a 1 MiB buffer alive until it is sent.
/// The copy is also cheaper than another element in a vectored write.
pub(crate) const COPIED_SLICE_BYTES: usize = 4 << 10;

/// Bytes of a log that the background corruption check verifies at a time, keeping the files open meanwhile.
pub(crate) const SCRUB_BYTES: u64 = 16 << 20;

/// Minimum rate of the background corruption check, in bytes per second per core, so that a broker with little data
/// finishes quickly.
pub(crate) const SCRUB_BYTES_PER_SECOND: u64 = 4 << 20;

/// Compaction can always process batches up to this decompressed size in bytes. More memory raises the limit; batches
/// above it are left uncompacted.
pub(crate) const MIN_CLEANED_BATCH_BYTES: usize = 8 << 20;

/// Upper limit on the decompressed batch size that compaction processes, in bytes, regardless of memory.
pub(crate) const MAX_CLEANED_BATCH_BYTES: usize = 64 << 20;

/// Bytes of disk space preallocated (`fallocate`) each time a segment file must grow. A file smaller than this doubles
/// in size instead. Preallocation does not delay produce acknowledgements.
pub(crate) const SEGMENT_STEP: u64 = 1 << 20;

/// Returns the free space below which a disk of `bytes` counts as full for producers. The margin lets the broker still
/// write already journaled batches to segments, and write its own records.
pub(crate) fn disk_full_threshold(bytes: u64) -> u64 {
    (256 << 20).min(bytes / 50)
}

/// The initial disk allocation of a segment file, in bytes.
pub(crate) const MIN_SEGMENT_ALLOCATION: u64 = 16 << 10;

/// Maximum number of rolled (no longer active) segments whose offset indexes one core caches.
pub(crate) const CACHED_INDEXES: usize = 256;

/// File descriptors reserved for uses other than logs and connections: io_uring instances, eventfds, standard streams
/// and directory listings. Counted once for the process and once per core.
pub const RUNTIME_DESCRIPTORS: usize = 16;

/// Returns the share of the process's `descriptors` reserved for logs: half. An excess connection only waits for
/// another to close, whereas a log that cannot open a file must reject writes.
pub const fn log_descriptors(descriptors: usize) -> usize {
    descriptors / 2
}

/// Returns how many connections the inter-node port keeps from peers not yet identified as cluster members.
/// `descriptors` is the process's file descriptor limit.
pub fn max_unauthenticated_peers(descriptors: usize) -> usize {
    (descriptors / 64).clamp(4, 64)
}

/// File descriptors reserved for the cluster metadata log, and for reading the journal during startup. They are
/// deducted before the descriptors for partition logs are divided among the cores.
pub const METADATA_DESCRIPTORS: usize = 16;

/// File descriptors that each core reserves for these files:
///
/// - its journal files, plus one being created;
/// - the old and new checkpoint files;
/// - the file that reserves disk space for the next startup;
/// - the segments that compaction reads and writes.
pub const JOURNAL_DESCRIPTORS: usize = JOURNAL_FILES + 13;

/// Limits on a core's segment I/O, derived from its share of file descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentDescriptors {
    /// Maximum open active segments, at two descriptors each.
    pub active: usize,
    /// Maximum rolled (no longer active) segments kept open for reading, at one descriptor each.
    pub cached: usize,
    /// Maximum concurrent disk reads, at two descriptors each.
    pub reads: usize,
    /// Maximum number of partitions that copy batches from the journal to segments at once. Each needs one extra file
    /// descriptor, for an index file or a directory.
    pub drains: usize,
    /// Maximum number of concurrent segment flushes. Each needs one extra file descriptor, to sync the partition
    /// directory.
    pub flushes: usize,
}

/// Divides a core's share of the process's file `descriptors` (`None` means unlimited): half for active segments, a
/// quarter for reads, and a quarter for segment writes and flushes. Every limit is at least one.
pub(crate) fn segment_descriptors(descriptors: Option<usize>, shards: usize) -> SegmentDescriptors {
    let share =
        descriptors.map_or(usize::MAX, |all| log_descriptors(all).saturating_sub(METADATA_DESCRIPTORS) / shards);
    let share = share.saturating_sub(JOURNAL_DESCRIPTORS);
    SegmentDescriptors {
        active: (share / 4).max(1),
        cached: (share / 8).clamp(1, CACHED_INDEXES),
        reads: (share / 16).max(1),
        drains: (share / 16).clamp(1, MAX_CONCURRENT_DRAINS),
        flushes: (share / 8).clamp(1, MAX_CONCURRENT_FLUSHES),
    }
}

/// Maximum size in bytes of a record batch that a coordinator appends to its internal topic, unless a single record is
/// larger.
///
/// Before each operation, a coordinator waits until the write-ahead journal can accept this many bytes. Most operations
/// write only one record of a few hundred bytes.
pub(crate) const COORDINATOR_BATCH_BYTES: usize = 64 << 10;

/// Bytes of records appended to a coordinator's log before it writes a new snapshot of its state. This limits load
/// time: fifty coordinators on one core read about 100 MB, which takes half a second.
pub(crate) const COORDINATOR_SNAPSHOT_BYTES: u64 = 1 << 20;

/// A coordinator writes a snapshot of its state incrementally, this many bytes of records at a time. Less than
/// [`COORDINATOR_BATCH_BYTES`], so that each increment is normally one batch.
pub(crate) const SNAPSHOT_STEP_BYTES: usize = 48 << 10;

/// How many offsets, members or transactional ids a coordinator visits at a time while writing a snapshot of its state:
/// about a millisecond of work.
pub(crate) const SNAPSHOT_STEP_ITEMS: usize = 4_096;

/// Bytes of a coordinator's log held in memory at a time while its state is loaded.
pub(crate) const COORDINATOR_LOAD_BYTES: usize = 1 << 20;

/// Regular expressions that a core matches against topic names concurrently, so that an expensive one delays few
/// others. Each may take 16 MiB when compiled.
pub(crate) const MAX_CONCURRENT_REGEX_LOOKUPS: usize = 3;

/// Maximum total size in bytes of the committed offsets returned for the partitions that one request lists explicitly.
/// No real client needs this much, but a request that repeats one partition could otherwise exhaust memory.
pub const NAMED_OFFSETS_BYTES: usize = 64 << 20;

/// Memory charged per transactional id in bytes, in addition to twice its record's size. Ids of clients that generate a
/// new one at every start expire after `transactional.id.expiration.ms`.
pub(crate) const TRANSACTIONAL_ID_BYTES: usize = 400;

/// Memory charged per group member in bytes, in addition to twice the size of its ids, protocols and assignment.
pub(crate) const MEMBER_OVERHEAD_BYTES: usize = 800;

/// Memory charged for each topic in which a group has committed offsets, in bytes, in addition to twice the size of the
/// offset records.
pub(crate) const GROUP_TOPIC_BYTES: usize = 1_000;

/// Batches remembered per producer to detect duplicates. Matches Kafka, whose idempotent producers keep at most five
/// requests in flight.
pub(crate) const BATCHES_PER_PRODUCER: usize = 5;

/// Memory charged per producer and partition, in bytes: the state with five batches, plus entries in the partition's
/// map and the core's LRU list, which may be only half full.
pub(crate) const PRODUCER_BYTES: usize = 400;

/// Bytes of memory charged for a second copy of a producer's state in one partition.
///
/// Checkpoints store the state as of the last batch written to a segment. That copy is kept while the producer has
/// newer batches that are only in the journal.
pub(crate) const PRODUCER_COPY_BYTES: usize = 256;

/// How many idle producers are expired at a time: about a millisecond of work.
pub(crate) const PRODUCER_EXPIRY_BATCH: usize = 4_096;

/// Bytes of memory charged for a partition's entry about a producer whose batch it has not accepted yet. The entry
/// records either a request to open a transaction or a rejected batch.
pub(crate) const PRODUCER_ADMISSION_BYTES: usize = 200;

/// Measured memory per partition of a fetch session in bytes, excluding the topic name.
pub(crate) const FETCH_SESSION_PARTITION_BYTES: usize = 256;

/// Memory per partition of a share session in bytes, covering its entries in two maps.
pub(crate) const SHARE_SESSION_PARTITION_BYTES: usize = 160;

/// Measured memory per partition of a request that waits for new records, in bytes, summed over the connection's and
/// the partition's core.
pub const WAITER_BYTES: usize = 450;

/// Delay before a share partition's leader retries a request to a share coordinator that was not ready.
pub(crate) const SHARE_COORDINATOR_RETRY: Duration = Duration::from_millis(50);

/// How long a share partition's leader retries its share coordinator before returning an error to the group's members.
pub(crate) const SHARE_COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of offset ranges that a share partition tracks. A range is a run of offsets with the same delivery
/// state, and takes roughly a hundred bytes. A share consumer's acknowledgement is rejected if it would exceed the
/// limit.
///
/// Even the highest `group.share.partition.max.record.locks` needs only 10,000 ranges, unless single batches hold far
/// more records than that.
pub(crate) const MAX_SHARE_RANGES: usize = 20_000;

/// Maximum number of state batches persisted for a share partition. A state batch is an offset range with one delivery
/// state, and takes 20 bytes.
///
/// All of them must fit in one record batch, even with a journal of only [`MIN_JOURNAL_BYTES`].
///
/// The limit exceeds the partition leader's in-memory limit, [`MAX_SHARE_RANGES`]. The persisted state can lag behind,
/// and so hold ranges that the leader has dropped.
pub(crate) const SHARE_STATE_BATCHES: usize = 40_000;

/// Memory that a share coordinator charges per share partition in bytes, excluding the group id and the state batches.
pub(crate) const SHARE_STATE_BYTES: usize = 200;

/// Upper limit on the size of one share partition's persisted state in bytes: 24 per state batch, plus the group id.
pub(crate) const MAX_SHARE_STATE_BYTES: usize = 24 * SHARE_STATE_BATCHES + (64 << 10);

/// Maximum number of records redelivered to a share consumer from one offset range at a time, unless it asked for more.
/// Applies to records that were released one by one instead of as a whole batch.
pub(crate) const SHARE_REDELIVERY_BATCH: i64 = 10_000;

/// Maximum number of share partitions whose state the broker queries concurrently while it serves one request.
pub(crate) const MAX_CONCURRENT_SHARE_STATES: usize = 1_000;

/// How long a share partition's load failure is remembered. After that, the next request loads it again.
pub(crate) const SHARE_LOAD_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Idle time after which a share partition without acquired records is evicted from memory. It takes about a hundred
/// bytes, plus as much for each in-flight offset range.
pub(crate) const SHARE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// How often idle and failed share partitions are checked for eviction.
pub(crate) const SHARE_EVICTION_INTERVAL: Duration = Duration::from_secs(5);

/// Memory limit in bytes for compiling a client's regular expression and matching it against all names once. The limit
/// is generous: a pattern such as `name1|name2|...` that fills the protocol's maximum string length needs only about 4
/// MiB, even if case-insensitive.
pub(crate) const PATTERN_BYTES: usize = 16 << 20;

/// Time limit for matching a client's regular expression against all names. For 10,000 names an ordinary pattern takes
/// milliseconds, but nested counted repetitions can take hours.
pub const PATTERN_TIME: Duration = Duration::from_secs(2);

/// Returns true if an offset or sequence number is in `0..2^62`, so that adding to it cannot overflow. Counting that
/// far takes 146 years at a billion per second, so a file with any other value is corrupt even if its checksum matches.
pub(crate) fn is_plausible_count(count: impl TryInto<u64>) -> bool {
    count.try_into().is_ok_and(|count| count < 1 << 62)
}
