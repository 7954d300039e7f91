//! The engine's size, count and time limits, each with its rationale.

use std::time::Duration;

/// Minimum memory per core, in bytes. Only part of a core's memory is available for client requests. At this minimum,
/// that part still fits a Produce request with one batch of the default maximum size.
pub const MIN_MEMORY_PER_CORE: u64 = 32 << 20;

/// Minimum memory of a node, in bytes. The program itself takes most of it.
pub const MIN_MEMORY_PER_NODE: u64 = 64 << 20;

/// The bytes of a node's memory that no single use can have: the program, its threads, and a minimum of caches and
/// ordinary requests.
pub(crate) const PROCESS_OVERHEAD_BYTES: usize = 48 << 20;

/// A use of memory up to this many bytes is never oversized; see [`crate::memory::Allowance`]. A request with one batch
/// of the default maximum size is below it.
pub const MIN_OVERSIZED_BYTES: usize = 2 << 20;

/// The longest wait of a follower for the memory of an oversized batch. It then closes the connection, because two
/// nodes that replicate such batches to each other can each hold the memory that the other one needs. The time is
/// below the default `replica.lag.time.max.ms`.
pub const MAX_REPLICATION_MEMORY_WAIT: Duration = Duration::from_secs(2);

/// How long a client or its batch may occupy the node's allowance while others wait for it. That is enough to transfer
/// the largest request at 5 MiB/s, and less than the clients' default `request.timeout.ms`.
pub const MAX_OVERSIZED_TURN: Duration = Duration::from_secs(20);

/// The measured memory use of one idle partition, in bytes, including its entries in the in-memory cluster metadata. A
/// broker's partition limit is the memory available for partitions divided by this value.
pub const PARTITION_BYTES: usize = 2_800;

/// The approximate size of a partition's record in the metadata log, in bytes.
pub const PARTITION_RECORD_BYTES: usize = 120;

/// The measured number of copies of a topic's name: in the metadata and its indexes, in the statistics, and in paths.
pub const TOPIC_NAME_COPIES: usize = 7;

/// The broker's memory divided by this number is the memory limit for settings: configs, ACLs, client quotas and
/// credentials.
///
/// This memory is accounted for the broker as a whole, not per core.
pub(crate) const SETTINGS_MEMORY_DIVISOR: u64 = 16;

/// The part of a broker's partition limit reserved for internal topics, which groups and transactions require.
pub const INTERNAL_PARTITIONS: usize = 200;

/// The bytes of partition records, for about 8,000 partitions, after which a change such as a failover continues in
/// another metadata log entry. Nodes decode and apply an entry without yielding, and no other change can overtake it.
pub const METADATA_ENTRY_BYTES: usize = 1 << 20;

/// Maximum number of ISR changes that a shard sends in one request. Their records fit into one metadata log entry.
pub const MAX_ISR_CHANGES_PER_REQUEST: usize = 4_096;

/// Maximum number of group commits in flight per core. A group commit is one durable write to the core's write-ahead
/// journal.
///
/// In measurements with 4 KiB writes, 8 in flight reached 37,000 commits/s and used a fifth of the CPU of serial
/// writes. A higher limit only adds latency.
pub const GROUPS_IN_FLIGHT: usize = 8;

/// Maximum bytes of batches combined into one write to the write-ahead journal. Larger writes hold memory longer and
/// gain no throughput, because the device saturates at 256 KiB. A larger batch is written by itself.
pub const COMMIT_GROUP_BYTES: usize = 1 << 20;

/// Payload bytes from which a commit group is written at once, even if another journal write is in flight.
pub const MIN_CONCURRENT_GROUP_BYTES: usize = 64 << 10;

/// The number of files in a journal. Journal space is recycled one file at a time.
pub const JOURNAL_FILES: usize = 8;

/// The granularity of journal file sizes, in bytes. It is small so that tests can fill files quickly and exercise their
/// reuse.
pub const JOURNAL_FILE_STEP: u64 = 64 << 10;

/// Minimum size of one core's write-ahead journal, in bytes. Each of its files must be able to hold a record batch of
/// the default maximum size (see `max_ordinary_batch_bytes`).
pub const MIN_JOURNAL_BYTES: u64 = JOURNAL_FILES as u64 * (4 << 20);

/// Journals grow under load only while their combined size stays below the free disk space divided by this number.
pub const JOURNAL_FREE_SPACE_DIVISOR: u64 = 8;

