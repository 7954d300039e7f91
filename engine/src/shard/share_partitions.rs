//! The share partitions whose logs this core owns: reads, waits, locks and what is recorded of them.
//!
//! A [`SharePartition`] decides; here its records are read, its changes are sent to the share coordinator, and time
//! passes. It is loaded from the share coordinator when it is first asked for. Invariants: whoever acknowledges is
//! answered when the share coordinator has the change on stable storage; a share partition that was thrown away is
//! never told of a change's end (each load has a number); whoever waits is woken by everything that may give it
//! records, and by nothing else twice.

mod acknowledge;
mod acquire;
mod loading;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::context::ShardContext;
use super::fetch::Fetcher;
use super::message::PartitionId;
use super::purgatory::Readers;
use super::upcalls::{RequestRouter, Upcall};
use crate::io::local::Bell;
use crate::io::{Class, Instant};
use crate::limits::{SHARE_FAILED, SHARE_IDLE, SHARE_LOOK_AROUND};
use crate::metadata::configs::resource_configs::{self, ResourceKind};
use crate::protocol::ErrorCode;
use crate::sharing::partition::{Rules, SharePartition};

/// How much longer than it should a lock may last.
const LOCKS_END_WITHIN: Duration = Duration::from_millis(100);

/// The share partitions of one core.
pub(crate) struct Shares {
    context: Rc<ShardContext>,
    fetcher: Rc<Fetcher>,
    router: Upcall<dyn RequestRouter>,
    entries: RefCell<BTreeMap<PartitionId, BTreeMap<String, Entry>>>,
    last_load: Cell<u64>,
    /// When the task that ends locks will look at them, if it will.
    armed_ms: Cell<Option<u64>>,
    /// Rings when it must look earlier.
    bell: Bell,
}

struct Entry {
    /// Tells one life of it from the next.
    load: u64,
    state: State,
    waiters: Rc<Readers>,
    used: Instant,
    /// Where it has last met damage, and since when.
    damage: Option<(i64, Instant)>,
}

enum State {
    Loading,
    Active(SharePartition),
    /// It could not be loaded; the next who asks is told, and it is loaded anew.
    Failed(ErrorCode),
}

impl Entry {
    fn wake(&mut self) {
        self.waiters.answer_all();
    }
}

impl Shares {
    pub(crate) fn new(context: &Rc<ShardContext>, fetcher: &Rc<Fetcher>, router: &Upcall<dyn RequestRouter>) -> Shares {
        Shares {
            context: context.clone(),
            fetcher: fetcher.clone(),
            router: router.clone(),
            entries: RefCell::default(),
            last_load: Cell::default(),
            armed_ms: Cell::default(),
            bell: Bell::default(),
        }
    }

    fn with<T>(&self, id: PartitionId, group: &str, act: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.entries.borrow_mut().get_mut(&id)?.get_mut(group).map(act)
    }

    fn with_active<T>(&self, id: PartitionId, group: &str, act: impl FnOnce(&mut SharePartition) -> T) -> Option<T> {
        self.with(id, group, |entry| match &mut entry.state {
            State::Active(machine) => Some(act(machine)),
            State::Loading | State::Failed(_) => None,
        })?
    }

    /// Throws a share partition away; who waits for it asks anew.
    fn forget_one(&self, id: PartitionId, group: &str) {
        let mut entries = self.entries.borrow_mut();
        let Some(groups) = entries.get_mut(&id) else { return };
        if let Some(mut entry) = groups.remove(group) {
            entry.wake();
        }
        if groups.is_empty() {
            entries.remove(&id);
        }
    }

    /// The partition leaves this core.
    pub(super) fn close(&self, id: PartitionId) {
        for mut entry in self.entries.borrow_mut().remove(&id).into_iter().flat_map(BTreeMap::into_values) {
            entry.wake();
        }
    }

    /// A lock ends then.
    fn expect(&self, deadline_ms: Option<u64>) {
        if deadline_ms.is_some_and(|deadline| self.armed_ms.get().is_none_or(|armed| deadline < armed)) {
            self.bell.ring();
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

    fn keys(&self, of: impl Fn(&Entry) -> bool) -> Vec<(PartitionId, String)> {
        let entries = self.entries.borrow();
        let all = entries.iter().flat_map(|(id, groups)| groups.iter().map(|(group, entry)| (*id, group, entry)));
        all.filter(|(.., entry)| of(entry)).map(|(id, group, _)| (id, group.clone())).collect()
    }
}

/// What a group has set, or the broker for all.
struct GroupRules {
    rules: Rules,
    read_committed: bool,
}

impl Shares {
    fn share_rules(&self, group: &str) -> GroupRules {
        let image = self.context.image.borrow().clone();
        let values = image.broker_values(&self.context.settings);
        let none = BTreeMap::new();
        let settings = image.resource_configs.get(&(ResourceKind::Group, group.to_owned())).unwrap_or(&none);
        let number = |name| values.number(name);
        let lock_ms = resource_configs::number("share.record.lock.duration.ms", settings, &values);
        let isolation = settings.get("share.isolation.level").map(|level| level.trim());
        GroupRules {
            rules: Rules {
                max_deliveries: i16::try_from(number("group.share.delivery.count.limit")).unwrap_or(i16::MAX),
                max_in_flight: number("group.share.partition.max.record.locks"),
                lock_ms: u64::try_from(lock_ms).unwrap_or(0),
            },
            read_committed: isolation == Some("read_committed"),
        }
    }
}

/// Time passes.
impl Shares {
    /// Ends locks when they are due, and throws away what nobody uses, for ever.
    pub(super) async fn keep_share_locks(self: &Rc<Self>) {
        let mut looked_around = self.context.io.now();
        loop {
            let seen = self.bell.rings();
            let now = self.context.io.now();
            self.expire_share_locks(now.ms());
            if now.since(looked_around) >= SHARE_LOOK_AROUND {
                looked_around = now;
                self.forget_idle_shares(now);
            }
            let around = looked_around + SHARE_LOOK_AROUND;
            let deadline_ms = self.next_deadline_ms();
            self.armed_ms.set(deadline_ms);
            let deadline = deadline_ms.map(|at| Instant(at.saturating_mul(1_000_000)));
            // Each look costs as much as there are share partitions.
            let until = deadline.map_or(around, |deadline| deadline.min(around)).max(now + LOCKS_END_WITHIN);
            futures_lite::future::or(self.context.io.sleep_until(until), self.bell.rung_since(seen)).await;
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
                let this = self.clone();
                // A failure is logged there, and changes nothing for the records.
                self.context.io.spawn(Class::Foreground, async move {
                    let _ = this.persist(id, group, load, write).await;
                });
            }
        }
    }

    fn forget_idle_shares(&self, now: Instant) {
        let is_idle = |entry: &Entry| match &entry.state {
            State::Active(machine) => now.since(entry.used) >= SHARE_IDLE && machine.is_idle(),
            State::Loading => false,
            // Anybody may ask for groups that there are not.
            State::Failed(_) => now.since(entry.used) >= SHARE_FAILED,
        };
        for (id, group) in self.keys(|entry| is_idle(entry) && entry.waiters.is_empty()) {
            self.forget_one(id, &group);
        }
    }
}
