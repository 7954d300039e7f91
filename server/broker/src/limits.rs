//! Limits and timeouts for connections and per-core memory, each with its rationale.
//!
//! Invariant: whatever clients do, a core uses no more memory than its budget and these limits allow.

use std::time::Duration;

/// Maximum in-flight Produce or OffsetCommit requests per connection. The Java client uses 5 and librdkafka can use far more, but
/// throughput stops improving after a few dozen.
pub const MAX_REQUESTS_IN_FLIGHT: usize = 64;

/// Maximum total size of a connection's in-flight requests, in bytes. A single larger request is still accepted.
pub const MAX_REQUEST_BYTES_IN_FLIGHT: usize = 16 << 20;

/// Maximum in-flight Fetch requests per connection. Each response can be as large as `fetch.max.bytes`.
pub const MAX_FETCHES_IN_FLIGHT: usize = 4;

/// Range of the adaptive socket read size in bytes, which doubles while reads fill the buffer. An idle connection holds
/// a buffer of the minimum size.
pub const READ_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=256 << 10;

/// The read size between requests on a core with so many connections that not all can have the usual minimum.
pub const CROWDED_READ_BYTES: usize = 512;

/// Maximum size in bytes of the read buffer with which a connection waits for its next request. This keeps idle
/// connections from holding large buffers.
///
/// The limit does not apply if the previous read filled its buffer, since more data is then likely.
pub const MAX_IDLE_READ_BYTES: usize = 32 << 10;

/// Maximum bytes per socket write. [`WRITE_TIMEOUT`] applies to each write.
pub const MAX_WRITE_BYTES: usize = 1 << 20;

/// Delay before responding with SHARE_SESSION_LIMIT_REACHED, which slows the client's retries.
pub const SHARE_SESSION_LIMIT_DELAY: Duration = Duration::from_secs(1);

/// Responses up to this many bytes have their own share of the memory budget, so that clients that leave large
/// responses unread cannot block small ones.
pub const SMALL_RESPONSE: usize = 64 << 10;

/// A consumer's records are charged to the memory for prompt clients only if it can be expected to take them within this
/// time. Other consumers then wait no longer than that for the memory.
pub const PROMPT_TIME: Duration = Duration::from_millis(500);

/// The size of one batch of the default maximum size, as a fetch reserves it.
pub const FETCH_BATCH_BYTES: usize = 1 << 20;

/// The unsent bytes that a slow consumer's socket takes, if such consumers must take turns. A whole response in
/// the socket would end the consumer's turn at once, and so many responses would share a link that all time out.
pub const SLOW_UNSENT_BYTES: u32 = 64 << 10;

/// [`SLOW_UNSENT_BYTES`] applies to a new consumer, and to one that needs longer than this for [`FETCH_BATCH_BYTES`].
pub const SLOW_BATCH_TIME: Duration = Duration::from_secs(4);

/// Like [`MAX_WRITE_BYTES`], for a socket with [`SLOW_UNSENT_BYTES`]. Each of 500 consumers on a link of 20 Mbit/s takes
/// this much within [`WRITE_TIMEOUT`].
pub const MAX_SLOW_WRITE_BYTES: usize = 128 << 10;

/// The measured memory in bytes that a waiting fetch adds to its connection, without that for its partitions.
pub const CONSUMER_BYTES: usize = 4 << 10;

/// A consumer counts as starved once it has waited this long for the memory to read its records.
pub const STARVED_AFTER: Duration = Duration::from_secs(2);

/// How long a client may block a socket write by not reading. After that, its connection may be closed if memory for
/// requests or for small responses runs low.
pub const RESPONSE_STALL: Duration = Duration::from_millis(500);

/// How long a large response may be stalled before its connection can be closed when memory runs low.
///
/// A response is stalled if the client is not reading it, or if it is queued behind a long-polling fetch. A consumer
/// that is not reading gets the longer `WRITE_TIMEOUT`, because it may leave records unread between polls.
pub const LARGE_RESPONSE_STALL: Duration = Duration::from_secs(2);

/// Maximum time a fetch waits for new records when too many requests are already waiting. Waiting requests share a
/// limited memory budget. A fetch that does not fit completes after this time, and the client fetches again.
pub const WAIT_WITHOUT_MEMORY: Duration = Duration::from_millis(100);

/// How long a client may leave a response unread before its data is copied out of shared buffers. Until then, the
/// response's slices keep those larger buffers allocated. A normal client accepts a write within milliseconds.
pub const SHARED_RESPONSE_STALL: Duration = Duration::from_millis(500);

/// Ready responses are combined into one write until they reach this many bytes.
pub const WRITE_BATCH_BYTES: usize = 256 << 10;

