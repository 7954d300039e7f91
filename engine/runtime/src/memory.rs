//! A core's memory budget. It is divided into *classes*: categories of use such as requests, responses and producer
//! state, each with its own limit. This is accounting only: the module neither allocates nor knows what the bytes are
//! for.
//!
//! Code reserves memory before it holds data whose size clients control. If the class is full, that code waits, uses
//! less, evicts other data or rejects the request.
//!
//! The cache of recently appended batches gives up memory to other classes. The overhead of partitions and connections
//! comes out of its share. Groups and transactional ids may grow into the rest of that share, which makes the cache
//! evict more. The limits together exceed the core's memory, so the caches get only what the classes in use leave.
//! If that is not enough, the limits on requests and responses are halved; see [`Allowance::is_crowded`].
//!
//! Invariants: reserved bytes are released exactly once. A class stays within its limit, with two exceptions:
//!
//! - A reservation may grow freely while it is the only one in its class.
//! - To prevent deadlock, one reservation per class at a time may exceed the limit. This is called the *overdraft*; see
//!   [`Reservation::grow_or_overdraw`].
//!
//! Both exceptions apply on every core at once. A use above [`MemoryBudget::oversized_bytes`] therefore also needs a
//! permit from the node's [`Allowance`].

mod allowance;
mod cache_pool;
pub mod heap;
mod queue;
mod reservation;
mod spare;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

pub use allowance::Ticket;
pub use allowance::{Allowance, Claim, Permit};
pub use cache_pool::{CacheGrant, CachePool, CacheUsage};
pub use queue::Place;
use queue::{Capacity, WaitQueue};
pub use reservation::Reservation;
pub use spare::{Loan, SpareMemory};

use crate::limits::{
    MIN_MEMORY_PER_CORE, MIN_OVERSIZED_BYTES, PARTITION_BYTES, POOL_SHARE, PROCESS_OVERHEAD_BYTES,
    SETTINGS_MEMORY_DIVISOR, TAIL_IDLE_MEMORY_DIVISOR,
};

/// A category of memory use. Each class has its own limit, so that none can starve another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(usize)]
pub enum Class {
    /// Memory for small client requests. It is reserved before a request's body is read, and held until the response is
    /// ready.
    RequestsSmall,
    /// Memory for client requests of ordinary size. Small and large requests have their own budgets.
    Requests,
    /// Memory for large client requests. They have their own budget, so that they cannot block ordinary requests.
    RequestsLarge,
    /// Memory for small responses, held until they are written to the connection.
    ResponsesSmall,
    /// Memory for responses too large for `ResponsesSmall`, held until they are written to the connection.
    Responses,
    /// Memory for the fetched records of clients that are slow, or whose speed is unknown. They have their own budget,
    /// so that they cannot block prompt clients.
    ResponsesSlow,
    /// Memory for finished responses that are waiting because their regular budget, `ResponsesSmall` or `Responses`, is
    /// full. They already occupy memory, so they are counted here in the meantime.
    ResponsesWaiting,
    /// Memory for appended batches that have not been *drained* yet: written from the write-ahead journal to their
    /// segment file.
    Undrained,
    /// Memory for caching the newest batches of each log (its tail), so that consumers can read them without disk I/O.
    /// Counts only batches that have already been written to a segment file.
    TailCache,
    /// Per-partition state of idempotent and transactional producers.
    Producers,
    /// Per-partition state of incremental fetch sessions.
    FetchSessions,
    /// Per-partition state of share sessions.
    ShareSessions,
    /// Memory for requests that are waiting for new records. A request is charged for each partition that it waits on.
    Purgatory,
    /// Groups, their members and their offsets, and the states of share partitions.
    Groups,
    /// Memory for the state of transactional ids and open transactions.
    Transactions,
    /// Memory for the indexes of rolled segments that are kept open for reading.
    Indexes,
    /// Working memory for decoding requests with very many elements, and for building responses of unknown size.
    RequestProcessing,
    /// The fixed memory overhead of each partition, and this core's part of the configs, ACLs, quotas and credentials.
    /// The amounts are based on measurements. Also this core's part of the replies that the controller caches.
    Partitions,
    /// Memory for the key-to-offset map that log compaction builds.
    Compaction,
    /// Memory for the indexes of active segments that are open for writing.
    OpenSegments,
    /// The fixed memory overhead of each connection. The amount is based on measurements of idle connections.
    Connections,
    /// Records that were read from disk recently, or ahead of a sequential reader.
    DiskReads,
    /// Buffers that the kernel may still read for zero-copy sends.
    ZeroCopy,
    /// The caches and upload buffers of tiered storage.
    Remote,
    /// The indexes of append times, and the measurements of consumer lag.
    Lag,
    /// This core's part of the memory that the HTTP server uses on other threads.
    Http,
    /// The decoded forms of the requests that are being handled, and the responses that are being built for them.
    DecodedRequests,
    /// The partitions that a connection remembers between requests: those of a Fetch without a session, and those in
    /// which its transaction has been verified. Also the cached authorization decisions.
    ConnectionCaches,
    /// The state of mirrors, and the responses of their sources.
    Mirror,
}

