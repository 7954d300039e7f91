//! Runtime for the share partitions (KIP-932) whose logs this core owns.
//!
//! A [`SharePartition`] is the state machine. This module reads its records, persists its changes through the share
//! coordinator and expires its acquisition locks. The state is loaded from the share coordinator on first use.
//!
//! The share partitions are charged to the memory for groups. Once they hold half of its limit, no further one is
//! loaded, and each delivers new records only when it has none in flight. At the full limit, their ranges no longer
//! split.
//!
//! Invariants:
//! - An acknowledgement completes only when the share coordinator has the change on stable storage.
//! - The result of a write is never applied to a share partition that has since been unloaded; each load has its own
//!   id.
//! - Every event that may make records available marks the watchers of the share partition or of its log.

mod acknowledge;
mod acquire;
mod dead_letters;
mod loading;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_coordinator::fetching::watch::WatchList;
use engine_coordinator::sharing::partition::{SharePartition, SharePartitionConfig};
use engine_metadata::configs::resource_configs::{self, ResourceKind};
use engine_metadata::dead_letters::DeadLetterQueue;
use engine_metadata::features;
use engine_runtime::io::Instant;
use engine_runtime::io::local::Notify;
use engine_runtime::limits::{MAX_SHARE_RANGES, SHARE_EVICTION_INTERVAL, SHARE_IDLE_TIMEOUT, SHARE_LOAD_RETRY_DELAY};
use engine_runtime::memory::heap::{block_bytes, entry_bytes, node_bytes};
use engine_runtime::memory::{Class, Reservation};
use engine_runtime::stats::limits::Limit;
use wire::protocol::ErrorCode;

use self::dead_letters::{Attempts, Outbox};
use super::context::ShardContext;
use super::context::upcalls::{RequestRouter, Upcall};
use super::fetch::Fetcher;
use super::message::PartitionId;

/// Granularity of lock expiry: an acquisition lock may last this much longer than configured.
const LOCK_EXPIRY_GRANULARITY: Duration = Duration::from_millis(100);

/// Memory of a share partition's entry in the maps and of its empty list of watchers, in bytes.
const ENTRY_BYTES: usize = size_of::<Entry>()
    + WatchList::EMPTY_BYTES
    + entry_bytes::<PartitionId, BTreeMap<String, Box<Entry>>>()
    + 2 * node_bytes::<String, Box<Entry>>();
/// Memory of the task that loads a share partition and of its request, in bytes, without the group id.
const LOAD_BYTES: usize = 2 << 10;

/// The share partitions of one core.
pub struct Shares {
    context: Rc<ShardContext>,
    fetcher: Rc<Fetcher>,
    router: Upcall<dyn RequestRouter>,
    entries: RefCell<BTreeMap<PartitionId, BTreeMap<String, Box<Entry>>>>,
    /// The sum of the entries' `charged_bytes`.
    reservation: RefCell<Reservation>,
    last_load: Cell<u64>,
    /// When the timer that expires share consumers' record locks will next fire, in monotonic milliseconds. `None` if
    /// it is not armed for any lock.
    armed_ms: Cell<Option<u64>>,
    /// Wakes the lock expiry task when an acquisition lock will expire before the time that the task is sleeping until.
    notify: Notify,
    outbox: Outbox,
}

struct Entry {
    /// An id that changes each time the share partition is loaded, so that results of operations started before a
    /// reload can be ignored.
    load: u64,
    state: State,
    watchers: WatchList,
    last_used: Instant,
    /// The offset at which a read for this share partition last found corrupt records, and the time when they were
    /// first found. `None` if none were found. The share group waits only a limited time for such records to be
    /// repaired.
    corruption: Option<(i64, Instant)>,
    /// The result of [`Entry::memory_bytes`] after the last change.
    charged_bytes: usize,
    /// `Some` while the share partition is in the outbox of dead letters, or its dead letters are being written.
    dead_letters: Option<Attempts>,
}

enum State {
    Loading,
    Active(SharePartition),
    /// Loading failed. The next request gets this error, after which the share partition is loaded again.
    Failed(ErrorCode),
}

impl Entry {
    fn memory_bytes(&self, group: &str) -> usize {
        let state_bytes = match &self.state {
            State::Loading => LOAD_BYTES + 2 * block_bytes(group.len()),
            State::Active(machine) => machine.memory_bytes(),
            State::Failed(_) => 0,
        };
        let outbox_bytes = self.dead_letters.as_ref().map_or(0, |_| Outbox::entry_bytes(group));
        ENTRY_BYTES + block_bytes(group.len()) + state_bytes + outbox_bytes
    }

