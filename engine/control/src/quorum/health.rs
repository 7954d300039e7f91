//! A node's part in finding slow brokers: it reports its measurements, probes the network while the controller asks for
//! that, and publishes the controller's verdict.
//!
//! A broker probes the next two running brokers in the order of ids, and the few for which its commits have waited. The
//! traffic therefore grows linearly with the cluster.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_runtime::io::{Class, Instant, Io};
use engine_runtime::link::peers::Peers;
use engine_runtime::stats::health::NEGLIGIBLE_DELAY;

use super::message::Message;
use crate::controller::slow_brokers::Verdict;
use crate::controller::slow_brokers::report::{HealthReport, MAX_LISTED_PEERS};

/// A report goes with the first heartbeat after this time, so that it causes no wake-up of its own.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(850);
/// A verdict is dropped when this many reports in a row have had no answer.
const MAX_UNANSWERED_REPORTS: u32 = 8;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// After an overdue large probe, the next comes in half of that, because a narrow link delays no small one.
const PROBES_PER_LARGE_PROBE: u32 = 10;
/// After a longer pause of the process, its connections may have been closed.
const MAX_HARMLESS_PAUSE: Duration = Duration::from_secs(2);
/// The longest round trip that is put down to distance. Probes begin after a fault, so all of them may be delayed.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(150);
/// For how long a broker is probed after a commit or a probe has waited for it.
const SUSPICION_PERIOD: Duration = Duration::from_secs(20);

/// The measurements of the link to one broker.
struct ProbedLink {
    address: String,
    min_round_trip: Cell<Duration>,
    /// When the probe was due that has no echo yet.
    waiting_since: Cell<Option<Instant>>,
    /// The delay since the last report, and the time up to which it has been counted.
    delay: Cell<Duration>,
    counted_until: Cell<Instant>,
}

impl ProbedLink {
    fn new(address: String) -> ProbedLink {
        ProbedLink {
            address,
            min_round_trip: Cell::new(MAX_ROUND_TRIP),
            waiting_since: Cell::new(None),
            delay: Cell::default(),
            counted_until: Cell::default(),
        }
    }

    fn count_delay(&self, now: Instant) {
        let expected = self.waiting_since.get().map(|since| since + self.min_round_trip.get());
        if let Some(expected) = expected.filter(|expected| now.since(*expected) > NEGLIGIBLE_DELAY) {
            self.delay.set(self.delay.get() + now.since(self.counted_until.replace(now).max(expected)));
        }
    }

    /// Probes broker `id` until the [`HealthMonitor`] drops the link. A connection begins with a large probe, so the
    /// delay continues for as long as those are lost.
    async fn run(self: Rc<Self>, io: Io, peers: Rc<Peers<Message>>, id: i32) {
        let mut connection = None;
        let mut number = 0;
        while Rc::strong_count(&self) > 1 {
            let since = self.waiting_since.get().unwrap_or(io.now());
            self.waiting_since.set(Some(since));
            if connection.is_none() {
                connection = peers.open_probe(id, &self.address).await.ok();
                number = 0;
            }
            if let Some(open) = connection.take()
                && open.round_trip(&io, number == 0).await.is_ok()
            {
                self.count_delay(io.now());
                self.waiting_since.set(None);
                self.min_round_trip.update(|min| min.min(io.now().since(since)));
                connection = Some(open);
                if number == 0 && self.counted_until.get() > since {
                    number = PROBES_PER_LARGE_PROBE / 2;
                }
            }
            number = (number + 1) % PROBES_PER_LARGE_PROBE;
            io.sleep(PROBE_INTERVAL).await;
        }
    }
}

/// Produces a node's health reports.
#[derive(Default)]
pub(super) struct HealthMonitor {
    /// Measures everything but the probes. `None` until the node serves.
    pub source: Option<Box<dyn FnMut() -> HealthReport>>,
    reported_at: Instant,
    polled_at: Instant,
    unanswered_reports: u32,
    wants_probes: bool,
    /// When a commit or a probe last waited for each broker.
    suspects: BTreeMap<i32, Instant>,
    links: BTreeMap<i32, Rc<ProbedLink>>,
}

impl HealthMonitor {
    pub(super) fn on_verdict(&mut self, io: &Io, verdict: Verdict) {
        self.unanswered_reports = 0;
        self.wants_probes = verdict.wants_probes;
        io.stats().replication.slow_brokers.set(verdict.slow);
    }

    /// Returns the next report if it is due, and starts and stops probes. Call it at least every `interval`.
    pub(super) fn poll(
        &mut self,
        io: &Io,
        image: &MetadataImage,
        peers: &Rc<Peers<Message>>,
        interval: Duration,
    ) -> Option<HealthReport> {
        let now = io.now();
        // The report of a pause must not be lost, so it waits for new connections.
        if now.since(std::mem::replace(&mut self.polled_at, now)) > interval + MAX_HARMLESS_PAUSE {
            self.reported_at = now;
        }
        let mut report = self.source.as_mut().filter(|_| now.since(self.reported_at) >= MIN_REPORT_INTERVAL)?();
        self.reported_at = now;
        self.unanswered_reports += 1;
        if self.unanswered_reports > MAX_UNANSWERED_REPORTS {
            self.on_verdict(io, Verdict::default());
        }
        for (id, link) in &self.links {
            link.count_delay(now);
            report.probe_delays.insert(*id, link.delay.take());
        }
        self.suspects.retain(|_, at| now.since(*at) < SUSPICION_PERIOD);
        for (id, _) in report.waits.iter().chain(&report.probe_delays).filter(|(_, delay)| !delay.is_zero()) {
            if self.suspects.len() < MAX_LISTED_PEERS || self.suspects.contains_key(id) {
                self.suspects.insert(*id, now);
            }
        }
        let mut before = std::mem::take(&mut self.links);
        for id in self.targets(image, peers.identity().node_id) {
            let Some(address) = image.brokers[&id].cluster_address() else { continue };
            let link = before.remove(&id).filter(|it| it.address == address).unwrap_or_else(|| {
                let link = Rc::new(ProbedLink::new(address));
                io.spawn(Class::Foreground, link.clone().run(io.clone(), peers.clone(), id));
                link
            });
            self.links.insert(id, link);
        }
        Some(report)
    }

    /// Returns the brokers that broker `own` should probe.
    fn targets(&self, image: &MetadataImage, own: i32) -> BTreeSet<i32> {
        let can_probe = |id: &i32| !image.is_fenced(*id);
        let ring = Vec::from_iter(image.brokers.keys().copied().filter(|id| self.wants_probes && can_probe(id)));
        let Some(position) = ring.iter().position(|id| *id == own) else { return BTreeSet::new() };
        let steps = 1..=(ring.len() / 2).min(2);
        let next = steps.clone().map(|step| ring[(position + step) % ring.len()]);
        let previous = Vec::from_iter(steps.map(|step| ring[(position + ring.len() - step) % ring.len()]));
        next.chain(self.suspects.keys().copied().filter(|id| ring.contains(id) && !previous.contains(id))).collect()
    }
}