impl Class {
    /// All memory categories, in discriminant order.
    pub const ALL: [Class; 29] = [
        Class::RequestsSmall,
        Class::Requests,
        Class::RequestsLarge,
        Class::ResponsesSmall,
        Class::Responses,
        Class::ResponsesSlow,
        Class::ResponsesWaiting,
        Class::Undrained,
        Class::TailCache,
        Class::Producers,
        Class::FetchSessions,
        Class::ShareSessions,
        Class::Purgatory,
        Class::Groups,
        Class::Transactions,
        Class::Indexes,
        Class::RequestProcessing,
        Class::Partitions,
        Class::Compaction,
        Class::OpenSegments,
        Class::Connections,
        Class::DiskReads,
        Class::ZeroCopy,
        Class::Remote,
        Class::Lag,
        Class::Http,
        Class::DecodedRequests,
        Class::ConnectionCaches,
        Class::Mirror,
    ];

    fn index(self) -> usize {
        self as usize
    }

    /// Returns true if every core that serves connections has this class. Only shards have the others.
    fn is_of_connections(self) -> bool {
        use Class::*;
        matches!(self, RequestsSmall | Requests | RequestsLarge | RequestProcessing | Purgatory)
            || matches!(self, ResponsesSmall | Responses | FetchSessions | ShareSessions)
    }

    /// Returns true if this class holds long-lived state, which cannot give way to an oversized use.
    fn is_pinned(self) -> bool {
        use Class::*;
        matches!(self, Groups | Transactions | Producers | FetchSessions | ShareSessions | Partitions | Connections)
    }

    /// Returns true if this class holds records in the memory that the other classes leave.
    fn is_cache(self) -> bool {
        matches!(self, Class::TailCache | Class::Undrained | Class::DiskReads)
    }

    /// Returns true if this class gets less memory on a crowded node.
    fn yields_to_state(self) -> bool {
        matches!(self, Class::Requests | Class::RequestsLarge | Class::Responses)
    }

    /// Returns true if this class serves an optimization that is skipped when memory is short.
    fn is_optional(self) -> bool {
        use Class::*;
        matches!(self, ZeroCopy | Remote | Lag | Http | DecodedRequests | ConnectionCaches | Mirror)
    }

    /// Returns true if this memory category may exceed its own budget by borrowing from the budget for cached record
    /// batches.
    ///
    /// This is allowed for state that cannot be evicted, and for work that briefly needs a lot of memory. The cache is
    /// the lender because shrinking it costs only performance.
    fn may_borrow(self) -> bool {
        matches!(self, Class::Groups | Class::Transactions | Class::Compaction | Class::OpenSegments)
            || self.is_optional()
    }
}

/// The number of equal shares into which a core's memory is divided. The budgets for requests, responses and other uses
/// are given in these shares.
const TOTAL_SHARES: u64 = 64;

/// The shares of the tail cache that a network core keeps. It caches no records, but several classes borrow from them.
const NETWORK_CORE_CACHE_SHARES: u64 = 4;

