//! Compares the reports of the running brokers with each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_metadata::degraded::SlowCause;

use super::report::{Delay, HealthReport, MAX_LISTED_PEERS, Reports};

/// Two delays are comparable if they differ by at most this factor.
const COMPARABLE_FACTOR: u32 = 4;
/// A slow disk takes this many times longer than one with a similar load.
const SLOW_DISK_FACTOR: f64 = 8.0;
/// A load is similar to another if it is at most this many times as high.
const SIMILAR_LOAD_FACTOR: f64 = 1.3;
/// Below this many bytes per second, a disk is rarely busy, and a comparable load counts as similar.
const MIN_BUSY_DISK_RATE: f64 = 4e6;
/// The fewest bytes per second that are taken for the copy of a backlog.
const MIN_COPY_RATE: f64 = 250e3;
/// No healthy network is busy with fewer bytes per second.
const MIN_BUSY_NETWORK_RATE: f64 = 1e6;
/// A broker is slow only if commits have waited for it for this long in the window.
const MIN_COMMIT_WAIT: Duration = Duration::from_millis(200);

/// The reports of the brokers that are unfenced and have any.
pub(super) struct Evidence<'a> {
    brokers: BTreeMap<i32, &'a Reports>,
    /// The delays of the probed links, by the two broker ids in ascending order.
    links: BTreeMap<[i32; 2], Delay>,
}

