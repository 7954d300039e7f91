//! Every bound of the engine, with its reason.

use std::time::Duration;

/// The least memory of a core: its class of ordinary requests then holds one of the greatest size that is ordinary,
/// which has a batch of the default largest size in it.
pub const LEAST_MEMORY_PER_CORE: u64 = 32 << 20;

/// What an idle partition takes in all, its part of the images included, in bytes: measured. A GiB for a core has room for
/// 67 000.
pub(crate) const PARTITION_BYTES: usize = 2_750;

/// What part of a broker's memory configs, ACLs, quotas and credentials may take: they are charged to no core, and have their
/// place in what `--memory` leaves to the process. A GiB has room for 130 000.
pub(crate) const SETTINGS_PART: u64 = 16;

/// Of the partitions that a broker has memory for so many are kept for internal topics: without these there are neither
/// groups nor transactions.
pub(crate) const INTERNAL_PARTITIONS: usize = 200;

/// Journal groups in flight on one core. Measured: 8 durable 4 KiB writes in flight reach 37 k commits/s at
/// a fifth of the CPU of one at a time; more only lengthens the wait of each.
pub(crate) const GROUPS_IN_FLIGHT: usize = 8;

/// Payload after which a group is full. Larger groups gain no throughput (the device is at its limit from
/// 256 KiB on) and hold their memory longer. A single larger batch still makes a group of its own.
pub(crate) const GROUP_BYTES: usize = 1 << 20;

/// Files that a journal is made of. Eight, so that an eighth at a time is recycled.
pub const JOURNAL_FILES: usize = 8;

/// A journal file's size is a multiple of this; the least is for tests that want to see files used again.
pub(crate) const JOURNAL_FILE_STEP: u64 = 64 << 10;

/// The smallest journal of a broker, for each shard: its files must hold a batch of the largest size that topics
/// allow by default (see [`largest_batch`]).
pub const SMALLEST_JOURNAL: u64 = JOURNAL_FILES as u64 * (4 << 20);

/// The largest batch that goes into a journal's ordinary files of `file_bytes`: half a file, so that a file switch never
/// wastes more than that. A larger one has a file made for it.
pub(crate) const fn largest_batch(file_bytes: u64) -> usize {
    (file_bytes / 2) as usize
}

/// Room for what a start appends to each mirror of the metadata log: it registers its broker. On a full disk the start's own
/// journals would take it first.
pub(crate) const METADATA_START_BYTES: u64 = 64 << 10;

/// Room for that, and for the two copies of a checkpoint that a start writes on a full disk: some ten thousand partitions.
pub const CHECKPOINT_RESERVE_BYTES: u64 = (4 << 20) + 4 * METADATA_START_BYTES;

/// How much of a journal file a start reads at a time: four groups of the usual largest size, so that few are read twice.
pub(crate) const JOURNAL_READ_BYTES: usize = 4 << 20;

/// How long the journal may be idle before a seal group says that its last group was durable.
pub(crate) const SEAL_AFTER: Duration = Duration::from_millis(50);

/// Bytes of a partition that wait for their segment before they are drained without being asked for.
pub(crate) const DRAIN_BYTES: usize = 512 << 10;

/// How often a log's few bytes are put into the journal once more before they get a segment of their own: an idle
/// partition is not to be copied for ever.
pub(crate) const COPIES_FORWARD: u32 = 2;

/// Small logs that get a segment within one checkpoint because they were copied so often: each costs files and flushes.
pub(crate) const SEGMENTS_OF_IDLE_LOGS: usize = 256;

/// Connections of a core. Each has a read under way, and the core's ring has places for so many and some more, for connections
/// are dealt out in turn and may end unevenly.
pub const CONNECTIONS_PER_CORE: usize = 20_000;

/// What an idle connection takes, in bytes: measured, with the read that waits for its next request.
pub const CONNECTION_BYTES: usize = 11 << 10;

/// The same under TLS: keys, the peer's certificates, and a read's ciphertext besides.
pub const TLS_CONNECTION_BYTES: usize = 32 << 10;

/// Buffers of the tail cache that are looked at after each durable group: enough to keep up with what comes in, few
/// enough not to be felt when most are pinned.
pub(crate) const TAIL_BUFFERS_AT_ONCE: usize = 64;

