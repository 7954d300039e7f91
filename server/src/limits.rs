//! What bounds a connection and a core's memory, each with its reason.
//!
//! The invariant: whatever clients do, a core holds no more than its budgets and these bounds allow.

use std::time::Duration;

/// Requests that a connection may have started and not answered. Java's clients keep 5, librdkafka far more
/// if told to; beyond some dozens nothing gets faster.
pub const REQUESTS_IN_FLIGHT: usize = 64;

/// Bytes of requests that a connection may have started and not answered, unless a single one is larger.
pub const REQUEST_BYTES_IN_FLIGHT: usize = 16 << 20;

/// Fetches that a connection may have in flight: each may answer with `fetch.max.bytes`.
pub const FETCHES_IN_FLIGHT: usize = 4;

/// The smallest and the largest piece that is read at a time; it doubles while reads fill it. The smallest is
/// what an idle connection costs.
pub const READ_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=256 << 10;

/// The most that a read between two requests waits with, unless the one before was filled: what a connection costs that
/// was busy and is idle now.
pub const READ_BYTES_WHEN_QUIET: usize = 32 << 10;

/// Bytes written at a time: the unit in which [`WRITE_STALL`] sees progress.
pub const WRITE_BYTES: usize = 1 << 20;

/// The longest id of a group that shares partitions: each of them keeps it.
pub const SHARE_GROUP_ID_BYTES: usize = 512;

/// A share consumer without a place for its session is held back for so long before it hears of that.
pub const WAIT_FOR_SESSION: Duration = Duration::from_secs(1);

/// An answer of at most this size waits for memory with its like only: those who do not read large ones must not hold
/// up the others.
pub const SMALL_ANSWER: usize = 64 << 10;

/// How long a peer may leave a piece of an answer unread, after all that its machine buffers, while others wait for the
/// memory of requests or of small answers.
pub const ANSWER_STALL: Duration = Duration::from_millis(500);

/// The same for the memory of large answers, unless a consumer reads them: also how long they may lie behind a fetch that waits.
pub const LARGE_ANSWER_STALL: Duration = Duration::from_secs(2);

/// After so long a request that waits for news is answered when there is no memory to wait with.
pub const WAIT_WITHOUT_MEMORY: Duration = Duration::from_millis(100);

/// An answer that is left unread for so long gets memory of its own: until then it is a part of buffers that others share.
/// An ordinary reader takes a piece in milliseconds.
pub const SHARED_ANSWER_STALL: Duration = Duration::from_millis(500);

/// Answers that are ready go out together up to this many bytes.
pub const WRITE_BATCH_BYTES: usize = 256 << 10;

/// How long a peer may take to accept [`WRITE_BYTES`] before its connection is closed: it holds answers in
/// memory that others wait for.
pub const WRITE_STALL: Duration = Duration::from_secs(30);

/// How long a peer may pause inside a request before its connection is closed.
pub const BODY_STALL: Duration = Duration::from_secs(60);

/// A request that arrives at less than this, in bytes a second, and needs more than a second yet, makes room when others
/// wait for memory.
pub const SLOW_RATE: u64 = 1 << 20;

/// Whatever has come of a request, with nothing more for so long it is slow too.
pub const STALLED_AFTER: Duration = Duration::from_secs(1);

/// How long others wait for memory before slow ones make room. Ordinary requests are read and served in less.
pub const MEMORY_PATIENCE: Duration = Duration::from_millis(100);

/// By how much memory is reserved ahead of what arrives of a request. What is promised and does not come is wasted.
pub const PIECE: usize = 64 << 10;

/// The same for a request that arrives slowly: what others free is not for it alone.
pub const PIECE_OF_SLOW: usize = 4 << 10;

/// The same while half of the memory is free: a batch of the default largest size then takes one step.
pub const PIECE_WITH_ROOM: usize = 1 << 20;

/// A request of at most this size waits for memory with its like only: heartbeats, commits and small batches do not
/// wait for what others upload.
pub const SMALL_REQUEST: usize = 64 << 10;