impl<'a> Evidence<'a> {
    pub(super) fn new(brokers: BTreeMap<i32, &'a Reports>) -> Evidence<'a> {
        let mut links = BTreeMap::<_, Delay>::new();
        for (&id, reports) in &brokers {
            let peers = BTreeSet::from_iter(reports.iter().flat_map(|it| it.probe_delays.keys().copied()));
            for (peer, other) in peers.into_iter().filter_map(|peer| Some((peer, brokers.get(&peer)?))) {
                let delay = reports.delay(&|it| it.probe_delays.get(&peer).copied().unwrap_or_default());
                let link = links.entry([id.min(peer), id.max(peer)]).or_default();
                *link = unless_paused(unless_paused(delay, reports), other).max(*link);
            }
        }
        Evidence { brokers, links }
    }

    /// Returns the delay of broker `id` that has `cause`. For the network, it is that of the worst link.
    pub(super) fn delay(&self, id: i32, cause: SlowCause) -> Delay {
        let Some(reports) = self.brokers.get(&id) else { return Delay::default() };
        match cause {
            SlowCause::Pauses => reports.delay(&|it| it.paused),
            SlowCause::Disk => unless_paused(reports.delay(&|it| it.overdue), reports),
            SlowCause::Network => self.links_of(id).map(|(_, delay)| delay).max().unwrap_or_default(),
        }
    }

    /// Like [`Evidence::delay`], without the links to the brokers in `named`, which account for those delays.
    pub(super) fn own_delay(&self, id: i32, cause: SlowCause, named: &BTreeSet<i32>) -> Delay {
        if cause != SlowCause::Network {
            return self.delay(id, cause);
        }
        self.links_of(id).filter(|(peer, _)| !named.contains(peer)).map(|(_, delay)| delay).max().unwrap_or_default()
    }

    fn links_of(&self, id: i32) -> impl Iterator<Item = (i32, Delay)> {
        let links = self.links.iter().filter(move |(ends, _)| ends.contains(&id));
        links.map(move |([low, high], delay)| (if *low == id { *high } else { *low }, *delay))
    }

    /// Returns the other ends of the links of broker `id` that are about as slow as its worst.
    pub(super) fn slow_peers(&self, id: i32) -> Vec<i32> {
        let worst = self.delay(id, SlowCause::Network);
        let slow = self.links_of(id).filter(|(_, delay)| is_comparable(*delay, worst));
        slow.map(|(peer, _)| peer).take(MAX_LISTED_PEERS).collect()
    }

    fn others(&self, id: i32) -> impl Iterator<Item = (i32, &Reports)> {
        self.brokers.iter().filter(move |(other, _)| **other != id).map(|(other, reports)| (*other, *reports))
    }

    /// Returns the delays with `cause` in which broker `id` has no part. An idle disk shows nothing, and is left out.
    fn other_delays(&self, id: i32, cause: SlowCause) -> Vec<Delay> {
        if cause == SlowCause::Network {
            return self.links.iter().filter(|(ends, _)| !ends.contains(&id)).map(|(_, delay)| *delay).collect();
        }
        let measured = self.others(id).filter(|(_, it)| cause == SlowCause::Pauses || it.rate(|it| it.writes) > 0.0);
        measured.map(|(other, _)| self.delay(other, cause)).collect()
    }

    /// Returns true if at least half of the rest of the cluster is persistently about as slow as broker `id`, or slower.
    pub(super) fn is_widespread(&self, id: i32, cause: SlowCause) -> bool {
        let own = self.delay(id, cause);
        let others = self.other_delays(id, cause);
        let slow = others.iter().filter(|it| it.is_persistent && is_comparable(**it, own)).count();
        slow > 0 && 2 * slow >= others.len()
    }

    /// Returns the broker that the evidence for `cause` points to most. The brokers in `named` and their links
    /// account for their own delays.
    pub(super) fn find_slow(&self, cause: SlowCause, named: &BTreeSet<i32>) -> Option<i32> {
        let slow_links = |id: i32| match cause {
            SlowCause::Network => self.slow_peers(id).iter().filter(|peer| !named.contains(peer)).count(),
            SlowCause::Pauses | SlowCause::Disk => 1,
        };
        let is_suspect = |id: &i32| self.delay(*id, cause).is_persistent && slow_links(*id) > 0;
        let suspects = self.brokers.keys().copied().filter(|id| !named.contains(id)).filter(is_suspect);
        let mut suspects = Vec::from_iter(suspects);
        suspects.sort_by_cached_key(|id| (slow_links(*id), self.commit_wait(*id)));
        // The peers of a broker with slow links are suspects too, and must not be named in its place.
        let candidates = if cause == SlowCause::Network { 1 } else { suspects.len() };
        suspects.into_iter().rev().take(candidates).find(|id| self.is_slow(*id, cause))
    }

    fn is_slow(&self, id: i32, cause: SlowCause) -> bool {
        let own = self.delay(id, cause);
        let others = self.other_delays(id, cause);
        let is_outlier = 2 * others.iter().filter(|it| is_comparable(**it, own)).count() < others.len();
        let mut wait = self.commit_wait(id);
        let may_be_busy = match cause {
            SlowCause::Pauses => false,
            SlowCause::Disk => !self.others(id).any(|(_, other)| is_faster_disk(other, self.brokers[&id])),
            SlowCause::Network => {
                wait += self.brokers[&id].total(|it| it.waits.values().sum());
                self.has_most_traffic(id, |it| it.sent_bytes) || self.has_most_traffic(id, |it| it.received_bytes)
            }
        };
        is_outlier && !may_be_busy && wait >= MIN_COMMIT_WAIT
    }

    /// Returns the time in which the commits of all leaders have waited for broker `id`.
    fn commit_wait(&self, id: i32) -> Duration {
        let of_others = self.others(id).map(|(_, it)| it.total(|it| it.waits.get(&id).copied().unwrap_or_default()));
        of_others.sum::<Duration>() + self.brokers[&id].total(|it| it.own_wait)
    }

    fn has_most_traffic(&self, id: i32, bytes: fn(&HealthReport) -> u64) -> bool {
        let own = self.brokers[&id].rate(bytes);
        own >= MIN_BUSY_NETWORK_RATE && self.others(id).all(|(_, it)| own > SIMILAR_LOAD_FACTOR * it.rate(bytes))
    }
}

/// Returns true if `delay` is not much shorter than `other`.
fn is_comparable(delay: Delay, other: Delay) -> bool {
    !delay.total.is_zero() && COMPARABLE_FACTOR * delay.total >= other.total
}

/// Returns `delay`, which is no proof of its own cause if the pauses in `reports` can explain it.
fn unless_paused(delay: Delay, reports: &Reports) -> Delay {
    Delay { is_persistent: delay.is_persistent && !is_comparable(reports.delay(&|it| it.paused), delay), ..delay }
}

/// Returns true if the disk of `other` shows that the load of `suspect` can be written much faster.
fn is_faster_disk(other: &Reports, suspect: &Reports) -> bool {
    // The target of a move receives as much as its disk can take, however little that is.
    let usual_rate = f64::from(COMPARABLE_FACTOR) * other.rate(|it| it.received_bytes);
    let may_be_copying = suspect.rate(|it| it.received_bytes) > usual_rate.max(MIN_COPY_RATE);
    let is_light = suspect.rate(|it| it.written_bytes) < MIN_BUSY_DISK_RATE && !may_be_copying;
    let factor = if is_light { COMPARABLE_FACTOR.into() } else { SIMILAR_LOAD_FACTOR };
    let is_within = |count: fn(&HealthReport) -> u64| suspect.rate(count) <= factor * other.rate(count);
    let has_similar_load = is_within(|it| it.writes) && is_within(|it| it.written_bytes);
    has_similar_load && suspect.write_latency() >= SLOW_DISK_FACTOR * other.write_latency()
}