/// Of the memory that other classes leave idle the tails take this part, for they turn into speed whatever they get. The
/// rest is there for who asks before they have given it back, which takes them no longer than a durable group.
pub(crate) const IDLE_PART_OF_TAILS: usize = 2;

/// The share of a core's memory that its pool of buffers may keep.
pub(crate) const POOL_SHARE: u64 = 16;

/// How often a core gives back what its pool has not used.
pub(crate) const POOL_TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Segments that one drain of a log begins before it no longer heeds `segment.ms` and `segment.index.bytes`. Each takes files and
/// flushes, for which all producers of the core may wait, and both can ask for one with each batch. The next drain heeds them again.
pub(crate) const EARLY_ROLLS: usize = 16;

/// The longest write to a segment.
pub(crate) const SEGMENT_WRITE_BYTES: usize = 1 << 20;

/// Batches that go past the journal share an entry up to so many bytes: a start reads and takes over that much at once.
pub(crate) const EXTENT_BYTES: usize = 64 << 10;

/// Room that the journal must have for the extents of one write to a segment: two neighbours are more than
/// [`EXTENT_BYTES`], so that there are 33 at most, of 85 bytes each.
pub(crate) const EXTENTS_ROOM: usize = 4 << 10;

/// Bytes of a partition that wait for their segment past the journal; with more, appends wait.
pub(crate) const DIRECT_QUEUE_BYTES: usize = 4 << 20;

/// Partitions that one core drains at the same time.
pub(crate) const DRAINS_AT_ONCE: usize = 8;

/// Segments that one core flushes at the same time: a filesystem commits what comes together at once, so that a
/// checkpoint of a thousand partitions costs some tens of commits.
pub(crate) const FLUSHES_AT_ONCE: usize = 32;

/// A run of whole batches that one checksum of the offset index covers (a larger batch is a run alone).
pub(crate) const RUN_BYTES: usize = 64 << 10;

/// Most bytes that one partition's part of a read from disk takes at once.
pub(crate) const DISK_READ_BYTES: usize = 1 << 20;

/// A slice of at most so many bytes is copied into an answer, so that it does not keep a buffer of a MiB from going while
/// the answer waits for its reader. A copy costs less than another piece of a write.
pub(crate) const COPIED_SLICE_BYTES: usize = 4 << 10;

/// How much of a log is looked at for damage at one go: as long as that its files stay open.
pub(crate) const SCRUB_BYTES: u64 = 16 << 20;

/// How fast a core looks for damage at least, in bytes per second: a small broker is done soon.
pub(crate) const SCRUB_BYTES_PER_SECOND: u64 = 4 << 20;

/// What a batch may unpack to for compaction to go through it, in bytes, whatever memory there is. One that unpacks to more
/// than there is memory for stays as it is.
pub(crate) const LEAST_CLEANED_BATCH_BYTES: usize = 8 << 20;

/// And the most, with as much memory as you like.
pub(crate) const MOST_CLEANED_BATCH_BYTES: usize = 64 << 20;

/// By how much a segment file grows ahead of its writes (fallocate), off the acknowledgement's path. One that is smaller
/// doubles.
pub(crate) const SEGMENT_STEP: u64 = 1 << 20;

/// With less than this a disk of so many `bytes` is full for producers: what the journal has still finds room there, and what the
/// broker itself records.
pub(crate) fn full_below(bytes: u64) -> u64 {
    (256 << 20).min(bytes / 50)
}

/// What a segment file with one record takes.
pub(crate) const SMALLEST_SEGMENT: u64 = 16 << 10;

/// Loaded offset indexes of sealed segments that one core keeps.
pub(crate) const CACHED_INDEXES: usize = 256;

/// Descriptors of a process that are neither the log's nor connections: rings, event counters, standard streams,
/// directories that are being read; so many, and as many again for each core.
pub const OWN_DESCRIPTORS: usize = 16;

/// The log's part of the `descriptors` that a process may have: half. A connection too many is held back until another
/// has ended; a log that cannot open a file refuses what was sent.
pub const fn log_descriptors(descriptors: usize) -> usize {
    descriptors / 2
}