/// Returns the size of the largest record batch that may be stored in an ordinary journal file, whose size is
/// `file_bytes`. A larger batch gets a journal file of its own.
///
/// The limit is half a file, to bound wasted space: when a batch does not fit in the current file, the rest of that
/// file stays unused.
#[inline]
pub const fn max_ordinary_batch_bytes(file_bytes: u64) -> usize {
    (file_bytes / 2) as usize
}

/// Interval between checks that the files of the journals and of a single node's metadata log have not been deleted.
pub const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes of disk space preallocated for appends to the metadata log at startup, in each of the log's two redundant
/// files.
///
/// This lets the broker record its registration even on a nearly full disk. Without it, new write-ahead journal files
/// could take the last free space first.
pub const METADATA_START_BYTES: u64 = 64 << 10;

/// Bytes of disk space set aside so that the broker can start on a full disk. Startup needs space to write:
///
/// - a checkpoint of all partitions' state, in two copies (4 MiB is enough for roughly ten thousand partitions);
/// - a few records in the metadata log.
pub const CHECKPOINT_RESERVE_BYTES: u64 = (4 << 20) + 4 * METADATA_START_BYTES;

/// Bytes of a journal file that recovery reads at a time.
///
/// The journal is written in units of up to about 1 MiB, and a unit that is cut off by the end of a read must be read
/// again. Larger reads make that rare.
pub const JOURNAL_READ_BYTES: usize = 4 << 20;

/// How long the journal may be idle before it seals its last write. Sealing appends an empty write, which proves that
/// the write before it completed.
///
/// If a sealed write is later found damaged, recovery knows that the cause is corruption and not a crash during the
/// write.
pub const SEAL_AFTER: Duration = Duration::from_millis(50);

/// Bytes of batches that a partition accumulates in the write-ahead journal before they are drained, that is, written
/// to the partition's segment file.
pub const DRAIN_BYTES: usize = 512 << 10;

/// A log with fewer than this many undrained bytes has them copied forward to the current journal file, instead of being
/// drained because of their age. One journal write serves many logs, whereas a drain costs a write and a flush per log.
pub const COPY_FORWARD_BYTES: usize = 16 << 10;

/// The sum of the drain windows of a node's shards, in bytes. A restart reads about this much from the journals and
/// copies half of it.
pub const NODE_DRAIN_WINDOW_BYTES: u64 = 2 << 30;

/// Maximum number of a segment's index entries that a checkpoint stores in order to save a flush of the index file.
pub const MAX_PENDING_RANGES: usize = 16;

/// Like [`MAX_PENDING_RANGES`], while a log bypasses the journal. A flush of the index then delays acknowledgements.
pub const MAX_PENDING_RANGES_IN_BYPASS: usize = 256;

/// Maximum number of times that a low-traffic partition's batches are copied forward to a newer file of the write-ahead
/// journal. After that, they are written to the partition's segment.
///
/// An old journal file can be reused only once its batches are stored elsewhere. For a few batches, copying is cheaper
/// than a segment write. The limit keeps them from being copied forever.
pub const MAX_FORWARD_COPIES: u32 = 2;

/// Maximum number of nearly idle partitions that are drained per checkpoint. Draining writes a partition's batches from
/// the write-ahead journal to its segment, which requires opening and flushing files.
///
/// To avoid that cost, such a partition's few batches are normally copied to a newer journal file instead. They are
/// drained only after `MAX_FORWARD_COPIES` such copies.
pub const MAX_IDLE_DRAINS_PER_CHECKPOINT: usize = 256;

/// Maximum number of connections per core.
///
/// This also determines the size of the core's io_uring, because each connection has a read in flight. The ring has
/// spare capacity, since connections can end up unevenly spread over the cores.
pub const CONNECTIONS_PER_CORE: usize = 20_000;

/// Measured memory of an idle plaintext connection in bytes, including the pending read for its next request.
pub const CONNECTION_BYTES: usize = 11 << 10;

/// Memory of an idle TLS connection in bytes, including keys, peer certificates and a ciphertext read buffer.
pub const TLS_CONNECTION_BYTES: usize = 32 << 10;

/// How many cached buffers are examined for eviction after each journal write. The cache holds the tail of each log:
/// its most recent batches.
///
/// The value is high enough to keep up with appends, and low enough to be cheap when little can be evicted.
pub const TAIL_EVICTION_BATCH: usize = 64;