/// Cached disk reads may use the core's idle memory divided by this number, and at least this many shares while
/// the other classes leave enough.
const DISK_READS_DIVISOR: usize = 4;
const MIN_DISK_READ_SHARES: usize = 3;

/// The allocator keeps about as much freed memory as requests and responses use, up to this many bytes on a node.
const MAX_FREED_BYTES: usize = 32 << 20;

/// The shares that undrained records keep, however much memory the other classes use.
const MIN_UNDRAINED_SHARES: usize = 2;

/// Returns the number of shares of a core's memory that the category `class` may use. One share is 1/64 of that memory.
/// Unassigned shares go to the pool of reusable buffers; see [`crate::limits::POOL_SHARE`].
const fn class_shares(class: Class) -> u64 {
    match class {
        // At the minimum memory per core: sixteen 64 KiB requests, or thousands of heartbeats.
        Class::RequestsSmall => 2,
        // In-flight requests of ordinary producers.
        Class::Requests => 5,
        // The same amount again, so that slow senders of large requests block only each other.
        Class::RequestsLarge => 5,
        // Separate, so that clients that do not read their responses block only responses of the same class.
        Class::ResponsesSmall => 2,
        // Lagging consumers read 1 MiB at a time; buffering more does not make the disks faster.
        Class::Responses => 8,
        // A log is drained at 512 KiB, so with 1 GiB per core this fits hundreds of busy logs.
        Class::Undrained => 10,
        // The remaining shares; see also `TAIL_IDLE_MEMORY_DIVISOR`.
        Class::TailCache => 11,
        // 167,000 producers with 1 GiB per core; see `PRODUCER_BYTES`.
        Class::Producers => 4,
        // 52,000 partitions with 1 GiB per core; see `FETCH_SESSION_PARTITION_BYTES`.
        Class::FetchSessions => 1,
        // 43,000 partitions with 1 GiB per core; see `SHARE_SESSION_PARTITION_BYTES`.
        Class::ShareSessions => 1,
        // About 65,000 awaited partitions with 1 GiB per core; see `WAITER_BYTES`.
        Class::Purgatory => 2,
        // Members, subscriptions and committed offsets: 300,000 offsets with 1 GiB per core.
        Class::Groups => 4,
        // Over a million idle ids, or 15,000 open transactions, with 1 GiB per core.
        Class::Transactions => 3,
        // With 1 GiB per core: the indexes of about twenty 1 GiB segments, or of thousands of small ones.
        Class::Indexes => 1,
        // Requests that need more run one at a time; the memory soon moves to a response or to the purgatory.
        Class::RequestProcessing => 1,
        // These borrow from the tail cache's share, all of it if necessary.
        Class::Partitions | Class::Compaction | Class::OpenSegments | Class::Connections => 0,
        // These borrow a limited part of the tail cache's share; see `SpareMemory`.
        Class::ZeroCopy | Class::Lag | Class::ConnectionCaches => 0,
        // Uses memory that the other classes leave idle; see `MemoryBudget::limit`.
        Class::DiskReads => 0,
        // Borrows up to seven shares from the tail cache; see `remote::memory`.
        Class::Remote => 0,
        // These borrow from the tail cache, and enforce their own limits.
        Class::Http | Class::Mirror => 0,
        // Borrows from the tail cache. A request that finds nothing to borrow waits for memory of another class.
        Class::DecodedRequests => 0,
        // Held only briefly, or for connections that are about to be closed; see `MemoryBudget::new`.
        Class::ResponsesWaiting => 0,
        // Takes its memory from the caches, up to half as much as `Responses`; see `NodeMemory::limit`.
        Class::ResponsesSlow => 0,
    }
}

/// Returns how many bytes a core may spend on the fixed memory overhead of its partitions. `memory_bytes` is the core's
/// total memory.
fn bytes_for_partitions(memory_bytes: u64) -> usize {
    let shares = class_shares(Class::TailCache);
    (memory_bytes.max(MIN_MEMORY_PER_CORE) / TOTAL_SHARES * shares) as usize
}