/// Connections to a node's port for other nodes that have not shown yet whose they are, where the process may have so many descriptors.
pub fn most_strangers(descriptors: usize) -> usize {
    (descriptors / 64).clamp(4, 64)
}

/// Of the log's descriptors those that are no core's share: the metadata log's, and while it starts those of the journal
/// that is being read.
pub const METADATA_DESCRIPTORS: usize = 16;

/// Of a core's share those of its journal: its files, one that is being made, those of two checkpoints and the reserve; and
/// those of the segments that compaction reads and writes.
pub const JOURNAL_DESCRIPTORS: usize = JOURNAL_FILES + 13;

/// What a core's share of the log's descriptors is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentDescriptors {
    /// Active segments that are open, of two descriptors each.
    pub active: usize,
    /// Sealed segments that are kept open for reading, of one each.
    pub cached: usize,
    /// Reads from a disk at the same time, of two each.
    pub reads: usize,
    /// Logs that are drained at the same time: each opens an index or a directory besides.
    pub drains: usize,
    /// Logs that are flushed at the same time: each opens a directory besides.
    pub flushes: usize,
}

/// Deals out a core's share of `descriptors`, if these are bounded: half of it to active segments, a quarter to readers
/// and a quarter to what is under way. With very few there is one of each all the same.
pub(crate) fn segment_descriptors(descriptors: Option<usize>, shards: usize) -> SegmentDescriptors {
    let share =
        descriptors.map_or(usize::MAX, |all| log_descriptors(all).saturating_sub(METADATA_DESCRIPTORS) / shards);
    let share = share.saturating_sub(JOURNAL_DESCRIPTORS);
    SegmentDescriptors {
        active: (share / 4).max(1),
        cached: (share / 8).clamp(1, CACHED_INDEXES),
        reads: (share / 16).max(1),
        drains: (share / 16).clamp(1, DRAINS_AT_ONCE),
        flushes: (share / 8).clamp(1, FLUSHES_AT_ONCE),
    }
}

/// A coordinator's batch, in bytes, unless a single record is larger; so much room is waited for before each of
/// its decisions. Most decisions are one record of some hundred bytes.
pub(crate) const COORDINATOR_BATCH_BYTES: usize = 64 << 10;

/// Growth of a coordinator's log, in bytes of records, before its state is written anew: fifty coordinators of one core
/// then load some 100 MB, which takes half a second.
pub(crate) const COORDINATOR_SNAPSHOT_BYTES: u64 = 1 << 20;

/// Bytes of records of a coordinator's state that are written anew at one go: less than [`COORDINATOR_BATCH_BYTES`],
/// so that they are one batch as a rule.
pub(crate) const COORDINATOR_PIECE_BYTES: usize = 48 << 10;

/// Offsets, members or transactional ids that are looked at for that at one go: about a millisecond.
pub(crate) const COORDINATOR_PIECE_LOOKS: usize = 4_096;

/// Bytes of a coordinator's log that its load holds in memory at a time.
pub(crate) const COORDINATOR_LOAD_BYTES: usize = 1 << 20;

/// Regular expressions that a core compares with its topics at the same time, so that a dear one holds up few others. Each may
/// take 16 MiB compiled.
pub(crate) const LOOK_UPS_AT_ONCE: usize = 3;

/// What the offsets of a request take at most that are asked for by name, in bytes: more than any client has use for, but
/// who names one again and again could ask for all the memory there is.
pub const NAMED_OFFSETS_BYTES: usize = 64 << 20;

/// What is kept of a transactional id besides twice of what its record takes, in bytes. Ids of clients that make a new one
/// at each start go after `transactional.id.expiration.ms`.
pub(crate) const TRANSACTIONAL_ID_BYTES: usize = 400;

/// What is kept of a member of a group besides twice of what it names, in bytes.
pub(crate) const KEPT_OF_MEMBER_BYTES: usize = 800;

/// What is kept for each topic of which a group has offsets, besides twice of what their records take, in bytes.
pub(crate) const GROUP_TOPIC_BYTES: usize = 1_000;

/// Batches of a producer that are kept to recognise duplicates. Kafka's number, which clients rely on: at
/// most five requests of an idempotent producer are in flight.
pub(crate) const BATCHES_PER_PRODUCER: usize = 5;