/// How long a client may take to accept [`MAX_WRITE_BYTES`] before its connection is closed. Unsent responses hold
/// memory that others need.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a client may pause in the middle of a request before its connection is closed.
pub const PARTIAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Receive rate in bytes per second below which a partially received request counts as slow, unless it will finish
/// within a second. The connection of a slow request may be closed when memory runs low.
pub const SLOW_RATE: u64 = 1 << 20;

/// A partial request counts as stalled after this long without data, regardless of its earlier rate.
pub const STALLED_AFTER: Duration = Duration::from_secs(1);

/// How long a request waits for memory before slow connections are closed to free some. Ordinary requests finish and
/// release their memory in less time.
pub const EVICTION_DELAY: Duration = Duration::from_millis(100);

/// Memory for an incoming request is reserved in increments of this many bytes as the data arrives. Kept small, because
/// the client may never send the rest.
pub const RESERVE_STEP: usize = 64 << 10;

/// Bytes of memory reserved at a time while receiving a request from a slow client. Kept small, so that slow clients do
/// not take all the memory that other requests release.
pub const RESERVE_STEP_SLOW: usize = 4 << 10;

/// Bytes of memory reserved at a time while receiving a request, when memory is plentiful. Enough for one record batch
/// of the default maximum size.
///
/// Memory is plentiful if more than half of the budget for requests of that size is free.
pub const RESERVE_STEP_LARGE: usize = 1 << 20;

/// Requests up to this many bytes have their own share of the memory budget, so that heartbeats, commits and small
/// batches never wait behind large uploads.
pub const SMALL_REQUEST: usize = 64 << 10;

/// Maximum size in bytes of a request whose array elements are not counted before it is decoded.
pub const TINY_REQUEST: usize = 256;

/// The working memory in bytes that a request may use without a reservation. Kept low, because this memory adds up over
/// all connections.
pub const UNRESERVED_WORKING_BYTES: usize = 8 << 10;

/// Upper limit on the size of a fetch response without its records, as a multiple of the request size.
pub const FETCH_RESPONSE_FACTOR: usize = 3;

/// Upper limit on the working memory for one array element of a request, in bytes. For example, a two-letter topic name
/// takes 5 bytes in a Metadata request and about 250 to process.
pub const ELEMENT_BYTES: usize = 512;

/// Like [`ELEMENT_BYTES`], for a Fetch or ShareFetch. Each partition also gets an entry in a subscription and a watcher.
pub const FETCH_ELEMENT_BYTES: usize = 896;

/// Like [`ELEMENT_BYTES`] for a request that changes the metadata, where each element can get a record or an error
/// message with a topic name.
pub const CHANGE_ELEMENT_BYTES: usize = 1_536;

/// Upper limit on the number of copies of a request's strings that exist at once: in messages to other cores, in
/// records, and in the response.
pub const REQUEST_COPIES: usize = 5;

/// Like [`REQUEST_COPIES`] for a request that changes the metadata. The controller and its log make further copies.
pub const CHANGE_REQUEST_COPIES: usize = 8;

/// Upper limit on the memory of a parsed JSON body, as a multiple of its size. An empty string in a list takes three
/// bytes in the body and 24 when parsed, in a vector that may be half empty.
pub const PARSED_JSON_FACTOR: usize = 16;

/// The largest JSON body that a core parses itself, in bytes. That takes a few milliseconds.
pub const MAX_SMALL_BODY_BYTES: usize = 512 << 10;

/// Returns the most working memory that one request may need, in bytes: half of the node's memory, and at least enough
/// for the smallest limit on array elements.
pub fn max_working_bytes(memory_bytes: u64) -> usize {
    (memory_bytes as usize / 2).max(64 << 20)
}

/// How much more working memory a request reserves than it needed when its handler ran out. A higher factor repeats less
/// work, and keeps more memory from other requests.
pub const WORKING_MEMORY_GROWTH: usize = 3;

/// How long a request with oversized working memory may wait for other cores while other requests need that memory.
pub const MAX_OVERSIZED_WAIT: Duration = Duration::from_secs(10);

/// How many potentially huge responses, such as group or producer descriptions, a core builds at once. They can be far
/// larger than their requests, so their memory use is not known in advance.
pub const RESPONSE_PERMITS: usize = 4;

/// Maximum number of array elements in a request that is decoded without first reserving memory for the result. Each
/// decoded element takes a few hundred bytes.
pub const MAX_UNRESERVED_ELEMENTS: usize = 4_000;

/// Returns the maximum total number of array elements in one request: one per 4 KiB of the node's memory, and at least
/// 65,536.
///
/// [`ELEMENT_BYTES`] is an eighth of 4 KiB. A request can thus use an eighth of the
/// memory, and can still list every partition of the node. The minimum is for share consumers, which may acknowledge
/// each record in a separate element.
pub fn max_request_elements(memory_bytes: u64) -> usize {
    (memory_bytes as usize / 4096).max(1 << 16)
}