/// A request of an admin is unpacked without asking for memory up to this size: all connections may have one at the same time.
pub const SMALL_ADMIN_REQUEST: usize = 512;

/// The answer to a fetch, without records, is no more than so many times its request.
pub const ANSWERED_FACTOR: usize = 3;

/// What a request is unpacked into, and its answer, may take so many times its size: a topic's name of two letters takes
/// five bytes in a Metadata request, and some 250 when it is read and answered.
pub const UNPACKED_FACTOR: usize = 50;

/// Answers of a core that are worked out at the same time, of those that may be far longer than their requests: what
/// groups have, what partitions remember.
pub const TOLD_AT_ONCE: usize = 4;

/// Things that a request may name without asking for memory first, each some hundred bytes when it is read.
pub const THINGS_NAMED: usize = 4_000;

/// So many things a request may name on a node with so much memory. Each takes up to 500 bytes when it is read and answered, and all of
/// them an eighth of that memory. It is four times the partitions that the node can have; the least is for acknowledgements, of which
/// each record may have one.
pub fn request_elements(memory_bytes: u64) -> usize {
    (memory_bytes as usize / 4096).max(1 << 16)
}

/// An answer that waits for its memory is in no account up to this size.
pub const TINY_ANSWER: usize = 4 << 10;

/// A request larger than this waits for memory with its like only: who announces many large requests and never
/// sends them must not hold up the others. Above any request with a batch of the default size.
pub const LARGE_REQUEST: usize = 2 << 20;

/// How often connections are looked at for idleness and stalls.
pub const JANITOR_INTERVAL: Duration = Duration::from_secs(1);

/// How often it is said that connections cannot be accepted.
pub const COMPLAINTS_INTERVAL: Duration = Duration::from_secs(60);

/// How often a core says that it is alive and shows its states: a watcher looks every few seconds, and an idle core
/// should sleep.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a core may be silent before `/live` says that it hangs: no request may keep a core so long.
pub const HEARTBEAT_PATIENCE: Duration = Duration::from_secs(10);

/// The longest request to the metrics' port that is read, in bytes: what browsers send is some hundred.
pub const METRICS_REQUEST_BYTES: usize = 8 << 10;

/// Header lines of one that are read.
pub const METRICS_HEADERS: usize = 64;

/// Such requests that are served at the same time.
pub const METRICS_AT_ONCE: usize = 32;

/// How long such a request, and how long its answer, may take.
pub const METRICS_PATIENCE: Duration = Duration::from_secs(2);

/// Lines of the log that may wait for who reads it; each has some hundred bytes.
pub const LOG_LINES: usize = 1024;

/// How long the end of the process waits until its last lines are written.
pub const LOG_PATIENCE: Duration = Duration::from_secs(1);

/// Connections that are served however few descriptors there are.
pub const LEAST_CONNECTIONS: usize = 16;

/// How long the acceptor pauses when `max.connections` are open, or when accepting fails (for want of file
/// descriptors, say).
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Producer ids that a core takes from the controller at a time, as in Kafka.
pub const PRODUCER_ID_BLOCK: i32 = 1000;

/// A fetch session unused for this long gives way to any other, as in Kafka.
pub const FETCH_SESSION_EVICTION: Duration = Duration::from_secs(120);

/// The longest that a client is told to be silent for what it used above its quota: what is silent for longer
/// is idle anyway (`connections.max.idle.ms` by default).
pub const LONGEST_THROTTLE: Duration = Duration::from_secs(600);

/// Accounts of use that are kept before those not in use are dropped: client ids are the clients' choice.
pub const QUOTA_ACCOUNTS: usize = 10_000;

/// What an account of use takes, in bytes, by estimate: the names of its holder, and its windows.
const QUOTA_ACCOUNT_BYTES: u64 = 1 << 10;

/// How many accounts of a kind a broker with so much memory keeps: a 32nd of it, and no more than can be looked through in the
/// time of a request.
pub fn most_quota_accounts(memory_bytes: u64) -> usize {
    (memory_bytes / 32 / QUOTA_ACCOUNT_BYTES).clamp(1_000, 100_000) as usize
}