/// Returns the maximum number of partitions for a broker with `cores` cores of `memory_bytes` each.
#[inline]
pub fn max_partitions(memory_bytes: u64, cores: usize) -> usize {
    bytes_for_partitions(memory_bytes) * cores / PARTITION_BYTES
}

/// Returns the maximum number of connections for a core: as many as fit in half of `memory_bytes`, at
/// `connection_bytes` each.
///
/// That half is not set aside for connections. The caches shrink as it fills.
#[inline]
pub fn max_connections(memory_bytes: u64, connection_bytes: usize) -> usize {
    memory_bytes.max(MIN_MEMORY_PER_CORE) as usize / 2 / connection_bytes
}

/// Returns the memory limit for configs, ACLs, quotas and credentials on a broker with `cores` cores of `memory_bytes`
/// each.
#[inline]
pub fn max_setting_bytes(memory_bytes: u64, cores: usize) -> usize {
    (memory_bytes.max(MIN_MEMORY_PER_CORE) / SETTINGS_MEMORY_DIVISOR) as usize * cores
}

/// Returns the total memory that a broker needs to host `partitions` partitions, in bytes.
#[inline]
pub fn memory_for_partitions(partitions: usize) -> u64 {
    partitions as u64 * PARTITION_BYTES as u64 * TOTAL_SHARES / class_shares(Class::TailCache)
}

/// The division of a node's memory among its cores.
///
/// Each class has the same total on the node however the cores are divided. The cores that serve connections share the
/// classes for requests and responses, and the shards share all others. Groups and producers that fit a node therefore
/// still fit it with fewer shards.
#[derive(Debug, Clone, Copy)]
pub struct NodeMemory {
    /// The memory of the whole node, in bytes.
    pub bytes: u64,
    /// The number of cores that own partitions; at least 1.
    pub shards: usize,
    /// The number of cores that only serve connections.
    pub network_cores: usize,
}

impl NodeMemory {
    fn per_serving_core(self) -> u64 {
        self.bytes / (self.shards + self.network_cores) as u64
    }

    /// Returns the bytes that each shard does without, if every network core has `shares`.
    fn given_up_by_shard(self, shares: u64) -> u64 {
        self.per_serving_core() / TOTAL_SHARES * shares * self.network_cores as u64 / self.shards as u64
    }

    /// Returns the limit of `class` on a shard or on a network core, in bytes.
    fn limit(self, class: Class, is_shard: bool) -> u64 {
        let of_core = self.per_serving_core().max(MIN_MEMORY_PER_CORE);
        let of_shard = self.bytes / self.shards as u64;
        let part = |bytes: u64| bytes / TOTAL_SHARES * class_shares(class);
        match class {
            // Connections are limited across all cores together, and closing them can leave the cores unevenly loaded.
            Class::Connections => of_core,
            // All members of a group get their responses at once, and these fit in twice the memory for groups.
            // With network cores, a group can be larger, but its members are spread over those cores.
            Class::ResponsesWaiting => of_core / 8,
            Class::ResponsesSlow => of_core / TOTAL_SHARES * class_shares(Class::Responses) / 2,
            _ if class.is_of_connections() => part(of_core),
            Class::TailCache if !is_shard => of_core / TOTAL_SHARES * NETWORK_CORE_CACHE_SHARES,
            _ if !is_shard => 0,
            Class::Partitions => bytes_for_partitions(of_shard) as u64,
            Class::TailCache => part(of_shard) - self.given_up_by_shard(NETWORK_CORE_CACHE_SHARES),
            Class::Undrained => part(of_shard),
            _ => part(of_shard.max(MIN_MEMORY_PER_CORE)),
        }
    }

    /// Returns the part of the node's memory that a shard or a network core has, in bytes.
    fn core_bytes(self, is_shard: bool) -> u64 {
        let of_connections: u64 = Class::ALL.into_iter().filter(|it| it.is_of_connections()).map(class_shares).sum();
        let shares = of_connections + NETWORK_CORE_CACHE_SHARES + TOTAL_SHARES / POOL_SHARE;
        match is_shard {
            true => (self.bytes / self.shards as u64 - self.given_up_by_shard(shares)).max(MIN_MEMORY_PER_CORE),
            false => self.per_serving_core().max(MIN_MEMORY_PER_CORE) / TOTAL_SHARES * shares,
        }
    }
}