    fn wake(&mut self) {
        if planted!(LostMarkOfReleasedRecords) {
            return;
        }
        self.watchers.mark_all();
    }
}

impl Shares {
    pub(crate) fn new(context: &Rc<ShardContext>, fetcher: &Rc<Fetcher>, router: &Upcall<dyn RequestRouter>) -> Shares {
        Shares {
            context: context.clone(),
            fetcher: fetcher.clone(),
            router: router.clone(),
            entries: RefCell::default(),
            reservation: RefCell::new(context.memory_budget.empty_reservation(Class::Groups)),
            last_load: Cell::default(),
            armed_ms: Cell::default(),
            notify: Notify::default(),
            outbox: Outbox::default(),
        }
    }

    fn with<T>(&self, id: PartitionId, group: &str, action: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(&id)?.get_mut(group)?;
        let result = action(entry);
        let bytes = entry.memory_bytes(group);
        self.charge(entry, bytes);
        Some(result)
    }

    /// Sets the memory that is charged for `entry` to `bytes`.
    fn charge(&self, entry: &mut Entry, bytes: usize) {
        let before = std::mem::replace(&mut entry.charged_bytes, bytes);
        if before != bytes {
            let mut reservation = self.reservation.borrow_mut();
            let total = reservation.bytes() - before + bytes;
            reservation.force_resize(total);
        }
    }

    /// Returns true if the share partitions hold less than the limit for groups divided by `divisor`.
    fn holds_less_than_part(&self, divisor: usize) -> bool {
        self.reservation.borrow().bytes() < self.context.memory_budget.limit(Class::Groups) / divisor
    }

    fn with_active<T>(&self, id: PartitionId, group: &str, action: impl FnOnce(&mut SharePartition) -> T) -> Option<T> {
        self.with(id, group, |entry| match &mut entry.state {
            State::Active(machine) => Some(action(machine)),
            State::Loading | State::Failed(_) => None,
        })?
    }

    /// Unloads a share partition and wakes its waiting fetches so that they retry.
    fn unload(&self, id: PartitionId, group: &str) {
        let mut entries = self.entries.borrow_mut();
        let Some(groups) = entries.get_mut(&id) else { return };
        if let Some(mut entry) = groups.remove(group) {
            self.charge(&mut entry, 0);
            entry.wake();
        }
        if groups.is_empty() {
            entries.remove(&id);
        }
    }

    /// Unloads the share partitions of all groups on partition `id` and wakes their waiting fetches.
    pub(super) fn close(&self, id: PartitionId) {
        for mut entry in self.entries.borrow_mut().remove(&id).into_iter().flat_map(BTreeMap::into_values) {
            self.charge(&mut entry, 0);
            entry.wake();
        }
    }

    /// Ensures that the task that expires share consumers' record locks wakes up for a lock that ends at `deadline_ms`.
    /// Does nothing for `None`.
    fn schedule_expiry(&self, deadline_ms: Option<u64>) {
        if deadline_ms.is_some_and(|deadline| self.armed_ms.get().is_none_or(|armed| deadline < armed)) {
            self.notify.notify();
        }
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        let entries = self.entries.borrow();
        let active = entries.values().flat_map(BTreeMap::values).filter_map(|entry| match &entry.state {
            State::Active(machine) => machine.next_deadline_ms(),
            State::Loading | State::Failed(_) => None,
        });
        active.min()
    }

    /// Publishes the number of offset ranges of the largest share partition, under the name of its group. Also
    /// publishes the number of share partitions whose dead letters cannot be written.
    pub(super) fn sample_limits(&self) {
        let entries = self.entries.borrow();
        let ranges = entries.values().flatten().filter_map(|(group, entry)| match &entry.state {
            State::Active(machine) => Some((machine.ranges(), group.as_str())),
            State::Loading | State::Failed(_) => None,
        });
        self.context.io.stats().limits[Limit::SharePartitionRanges].sample_largest(ranges.max(), MAX_SHARE_RANGES);
        let attempts = entries.values().flat_map(BTreeMap::values).filter_map(|entry| entry.dead_letters.as_ref());
        let stalled = attempts.filter(|it| it.is_stalled).count();
        self.context.io.stats().dead_letters.stalled_partitions.set(stalled as i64);
    }