/// What is kept of a producer in one partition, in bytes: its state with the room of five batches, its places in the
/// partition's map and in the core's order, which may have grown to twice of what they hold.
pub(crate) const PRODUCER_BYTES: usize = 400;

/// What is kept of a producer in one partition besides, in bytes, while what it has appended is not in a segment.
pub(crate) const PRODUCER_COPY_BYTES: usize = 256;

/// Silent producers that are forgotten at one go: a millisecond.
pub(crate) const PRODUCERS_FORGOTTEN_AT_ONCE: usize = 4_096;

/// What a partition keeps of a producer that asked whether it may open a transaction, or whose batch was refused, in bytes.
pub(crate) const PRODUCER_NOTE_BYTES: usize = 200;

/// What a fetch session keeps for each partition, in bytes, without its topic's name: measured.
pub(crate) const FETCH_SESSION_PARTITION_BYTES: usize = 256;

/// What a share session keeps for each partition, in bytes: it stands in two maps.
pub(crate) const SHARE_SESSION_PARTITION_BYTES: usize = 160;

/// What a request that waits for news keeps for each partition, on both cores together, in bytes: measured.
pub const WAITER_BYTES: usize = 450;

/// How long a share partition's leader waits until it asks its share coordinator again that was not ready.
pub(crate) const SHARE_COORDINATOR_RETRY: Duration = Duration::from_millis(50);

/// How long it goes on with that before its members are told.
pub(crate) const SHARE_COORDINATOR_PATIENCE: Duration = Duration::from_secs(5);

/// Runs of records in one state that a share partition may be cut into, each some hundred bytes: what members
/// acknowledge in ever smaller pieces is refused beyond. With `group.share.partition.max.record.locks` at its greatest
/// there are ten thousand, unless batches hold far more records than that.
pub(crate) const SHARE_PIECES: usize = 20_000;

/// Runs of records in one state that the recorded state of a share partition may hold, 20 bytes each: its snapshot must
/// fit into one batch of the smallest journal (see [`SMALLEST_JOURNAL`]). Its leader has no more than
/// [`SHARE_PIECES`]; what is recorded may lag behind.
pub(crate) const SHARE_STATE_BATCHES: usize = 40_000;

/// What a share coordinator keeps of a share partition besides its group's name and its runs of records, in bytes.
pub(crate) const SHARE_STATE_BYTES: usize = 200;

/// More than one recorded state takes, in bytes: 24 for each run, and a name.
pub(crate) const LARGEST_SHARE_STATE_BYTES: usize = 24 * SHARE_STATE_BATCHES + (64 << 10);

/// Records that came back one by one and are given out again at once, if the member takes fewer.
pub(crate) const SHARE_SINGLES_AT_ONCE: i64 = 10_000;

/// States of share partitions that are asked for at the same time, for one request.
pub(crate) const SHARE_STATES_AT_ONCE: usize = 1_000;

/// After so long a share partition that could not be loaded is forgotten: whoever asks next has it loaded anew.
pub(crate) const SHARE_FAILED: Duration = Duration::from_secs(5);

/// A share partition that nobody has asked for this long, and of which nobody has records, is not kept in memory:
/// about a hundred bytes, and as much for each run of records that is in flight.
pub(crate) const SHARE_IDLE: Duration = Duration::from_secs(600);

/// How often such share partitions are looked for.
pub(crate) const SHARE_LOOK_AROUND: Duration = Duration::from_secs(5);

/// What a client's pattern may take while it is compiled and matched, in bytes: an alternation of names as long as the
/// protocol's longest string takes a quarter of it, also if case is ignored. It lives as long as one look at the names.
pub(crate) const PATTERN_BYTES: usize = 16 << 20;

/// What it may take to compare a client's pattern with all names: ten thousand take an ordinary one some milliseconds, and one
/// with counts of counts hours.
pub const PATTERN_TIME: Duration = Duration::from_secs(2);

/// Whether counting can have led to this offset or sequence, so that more may be added to it: at a billion a second it takes 146
/// years. A file that says another is damaged, whatever its checksum.
pub(crate) fn is_reachable(count: impl TryInto<u64>) -> bool {
    count.try_into().is_ok_and(|count| count < 1 << 62)
}