/// One core's memory limits and usage for each category of use (`Class`). Clones share the same budget.
#[derive(Clone)]
pub struct MemoryBudget(Rc<CoreBudget>);

struct CoreBudget {
    classes: [ClassBudget; Class::ALL.len()],
    allowance: RefCell<Allowance>,
    /// The number of shards that share `allowance`.
    cores: Cell<usize>,
    /// The core's part of the node's memory, in bytes.
    bytes: usize,
    /// The bytes of this shard's tail cache that the network cores have. Classes that are not optional may still borrow
    /// them, so that network cores do not lower their limits. That overcommits less than a 16th of the node's memory.
    ceded_cache_bytes: usize,
    next_place: Cell<u64>,
    /// The bytes in use in the classes that are neither caches nor long-lived state.
    transient_bytes: Cell<usize>,
}

#[derive(Default)]
struct ClassBudget {
    limit: usize,
    /// The part of `limit` that a crowded node does not grant. Each change of `used` updates it, so the wait queue and
    /// the reservations always see the same limit.
    withheld: Cell<usize>,
    used: Cell<usize>,
    /// The number of reservations that currently hold at least one byte of this budget.
    holders: Cell<usize>,
    /// The reservations waiting for memory.
    queue: WaitQueue,
    /// True while a reservation holds the *overdraft*: the right to exceed this memory budget's limit. Only one can
    /// hold it at a time. It lets one task proceed when all would otherwise wait for each other's memory.
    overdraft_taken: Cell<bool>,
    /// The total size in bytes of the reservation that holds the *overdraft*, or 0 if none does. The overdraft is the
    /// right to exceed this memory budget's limit. It lets one task proceed when all would otherwise wait for each
    /// other's memory.
    overdraft_bytes: Cell<usize>,
}

impl MemoryBudget {
    /// Creates a core's memory budget by dividing `memory_bytes` among categories such as requests and responses.
    ///
    /// A value below [`MIN_MEMORY_PER_CORE`] is raised to that minimum, except when sizing these two categories:
    /// - cached record batches
    /// - batches waiting to be written to a segment file
    pub fn new(memory_bytes: u64) -> MemoryBudget {
        MemoryBudget::of_core(NodeMemory { bytes: memory_bytes, shards: 1, network_cores: 0 }, true)
    }

    /// Creates the budget of a shard of `node`, or of one of its network cores. See [`MemoryBudget::new`].
    pub fn of_core(node: NodeMemory, is_shard: bool) -> MemoryBudget {
        let limits = Class::ALL.map(|class| node.limit(class, is_shard) as usize);
        let ceded_cache_bytes = if is_shard { node.given_up_by_shard(NETWORK_CORE_CACHE_SHARES) as usize } else { 0 };
        let budget = MemoryBudget::with_limits(limits, node.core_bytes(is_shard) as usize, ceded_cache_bytes);
        budget.join(Allowance::new(node.per_serving_core()), 1);
        budget
    }

    fn with_limits(limits: [usize; Class::ALL.len()], bytes: usize, ceded_cache_bytes: usize) -> MemoryBudget {
        let classes = limits.map(|limit| ClassBudget { limit, ..ClassBudget::default() });
        let allowance = RefCell::new(Allowance::new(0));
        MemoryBudget(Rc::new(CoreBudget {
            classes,
            allowance,
            cores: Cell::new(1),
            bytes,
            ceded_cache_bytes,
            next_place: Cell::new(0),
            transient_bytes: Cell::new(0),
        }))
    }

    /// Makes this core share `allowance` with the others of a node that has `cores` shards. Until then,
    /// the core has an allowance of its own.
    #[inline]
    pub fn join(&self, allowance: Allowance, cores: usize) {
        let pinned = Class::ALL.into_iter().filter(|class| class.is_pinned());
        allowance.resize_pinned(0, pinned.map(|class| self.used(class)).sum());
        self.0.allowance.replace(allowance);
        self.0.cores.set(cores);
    }