/// Maximum size in bytes of a response that is not charged to the memory budget while it is queued for sending. Larger
/// responses are charged as soon as they are built.
pub const TINY_RESPONSE: usize = 4 << 10;

/// Size in bytes above which a request counts as large. A request with one record batch of the default maximum size is
/// below it.
///
/// Large requests have a separate memory budget, so that clients that never finish sending them cannot block smaller
/// requests.
pub const LARGE_REQUEST: usize = 2 << 20;

/// How many bytes of an oversized request must arrive before it joins the queue for the node's allowance. A length
/// prefix alone must not hold up other clients.
pub const OVERSIZED_REQUEST_START: usize = 1 << 20;

/// How long a client that holds the node's allowance may pause its request or leave its response unread, while others
/// wait for that memory.
pub const OVERSIZED_STALL: Duration = Duration::from_secs(3);

/// How long a fetch without any records waits for the memory to read an oversized batch, even beyond its `max_wait_ms`.
pub const OVERSIZED_FETCH_WAIT: Duration = Duration::from_secs(10);

/// Idle time after which a connection forgets its fetched and verified partitions, so that others can use the memory.
pub const CONNECTION_CACHE_TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between checks for idle and stalled connections.
pub const REAPER_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between warnings that connections cannot be accepted.
pub const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How often a core records that it is alive and updates its metric gauges. A shorter interval would only wake idle
/// cores, since metrics are scraped every few seconds.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a core may go without a heartbeat before `/live` reports it as stalled. No request may occupy a core for
/// this long.
pub const CORE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of log lines queued for output. Each takes a few hundred bytes.
pub const LOG_QUEUE_LINES: usize = 1024;

/// How long the process waits at exit for queued log lines to be written.
pub const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of connections that are allowed however low the file descriptor limit is.
pub const MIN_CONNECTIONS: usize = 16;

/// How long the acceptor pauses at the connection limit or after a failed accept, such as when out of file descriptors.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Number of producer ids that a core allocates from the controller at a time, as in Kafka.
pub const PRODUCER_ID_BLOCK: i32 = 1000;

/// Maximum throttle time for a quota violation. Equal to the default `connections.max.idle.ms`, beyond which a client
/// counts as idle anyway.
pub const MAX_THROTTLE: Duration = Duration::from_secs(600);

/// Number of clients tracked for quotas above which the idle ones are forgotten. Clients can make up any number of
/// client ids, so the table would otherwise grow without limit.
pub const QUOTA_PRUNE_THRESHOLD: usize = 10_000;

/// Estimated bytes of memory needed to track one client's quota usage, including its user name, client id and rate
/// samples.
const QUOTA_ENTRY_BYTES: u64 = 1 << 10;

/// Returns the maximum number of clients in a table that tracks quota usage.
///
/// The table may take 1/32 of `memory_bytes`. A fixed cap also applies, so that scanning the table for idle clients
/// takes no longer than handling a request.
pub fn max_quota_entries(memory_bytes: u64) -> usize {
    (memory_bytes / 32 / QUOTA_ENTRY_BYTES).clamp(1_000, 100_000) as usize
}

/// Maximum number of IP addresses whose connection rate is tracked. Each takes about 300 bytes.
pub const MAX_TRACKED_ADDRESSES: usize = 20_000;

/// Maximum number of throttled connections that are waiting to be closed. The effective limit is also at most an eighth
/// of the broker's connection limit.
///
/// A connection that exceeds its IP address's connection rate quota is normally held open for the throttle time and
/// then closed. Beyond this limit, it is closed immediately.
pub const MAX_THROTTLED_CONNECTIONS: usize = 1_000;

/// Upper limit on the time a DeleteRecords request waits for the deletion to become durable.
pub const MAX_DELETE_WAIT: Duration = Duration::from_secs(600);

/// Upper limit on the time a Produce request waits to be appended and flushed on the leader, because a waiting request
/// holds memory. Equal to the clients' default `request.timeout.ms`.
pub const MAX_FLUSH_WAIT: Duration = Duration::from_secs(30);

/// Minimum timeout of Produce and DeleteRecords requests; shorter client timeouts are raised to it. These requests wait
/// for the leader to flush to disk, which normally takes milliseconds. A disk stall that outlasts the timeout is
/// reported to the client.
pub const MIN_FLUSH_WAIT: Duration = Duration::from_secs(5);

/// Maximum time a Metadata request is held while a leader failover is in progress, so that the response can name the
/// new leader. A client refreshes its metadata as soon as it loses its leader. If the response still named the dead
/// leader, the client would back off for up to a second.
pub const METADATA_FAILOVER_WAIT: Duration = Duration::from_millis(300);