/// Limits how much of a core's unused memory may be borrowed to cache log tails, the most recent batches of each log.
/// The unused memory is divided by this number, so 2 means half.
///
/// The rest stays free for other components, because the cache may not return borrowed memory until the next journal
/// write.
pub const TAIL_IDLE_MEMORY_DIVISOR: usize = 2;

/// Limits a core's pool of reusable buffers: idle buffers may take at most `1 / POOL_SHARE` of the core's memory.
pub const POOL_SHARE: u64 = 16;

/// How often a core frees the pooled buffers that it has not used.
pub const POOL_TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of early segment rolls each time a partition's pending batches are written to segments. An early roll
/// is one caused by `segment.ms` or `segment.index.bytes`. At the limit, both settings are ignored for the remaining
/// batches.
///
/// Very low settings would otherwise roll a segment for every batch. Creating and flushing that many files could stall
/// all producers on the core.
pub const MAX_EARLY_ROLLS: usize = 16;

/// Maximum bytes in one segment write, unless a single batch is larger.
pub const SEGMENT_WRITE_BYTES: usize = 1 << 20;

/// Maximum bytes of consecutive batches that are combined into one extent.
///
/// An extent is a byte range of a segment file whose batches bypassed the write-ahead journal. The journal stores only
/// the extent's location. Recovery reads each extent back as a unit.
pub const EXTENT_BYTES: usize = 64 << 10;

/// Bytes of write-ahead journal space needed to record the extents of one direct write to a segment.
///
/// Large batches are written directly to their segment. The journal stores only their locations, called extents, at 85
/// bytes each. Extents average at least 32 KiB of batches, half of [`EXTENT_BYTES`]. A 2 MiB write thus has at most 65
/// extents, which take under 6 KiB.
pub const EXTENTS_JOURNAL_BYTES: usize = 6 << 10;

/// Maximum bytes of batches that one partition may queue for direct writes. A direct write puts large batches straight
/// into the segment file, bypassing the write-ahead journal. Its appends wait while the queue is full.
pub const DIRECT_QUEUE_BYTES: usize = 16 << 20;

/// One queue for direct writes may also hold at most the memory for undrained batches divided by this number, so that a
/// stalled log leaves memory to the other logs of its shard.
pub const DIRECT_QUEUE_MEMORY_DIVISOR: usize = 10;

/// A queue for direct writes is *stalled* if it has batches, and none has left it for this long.
pub const DIRECT_QUEUE_STALL_TIME: Duration = Duration::from_secs(2);

/// Maximum number of partitions that one core drains at once. Draining writes a partition's batches from the
/// write-ahead journal to its segment files.
pub(crate) const MAX_CONCURRENT_DRAINS: usize = 8;

/// Maximum number of segments that one core flushes concurrently. The file system combines concurrent flushes, so
/// flushing a thousand partitions takes only tens of file system commits.
pub(crate) const MAX_CONCURRENT_FLUSHES: usize = 32;

/// Maximum bytes of a segment that one checksum covers. Each entry of the segment's offset index stores a checksum for
/// a range of consecutive batches. A batch larger than this limit forms a range by itself.
pub const CHECKSUM_RANGE_BYTES: usize = 64 << 10;

/// Maximum bytes read from one partition's segment at a time, unless a single batch is larger.
pub const DISK_READ_BYTES: usize = 1 << 20;

/// Maximum size in bytes of a slice of record data that is copied into a response. Larger slices are passed by
/// reference.
///
/// A reference keeps the whole underlying 1 MiB buffer allocated until the response is sent. For a small slice, copying
/// is also cheaper than an extra element in the vectored socket write.
pub const COPIED_SLICE_BYTES: usize = 4 << 10;

/// Bytes of a log that are scrubbed at a time. Scrubbing reads stored records in the background to detect corruption.
/// The files stay open while this many bytes are checked.
pub const SCRUB_BYTES: u64 = 16 << 20;

/// Minimum scrub rate, in bytes per second per node. Scrubbing reads stored records in the background to detect
/// corruption. The minimum lets a broker with little data finish quickly.
pub const SCRUB_BYTES_PER_SECOND: u64 = 8 << 20;

/// The decompressed batch size, in bytes, that the log cleaner can compact however little memory the broker has.
///
/// The cleaner leaves batches above a size limit uncompacted. That limit grows with memory, and this is its lowest
/// value.
pub const MIN_CLEANED_BATCH_BYTES: usize = 8 << 20;

/// Upper limit on the decompressed batch size that compaction processes, in bytes, regardless of memory.
pub const MAX_CLEANED_BATCH_BYTES: usize = 64 << 20;