/// Addresses whose rate of new connections is known, at most: some 300 bytes each, by estimate.
pub const CONNECTION_RATES: usize = 20_000;

/// Connections above the rate of their address that are held until they are closed, or an eighth of all that there may
/// be; further ones are closed at once.
pub const HELD_CONNECTIONS: usize = 1_000;

/// How long a client may make the broker wait for deleted records to be on stable storage.
pub const LONGEST_DELETE: Duration = Duration::from_secs(600);

/// How long a Produce may wait for room and for the leader's own flush, whatever the client says: what waits holds memory
/// that others need. It is `request.timeout.ms` of clients by default.
pub const LONGEST_FLUSH_WAIT: Duration = Duration::from_secs(30);

/// How long a Produce or DeleteRecords may wait for the leader's own flush, if the client gives it less. A flush takes
/// milliseconds; of a disk that stalls for longer than this the client is told.
pub const LEAST_FLUSH_WAIT: Duration = Duration::from_secs(5);

/// Metadata waits so long at most for a failover that is under way. A client asks as soon as it has lost its leader; told the dead one, it
/// asks again up to a second later.
pub const METADATA_HOLD: Duration = Duration::from_millis(300);

/// What a handshake of TLS or an exchange of SASL may hold, in bytes: rustls takes messages of up to 64 KiB, and no mechanism has longer tokens.
pub const SEAT_BYTES: usize = 64 << 10;

/// So many of them are under way on a core with so much memory: a sixteenth of it, and no more than it finishes in a second or two.
pub fn seats(memory_bytes: u64) -> usize {
    (memory_bytes as usize / 16 / SEAT_BYTES).clamp(SEATS_OF_ANY_ADDRESS, 1024)
}

/// How long one of them keeps its seat while others wait: some round trips around the world, behind a thousand other handshakes.
pub const SEAT_GRACE: Duration = Duration::from_secs(2);

/// An address may have so many seats more than another one that waits.
pub const SEATS_OF_ANY_ADDRESS: usize = 8;

/// How often the lobby is looked at while anybody is in it.
pub const LOBBY_INTERVAL: Duration = Duration::from_millis(100);

/// The most certificates that a client may show, and their bytes. Chains have two or three, of one or two KiB each.
pub const CERTIFICATES: usize = 10;

/// See [`CERTIFICATES`].
pub const CERTIFICATES_BYTES: usize = 16 << 10;

/// Between two re-authentications of a connection, as in Kafka.
pub const REAUTHENTICATION_PAUSE: Duration = Duration::from_secs(1);

/// How long the end of a connection waits for its client to take TLS's last word.
pub const GOODBYE_PATIENCE: Duration = Duration::from_secs(1);

/// How often the files of keys and certificates are read again.
pub const STORES_INTERVAL: Duration = Duration::from_secs(10);

/// From so many days before the end of a certificate the log tells of it, once a day.
pub const EXPIRY_WARNING_DAYS: i64 = 14;

/// How long a start waits for the keys that sign tokens. Clients of other mechanisms do not need them.
pub const JWKS_AT_START: Duration = Duration::from_secs(2);

/// The least time between two fetches of the keys that sign tokens.
pub const JWKS_PAUSE: Duration = Duration::from_secs(1);

/// Lines of the audit that a core writes in a second, of failures and of denials each.
pub const AUDIT_LINES_A_SECOND: u32 = 100;

/// Lines of the audit that may wait for who reads it.
pub const AUDIT_LINES: usize = 1024;

/// How much of a name or a reason stands in one, in bytes.
pub const AUDIT_TEXT_BYTES: usize = 512;

/// How much of a list does.
pub const AUDIT_LIST_BYTES: usize = 8 << 10;

/// Lines that tell of one request's changes.
pub const AUDIT_LINES_OF_REQUEST: usize = 512;

/// So many items of a change that was refused are named in the audit.
pub const AUDIT_REFUSED_ITEMS: usize = 3;

/// Decisions of the ACLs that a core remembers, each for one connection and one topic.
pub const DECISIONS: usize = 4096;