/// Memory allowed per TLS handshake or SASL exchange, in bytes. rustls accepts messages of up to 64 KiB, and no SASL
/// mechanism has larger tokens.
pub const HANDSHAKE_SLOT_BYTES: usize = 64 << 10;

/// Returns the number of handshake slots on a core with `memory_bytes` of memory. A connection occupies one slot during
/// its TLS or SASL handshake.
///
/// The slots together may use 1/16 of the memory. Their number is capped at 1,024, which a core can complete in a
/// second or two.
pub fn handshake_slots(memory_bytes: u64) -> usize {
    (memory_bytes as usize / 16 / HANDSHAKE_SLOT_BYTES).clamp(HANDSHAKE_SLOT_MARGIN, 1024)
}

/// How long a TLS or SASL handshake may run before its connection can be closed to admit a waiting one. Applies only
/// when the core is at its limit on concurrent handshakes.
///
/// The value allows for several intercontinental round trips on a core that is busy with a thousand other handshakes.
pub const HANDSHAKE_SLOT_GRACE: Duration = Duration::from_secs(2);

/// A fairness margin that keeps one IP address from using up a core's limit on concurrent TLS and SASL handshakes.
///
/// At the limit, a new client's address is compared with the address that has the most handshakes in progress. If that
/// address leads by more than this margin, its oldest handshake is closed at once to admit the new client.
pub const HANDSHAKE_SLOT_MARGIN: usize = 8;

/// How often to check whether unauthenticated connections have timed out or may start their handshake. The check runs
/// only while there are such connections.
pub const PREAUTH_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of certificates in a client's chain. Typical chains have two or three.
pub const MAX_CHAIN_CERTIFICATES: usize = 10;

/// Maximum total size of a client's certificate chain in bytes. A typical certificate takes 1 to 2 KiB. See also
/// [`MAX_CHAIN_CERTIFICATES`].
pub const MAX_CHAIN_BYTES: usize = 16 << 10;

/// Minimum interval between re-authentications on a connection, as in Kafka.
pub const MIN_REAUTHENTICATION_INTERVAL: Duration = Duration::from_secs(1);

/// How long a closing connection waits to send the TLS `close_notify` alert.
pub const CLOSE_NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// The time between a stopping node's last response and the end of the stream. kafka-python discards the responses that
/// it reads together with that end.
pub const STOP_CLOSE_DELAY: Duration = Duration::from_millis(100);

/// How long a stopping node discards a client's input after the end of its stream, if the client does not close its end.
pub const STOP_LINGER_TIME: Duration = Duration::from_millis(100);

/// How long a stopping node waits for its clients: once before its shards stop, so that started requests can succeed,
/// and once afterwards, for the responses that a slow disk has delayed.
pub const STOP_RESPONSE_TIME: Duration = Duration::from_millis(350);

/// Interval between reloads of the key and certificate files.
pub const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Number of days before a certificate expires from which a daily warning is logged.
pub const EXPIRY_WARNING_DAYS: i64 = 14;

/// How long startup waits for the OAuth signing keys (JWKS). Kept short, because other SASL mechanisms do not need
/// them.
pub const JWKS_STARTUP_WAIT: Duration = Duration::from_secs(2);

/// Minimum interval between fetches of the OAuth signing keys (JWKS).
pub const MIN_JWKS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of audit log lines that a core writes per second for each type of event that changes nothing, such as
/// authentication failures or ACL denials.
pub const AUDIT_LINES_PER_SECOND: u32 = 100;

/// The memory in bytes for the queued audit lines of each type of event.
pub const AUDIT_QUEUE_BYTES: usize = 128 << 10;

/// How long the response to a change waits while the audit log takes none of its lines.
pub const MAX_AUDIT_WAIT: Duration = Duration::from_secs(5);

/// How often a change checks whether the queue of the audit log has free space.
pub const AUDIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum length of a name or reason in an audit line, in bytes.
pub const AUDIT_TEXT_BYTES: usize = 512;

/// Maximum length of a resource's type and name in the description of a config change, in bytes. Every topic name fits.
pub const AUDIT_RESOURCE_BYTES: usize = 272;

/// Maximum length in bytes of a list in one audit log line, such as the list of changes made by an admin request.
pub const AUDIT_LIST_BYTES: usize = 8 << 10;

/// Maximum number of audit lines for the changes of one request.
pub const AUDIT_LINES_PER_REQUEST: usize = 512;

/// Maximum number of requested changes that the audit log lists for a rejected admin request.
pub const AUDIT_REJECTED_ITEMS: usize = 3;

/// Number of entries in a core's authorization cache. Each covers one connection, topic and operation.
pub const AUTHORIZATION_CACHE_ENTRIES: usize = 4096;