/// Bytes of disk space preallocated (`fallocate`) each time a segment file must grow. A file smaller than this doubles
/// in size instead. Preallocation does not delay produce acknowledgements.
pub const SEGMENT_STEP: u64 = 1 << 20;

/// The most bytes that a segment preallocates at a time.
pub const MAX_PREALLOCATION_STEP: u64 = 64 * SEGMENT_STEP;

/// Returns an upper limit on the bytes that an unsealed segment of `size` bytes has preallocated. Unlike the actual
/// preallocation, the limit has no jumps, and grows no faster than the segment.
#[inline]
pub fn max_preallocated_bytes(size: u64) -> u64 {
    size.clamp(MIN_SEGMENT_ALLOCATION, SEGMENT_STEP + size / 4).min(MAX_PREALLOCATION_STEP)
}

/// Returns the free space in bytes below which a disk counts as full for producers. `bytes` is the disk's total size.
///
/// The remaining space is kept for the broker's own records, and for moving accepted batches from the write-ahead
/// journal to segments.
#[inline]
pub fn disk_full_threshold(bytes: u64) -> u64 {
    (256 << 20).min(bytes / 50)
}

/// The bytes of a deleted file that are normally freed at a time. Larger steps delay durable writes for longer.
pub const DELETION_STEP_BYTES: u64 = 2 << 20;

/// The initial disk allocation of a segment file, in bytes.
pub const MIN_SEGMENT_ALLOCATION: u64 = 16 << 10;

/// Maximum number of rolled (no longer active) segments whose offset indexes one core caches.
pub(crate) const CACHED_INDEXES: usize = 256;

/// File descriptors reserved for the runtime: io_uring instances, eventfds, standard streams and directory listings.
/// The process reserves this many for itself, and the same number again for each core.
pub const RUNTIME_DESCRIPTORS: usize = 16;

/// Returns how many file descriptors are reserved for log files: half of `descriptors`, the process's limit.
///
/// The reservation keeps connections from using them all. Without a free descriptor, a new connection merely waits, but
/// a log must reject writes.
#[inline]
pub const fn log_descriptors(descriptors: usize) -> usize {
    descriptors / 2
}

/// Returns the maximum number of open connections on the inter-node port whose peers have not yet been identified as
/// nodes of this cluster. `descriptors` is the process's file descriptor limit.
#[inline]
pub fn max_unauthenticated_peers(descriptors: usize) -> usize {
    (descriptors / 64).clamp(4, 64)
}

/// File descriptors reserved for the cluster metadata log, and for reading the journal during startup. They are
/// deducted before the descriptors for partition logs are divided among the cores.
pub const METADATA_DESCRIPTORS: usize = 16;

/// File descriptors that each core reserves for its write-ahead journal and a few other files:
///
/// - the journal files, plus one being created;
/// - the old and new checkpoint files;
/// - the placeholder file that holds disk space for the next startup;
/// - the segments that compaction reads and writes.
pub const JOURNAL_DESCRIPTORS: usize = JOURNAL_FILES + 13;

/// Limits on a core's segment I/O, derived from its share of file descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentDescriptors {
    /// Maximum number of active segments that a core keeps open for appending. Each uses two file descriptors.
    pub active: usize,
    /// Maximum rolled (no longer active) segments kept open for reading, at one descriptor each.
    pub cached: usize,
    /// Maximum number of concurrent segment reads on a core. Each uses two file descriptors.
    pub reads: usize,
    /// Maximum number of concurrent drains. A drain writes one partition's batches from the write-ahead journal to its
    /// segments. Each needs one extra file descriptor, for an index file or a directory.
    pub drains: usize,
    /// Maximum number of concurrent segment flushes. Each needs one extra file descriptor, to sync the partition
    /// directory.
    pub flushes: usize,
}