    /// Returns the node's allowance for oversized uses of memory.
    #[inline]
    pub fn allowance(&self) -> Allowance {
        self.0.allowance.borrow().clone()
    }

    /// Returns the size in bytes above which one use of memory is *oversized*, and needs a permit from
    /// [`MemoryBudget::allowance`]: a 32nd of the core's memory, and at least 2 MiB.
    #[inline]
    pub fn oversized_bytes(&self) -> usize {
        let share_bytes = self.of(Class::Responses).limit / class_shares(Class::Responses) as usize;
        (2 * share_bytes).max(MIN_OVERSIZED_BYTES)
    }

    /// Returns the size in bytes above which the state of a compressor or decompressor is oversized. It is above the
    /// window of zstd's default level, and a core has only a few such states.
    #[inline]
    pub fn oversized_codec_bytes(&self) -> usize {
        2 * self.oversized_bytes()
    }

    /// Returns the bytes that oversized uses and the other classes leave for this core's log tails and pooled buffers,
    /// or `None` if the node has no oversized use.
    #[inline]
    pub fn left_for_caches(&self) -> Option<usize> {
        let oversized = Some(self.0.allowance.borrow().used()).filter(|used| *used > 0)?;
        let of_node = (oversized + PROCESS_OVERHEAD_BYTES) / self.0.cores.get();
        let of_core = self.total() - self.used(Class::TailCache) - self.used(Class::Undrained);
        Some(self.0.bytes.saturating_sub(of_node + of_core))
    }

    /// Returns the current limit in bytes for the memory category `class`. The limit can vary, because some categories
    /// borrow memory from the cache of recent batches.
    #[inline]
    pub fn limit(&self, class: Class) -> usize {
        let own = self.of(class).limit;
        match class {
            Class::TailCache => own.saturating_sub(self.lent(None)),
            Class::DiskReads => {
                let is_idle = self.0.allowance.borrow().used() == 0;
                let idle = if is_idle { self.idle_bytes().min(self.max_cache_bytes()) } else { 0 };
                (idle / DISK_READS_DIVISOR).max(self.min_disk_read_bytes())
            }
            _ if class.may_borrow() => {
                let ceded = if class.is_optional() { 0 } else { self.0.ceded_cache_bytes };
                own + (self.of(Class::TailCache).limit + ceded).saturating_sub(self.lent(Some(class)))
            }
            _ => own - self.of(class).withheld.get(),
        }
    }

    /// Halves the limit of `class` if the node is crowded, and otherwise restores it. The class keeps the limit that it
    /// has on the smallest core, which fits batches of the default maximum size.
    fn update_withheld(&self, class: Class) {
        let budget = self.of(class);
        let min_limit = (MIN_MEMORY_PER_CORE / TOTAL_SHARES * class_shares(class)) as usize;
        let max_withheld = budget.limit.saturating_sub(min_limit).min(budget.limit / 2);
        budget.withheld.set(if self.0.allowance.borrow().is_crowded() { max_withheld } else { 0 });
    }

    /// Returns the bytes that the log tails and the cached disk reads may hold together. It matters on a small node, where
    /// the program itself takes much of the memory.
    fn max_cache_bytes(&self) -> usize {
        let when_idle = (self.0.bytes / 5 * 4).saturating_sub(PROCESS_OVERHEAD_BYTES / self.0.cores.get());
        when_idle.min(self.left_by_classes())
    }

    /// Returns the bytes that the program and all other classes leave for this shard's caches.
    fn left_by_classes(&self) -> usize {
        let transient = self.0.transient_bytes.get();
        let freed = transient.min(MAX_FREED_BYTES / self.0.cores.get());
        self.left_by_state().saturating_sub(transient + freed)
    }

    /// Wakes the caches if the other classes have grown into their memory. An unused cache would not notice that.
    fn wake_excess_caches(&self) {
        let cached = self.used(Class::TailCache) + self.used(Class::DiskReads);
        let is_excess = |limit: usize| cached > limit + self.share_bytes();
        if is_excess(self.left_by_classes()) && is_excess(self.bytes_for_tails() + self.limit(Class::DiskReads)) {
            self.0.allowance.borrow().wake_caches();
        }
    }