    fn keys(&self, filter: impl Fn(&Entry) -> bool) -> Vec<(PartitionId, String)> {
        let entries = self.entries.borrow();
        let all = entries.iter().flat_map(|(id, groups)| groups.iter().map(|(group, entry)| (*id, group, entry)));
        all.filter(|(.., entry)| filter(entry)).map(|(id, group, _)| (id, group.clone())).collect()
    }
}

/// A share group's effective settings: its group configs, falling back to the broker defaults.
struct GroupRules {
    rules: SharePartitionConfig,
    read_committed: bool,
}

impl Shares {
    fn share_rules(&self, group: &str) -> GroupRules {
        let image = self.context.image.borrow().clone();
        let values = image.broker_values(&self.context.settings);
        let none = BTreeMap::new();
        let settings = image.resource_configs.get(&(ResourceKind::Group, group.to_owned())).unwrap_or(&none);
        let number = |name| resource_configs::number(name, settings, &values);
        let renewal = settings.get("share.renew.acknowledge.enable");
        let isolation = settings.get("share.isolation.level").map(|level| level.trim());
        GroupRules {
            rules: SharePartitionConfig {
                max_deliveries: i16::try_from(number("share.delivery.count.limit")).unwrap_or(i16::MAX),
                max_in_flight: if self.holds_less_than_part(2) && self.context.memory_budget.admits_state() {
                    number("share.partition.max.record.locks")
                } else {
                    1
                },
                has_dead_letter_queue: features::level(&image, features::SHARE_VERSION) >= 2
                    && DeadLetterQueue::of(&image, group).is_some(),
                may_grow: self.holds_less_than_part(1),
                lock_ms: u64::try_from(number("share.record.lock.duration.ms")).unwrap_or(0),
                may_renew: renewal.is_none_or(|enable| enable.trim().eq_ignore_ascii_case("true")),
            },
            read_committed: isolation == Some("read_committed"),
        }
    }
}

/// Lock expiry and unloading of idle share partitions.
impl Shares {
    /// Task that expires acquisition locks and unloads idle share partitions. Never returns.
    pub(super) async fn run_share_timers(self: &Rc<Self>) {
        let mut last_idle_check = self.context.io.now();
        loop {
            let seen = self.notify.generation();
            let now = self.context.io.now();
            self.expire_share_locks(now.ms());
            if now.since(last_idle_check) >= SHARE_EVICTION_INTERVAL {
                last_idle_check = now;
                self.unload_idle_shares(now);
            }
            let next_idle_check = last_idle_check + SHARE_EVICTION_INTERVAL;
            let deadline_ms = self.next_deadline_ms();
            self.armed_ms.set(deadline_ms);
            let deadline = deadline_ms.map(|at| Instant(at.saturating_mul(1_000_000)));
            // Limit the wakeup rate, because each iteration scans all share partitions.
            let until = deadline
                .map_or(next_idle_check, |deadline| deadline.min(next_idle_check))
                .max(now + LOCK_EXPIRY_GRANULARITY);
            self.context.io.timeout_at(until, self.notify.notified_since(seen)).await;
        }
    }

    fn expire_share_locks(self: &Rc<Self>, now_ms: u64) {
        let is_due = |entry: &Entry| match &entry.state {
            State::Active(machine) => machine.next_deadline_ms().is_some_and(|deadline| deadline <= now_ms),
            State::Loading | State::Failed(_) => false,
        };
        for (id, group) in self.keys(is_due) {
            let rules = self.share_rules(&group).rules;
            let change = self.with(id, &group, |entry| match &mut entry.state {
                State::Active(machine) => machine.expire(now_ms, &rules).map(|write| (entry.load, write)),
                State::Loading | State::Failed(_) => None,
            });
            if let Some(Some((load, write))) = change {
                self.persist_in_background(id, group, load, write);
            }
        }
    }

    fn unload_idle_shares(&self, now: Instant) {
        let is_idle = |entry: &Entry| match &entry.state {
            State::Active(machine) => now.since(entry.last_used) >= SHARE_IDLE_TIMEOUT && machine.is_idle(),
            State::Loading => false,
            // Failed entries must expire too, because any client can name groups that do not exist.
            State::Failed(_) => now.since(entry.last_used) >= SHARE_LOAD_RETRY_DELAY,
        };
        // A watcher may belong to an abandoned session. Unloading marks it, so an active member loads the state again.
        for (id, group) in self.keys(is_idle) {
            self.unload(id, &group);
        }
    }
}