/// Divides a core's share of the process's file `descriptors` (`None` means unlimited): half for active segments, a
/// quarter for reads, and a quarter for segment writes and flushes. Every limit is at least one.
pub fn segment_descriptors(descriptors: Option<usize>, shards: usize) -> SegmentDescriptors {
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
/// Kept small, because a coordinator waits for this much free space in the write-ahead journal before each operation.
/// Most operations write only a few hundred bytes.
pub const COORDINATOR_BATCH_BYTES: usize = 64 << 10;

/// Bytes of records that a coordinator appends to its log before it writes a new snapshot of its state. Snapshots allow
/// older records to be deleted, so this limits the time needed to load the coordinator from its log.
pub const COORDINATOR_SNAPSHOT_BYTES: u64 = 1 << 20;

/// Bytes of records that a coordinator writes per step while it incrementally writes a snapshot of its state. The value
/// is below the batch size limit, [`COORDINATOR_BATCH_BYTES`], so that a step normally fits in one record batch.
pub const SNAPSHOT_STEP_BYTES: usize = 48 << 10;

/// How many offsets, members or transactional ids a coordinator visits at a time while writing a snapshot of its state:
/// about a millisecond of work.
pub const SNAPSHOT_STEP_ITEMS: usize = 4_096;

/// Bytes of a coordinator's log held in memory at a time while its state is loaded.
pub const COORDINATOR_LOAD_BYTES: usize = 1 << 20;

/// Maximum number of regular expressions that a core matches against topic names at once.
///
/// Allowing several keeps one expensive expression from delaying all others. The limit is low because each may take
/// [`PATTERN_BYTES`] when compiled.
pub const MAX_CONCURRENT_REGEX_LOOKUPS: usize = 3;

/// Maximum length in bytes of an id or name that a client chooses and a coordinator stores: a group id, member id,
/// instance id, rack id, transactional id, protocol type or protocol name. Flink, Kafka Streams and Connect generate
/// ids of a few hundred bytes.
pub const MAX_ID_BYTES: usize = 2_048;

/// Maximum bytes of records that a coordinator writes for a request that it may refuse, unless two records of the
/// maximum size are larger. Kafka allows one batch, which has 1 MiB by default.
pub const MAX_STEP_BYTES: usize = 4 << 20;

/// Bytes of records after which a coordinator pauses work that it must not refuse, such as a deletion. The work
/// continues in a further step.
pub const INCREMENTAL_STEP_BYTES: usize = 1 << 20;

/// Maximum number of members of a group, whatever its configured maximum size. Many operations visit every member.
pub const MAX_GROUP_MEMBERS: usize = 1 << 16;

/// Maximum number of protocols in a JoinGroup request. Clients offer up to five, and each join compares all members'.
pub const MAX_MEMBER_PROTOCOLS: usize = 32;

/// Maximum number of distinct topics to which a group subscribes. More names do not fit into a member's record.
pub const MAX_GROUP_TOPICS: usize = 1 << 17;

/// Maximum number of pairs of a member and a subscribed topic in a group whose assignment the broker computes. The
/// assignors visit each pair.
pub const MAX_GROUP_SUBSCRIPTIONS: usize = 1 << 22;

/// Batches remembered per producer to detect duplicates. Matches Kafka, whose idempotent producers keep at most five
/// requests in flight.
pub const BATCHES_PER_PRODUCER: usize = 5;

/// Estimated bytes of memory for one producer's state in one partition. It covers:
///
/// - the state itself, including the metadata of the last five batches;
/// - the producer's entries in the partition's map and the core's LRU list, allowing for both collections being half
///   empty.
pub const PRODUCER_BYTES: usize = 400;

/// Estimated bytes of memory for an extra, older copy of a producer's state in one partition.
///
/// Batches go to the write-ahead journal first and reach the segment files later. A checkpoint must save the producer
/// state that matches the segment files. That older state is therefore kept until the segments catch up.
pub const PRODUCER_COPY_BYTES: usize = 256;

/// How many idle producers are expired at a time: about a millisecond of work.
pub const PRODUCER_EXPIRY_BATCH: usize = 4_096;

/// Estimated bytes of memory for one entry that a partition uses to decide whether to admit a producer's next batch. An
/// entry is one of these:
///
/// - a verification guard, which allows the producer to open a transaction (KIP-890);
/// - the sequence number of a rejected batch, which the producer must resend before any later batch.
pub const PRODUCER_ADMISSION_BYTES: usize = 200;

/// Idle time after which a fetch session may be evicted by any new session, as in Kafka.
pub const FETCH_SESSION_EVICTION: Duration = Duration::from_secs(120);

/// Memory per partition of a fetch session in bytes, including its watcher and excluding the topic name.
pub const FETCH_SESSION_PARTITION_BYTES: usize = 320;

/// Memory per partition of a share session in bytes, covering its entries in two maps.
pub const SHARE_SESSION_PARTITION_BYTES: usize = 384;

/// Bytes of memory that a long-polling request uses for each partition on which it waits for new records. The value was
/// measured. It includes the memory on both the core that serves the connection and the core that owns the partition.
pub const WAITER_BYTES: usize = 512;

/// Delay before a share partition's leader retries a request to a share coordinator that was not ready.
pub const SHARE_COORDINATOR_RETRY: Duration = Duration::from_millis(50);

/// How long a share partition's leader retries its share coordinator before returning an error to the group's members.
pub const SHARE_COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of offset ranges that a share partition tracks. A range is a run of offsets with the same delivery
/// state, and takes roughly a hundred bytes. A share consumer's acknowledgement is rejected if it would create too many
/// ranges.
///
/// The limit is rarely reached, because `share.partition.max.record.locks` allows at most 10,000 records in
/// flight. Only a very large batch can take a partition far beyond that.
pub const MAX_SHARE_RANGES: usize = 20_000;

/// Maximum number of state batches that the share coordinator persists for one share partition. A state batch is an
/// offset range with one delivery state, and takes 20 bytes.
///
/// The value must meet two constraints:
///
/// - The whole state must fit in one record batch, even with the smallest write-ahead journal, [`MIN_JOURNAL_BYTES`].
/// - It must exceed [`MAX_SHARE_RANGES`], the number of ranges that the partition leader may track. The persisted state
///   lags behind the leader's, so it can still hold ranges that the leader has dropped.
pub const SHARE_STATE_BATCHES: usize = 40_000;

/// Upper bound on the size of one share partition's persisted state, in bytes. It allows 24 bytes for each state batch
/// (an offset range with its delivery state), and 128 KiB for the group id and the allocator's rounding.
pub const MAX_SHARE_STATE_BYTES: usize = 24 * SHARE_STATE_BATCHES + (128 << 10);

/// Maximum number of consecutive records redelivered to a share consumer at a time, unless the consumer asked for more.
///
/// Applies only where delivery state is tracked per record, because a consumer released individual records instead of a
/// whole batch.
pub const SHARE_REDELIVERY_BATCH: i64 = 10_000;

/// Maximum number of share partitions whose state the broker queries concurrently while it serves one request.
pub const MAX_CONCURRENT_SHARE_STATES: usize = 1_000;

/// How long a share partition's load failure is remembered. After that, the next request loads it again.
pub const SHARE_LOAD_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Idle time after which a share partition is evicted from memory, provided that no consumer holds acquired records
/// from it. Eviction frees about 100 bytes, plus 100 for each in-flight offset range.
pub const SHARE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// How often idle and failed share partitions are checked for eviction.
pub const SHARE_EVICTION_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum size in bytes of the automaton of a regular expression supplied by a client. The longest `name1|name2|...`
/// pattern that fits in a request stays below it, even if case-insensitive.
pub const PATTERN_BYTES: usize = 4 << 20;

/// Maximum number of automaton states that matching one name may visit, which takes about 0.1 seconds.
pub const MAX_PATTERN_VISITS: usize = 12_000_000;

/// Time limit for matching a client's regular expression against all names. For 10,000 names an ordinary pattern takes
/// milliseconds, but nested counted repetitions can take hours.
pub const PATTERN_TIME: Duration = Duration::from_secs(2);

/// The highest log end offset that a restore or a producer can bring about. It is half of what the readers of journals,
/// checkpoints and indexes accept (`is_plausible_count`). The other half is for transaction markers, which are never
/// refused.
pub const MAX_LOG_END_OFFSET: i64 = 1 << 61;

/// The highest offset that a follower accepts from its leader: [`MAX_LOG_END_OFFSET`] and 2^60 markers.
pub const MAX_REPLICATED_OFFSET: i64 = MAX_LOG_END_OFFSET + (1 << 60);

/// Returns true if an offset or sequence number is in `0..2^62`, so that adding to it cannot overflow. Counting that
/// far takes 146 years at a billion per second, so a file with any other value is corrupt even if its checksum matches.
pub fn is_plausible_count(count: impl TryInto<u64>) -> bool {
    count.try_into().is_ok_and(|count| count < 1 << 62)
}

/// Returns the value of `--journal-iops` for a disk with a limit of `iops`: half of it, with two significant digits.
/// The other half remains for segments and for the filesystem.
pub fn advised_journal_iops(iops: u64) -> u64 {
    let half = (iops / 2).max(1);
    let unit = 10u64.pow(half.ilog10().saturating_sub(1));
    (half + unit / 2) / unit * unit
}

/// An imperative clause with the remedies for a disk whose bandwidth is used up by writing records twice.
pub const WRITING_TWICE_REMEDY: &str =
    "give the disk more bandwidth; if it is at its maximum, put --journal-dir on a second, equally durable volume";