    /// Returns the bytes that this shard's tails keep when it lends the rest to other shards.
    pub fn min_tail_bytes(&self) -> usize {
        let left = self.left_by_classes().saturating_sub(self.min_disk_read_bytes());
        self.bytes_for_undrained().min(left.max(MIN_UNDRAINED_SHARES * self.share_bytes()))
    }

    /// Returns the bytes that the program, the buffer pool and long-lived state leave of this shard's memory. Each shard
    /// is charged an equal part of the whole node's state, including that of the network cores.
    fn left_by_state(&self) -> usize {
        let program = (PROCESS_OVERHEAD_BYTES / self.0.cores.get()).min(self.0.bytes / 2);
        let state = self.0.allowance.borrow().pinned_bytes() / self.0.cores.get();
        self.0.bytes.saturating_sub(program + self.0.bytes / POOL_SHARE as usize + state)
    }

    fn min_disk_read_bytes(&self) -> usize {
        (self.left_by_classes() / DISK_READS_DIVISOR)
            .clamp(self.share_bytes(), MIN_DISK_READ_SHARES * self.share_bytes())
    }

    /// Returns the limit of [`Class::Undrained`], or less while long-lived state leaves too little for it. Requests do
    /// not lower it, because they may be waiting for this memory.
    #[inline]
    pub fn bytes_for_undrained(&self) -> usize {
        let left = self.left_by_state().saturating_sub(MIN_DISK_READ_SHARES * self.share_bytes());
        self.of(Class::Undrained).limit.min(left.max(MIN_UNDRAINED_SHARES * self.share_bytes()))
    }

    /// Returns the bytes that this core contributes to the node's [`CachePool`]. They are the sum of:
    ///
    /// - the read cache's limit;
    /// - the limit for records not yet written to segments;
    /// - part of the core's unused memory.
    ///
    /// The last term is capped at the read cache's limit, because unused memory is overestimated on a core with very little
    /// memory.
    pub fn bytes_for_tails(&self) -> usize {
        let own = self.limit(Class::TailCache);
        let undrained = self.bytes_for_undrained();
        let all = own + undrained + (self.idle_bytes() / TAIL_IDLE_MEMORY_DIVISOR).min(own);
        all.min(self.max_cache_bytes() - self.max_cache_bytes() / DISK_READS_DIVISOR).max(self.min_tail_bytes())
    }

    /// Returns how many bytes the record batch cache has lent from its budget to other memory categories. Loans to the
    /// category `excluded`, if given, are not counted.
    fn lent(&self, excluded: Option<Class>) -> usize {
        let states = Class::ALL.into_iter().filter(|class| class.may_borrow() && Some(*class) != excluded);
        // Optimizations must not lower the limits of groups, transactions or compaction. They stop borrowing instead.
        let states = states.filter(|class| !class.is_optional() || excluded.is_none_or(Class::is_optional));
        let of_states = states.map(|class| self.used(class).saturating_sub(self.of(class).limit)).sum::<usize>();
        // Capped at half: with that many connections, most other classes are largely unused.
        let of_connections = self.used(Class::Connections).min(self.of(Class::TailCache).limit / 2);
        self.used(Class::Partitions) + of_connections + of_states
    }

    /// Returns the bytes currently reserved in the memory category `class`.
    #[inline]
    pub fn used(&self, class: Class) -> usize {
        self.of(class).used.get()
    }

    /// Returns the number of reservations that hold at least one byte in the memory category `class`.
    #[inline]
    pub fn holders(&self, class: Class) -> usize {
        self.of(class).holders.get()
    }

    /// Returns the bytes that can still be reserved in the memory category `class`.
    #[inline]
    pub fn available(&self, class: Class) -> usize {
        let in_class = self.limit(class).saturating_sub(self.used(class));
        if class.is_pinned() { in_class.min(self.0.allowance.borrow().left_for_state().unwrap_or(0)) } else { in_class }
    }

    /// Returns false while oversized uses leave no memory for new long-lived state, such as a connection.
    #[inline]
    pub fn admits_state(&self) -> bool {
        self.0.allowance.borrow().left_for_state().is_some()
    }

    /// Returns how many bytes are budgeted for requests, responses and similar uses, but currently unused. The record
    /// batch cache may borrow some of this idle memory.
    ///
    /// The budgets for record batches themselves, whether cached or waiting to be written to a segment, are not
    /// included.
    pub fn idle_bytes(&self) -> usize {
        let is_other = |class: &Class| {
            !matches!(class, Class::TailCache | Class::Undrained | Class::Partitions | Class::Connections)
                && !matches!(class, Class::ResponsesWaiting | Class::ResponsesSlow)
        };
        let others = Class::ALL.into_iter().filter(is_other);
        others.map(|class| self.of(class).limit.saturating_sub(self.used(class))).sum()
    }

    /// Returns the bytes currently reserved across all memory categories.
    #[inline]
    pub fn total(&self) -> usize {
        Class::ALL.iter().map(|class| self.used(*class)).sum()
    }

    /// Returns true if any task is waiting to reserve memory in the category `class`.
    #[inline]
    pub fn has_waiters(&self, class: Class) -> bool {
        !self.of(class).queue.is_empty()
    }

    /// Returns the place behind all tasks that have waited for memory so far; see [`Reservation::grow_or_overdraw_from`].
    #[inline]
    pub fn next_place(&self) -> Place {
        Place(self.0.next_place.replace(self.0.next_place.get() + 1))
    }

    /// Returns the memory categories that are over their limit, which [`Reservation::force_resize`] can cause.
    ///
    /// A category is not reported if its excess is allowed, as it is in these cases:
    /// - The category has only one reservation, which may then be of any size.
    /// - The excess comes from the one reservation that is exempt from the limit. That exemption keeps tasks from
    ///   deadlocking on each other's memory.
    #[inline]
    pub fn exceeded(&self) -> Vec<Class> {
        Class::ALL.into_iter().filter(|class| !self.of(*class).is_within(self.limit(*class))).collect()
    }

    /// Reserves `bytes` in the memory category `class`, or returns `None` if that would require waiting.
    #[inline]
    pub fn try_reserve(&self, class: Class, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.empty_reservation(class);
        reservation.try_grow(bytes).then_some(reservation)
    }

    /// Reserves `bytes` in the memory category `class`, waiting until they are available.
    #[cfg(test)]
    pub(crate) async fn reserve(&self, class: Class, bytes: usize) -> Reservation {
        let mut reservation = self.empty_reservation(class);
        reservation.grow(bytes).await;
        reservation
    }

    /// Returns a reservation of zero bytes in the memory category `class`, to be grown later.
    #[inline]
    pub fn empty_reservation(&self, class: Class) -> Reservation {
        Reservation::empty(self.clone(), class)
    }

    /// Returns a 64th of the core's memory, in bytes.
    #[inline]
    pub fn share_bytes(&self) -> usize {
        self.0.bytes / TOTAL_SHARES as usize
    }

    fn of(&self, class: Class) -> &ClassBudget {
        &self.0.classes[class.index()]
    }
}

impl ClassBudget {
    fn is_within(&self, limit: usize) -> bool {
        let overdraft_bytes = self.overdraft_bytes.get();
        // Withheld bytes may have been granted earlier.
        let limit = limit + self.withheld.get();
        self.used.get() - overdraft_bytes <= limit || self.holders.get() - usize::from(overdraft_bytes > 0) <= 1
    }

    /// Wakes the tasks that are waiting for memory from this budget and whose requests can now be granted.
    fn wake_waiters(&self) {
        if !self.queue.is_empty() {
            self.queue.wake(self.capacity());
        }
    }

    fn capacity(&self) -> Capacity {
        Capacity {
            limit: self.limit - self.withheld.get(),
            used: self.used.get(),
            has_single_holder: self.holders.get() <= 1,
            overdraft_is_free: !self.overdraft_taken.get(),
        }
    }
}
