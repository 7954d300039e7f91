//! Decides which brokers are slow, and which of them are degraded. "Slow brokers" in `engine/docs/replication.md` has
//! the rules and their reasons.
//!
//! Every voter receives all reports and reaches its own verdicts, so a new controller can act at once. This module does
//! no I/O and reads no clock.

mod evidence;
pub mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_metadata::brokers::FenceReason;
use engine_metadata::degraded::{AUTO_DEGRADE, BrokerCondition, SlowCause};
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::io::Instant;
use engine_runtime::stats::health::SlowBroker;
use evidence::Evidence;
use report::{HealthReport, Reports, WINDOW};
use wire::protocol::Uuid;

use super::ControllerRequest;

const EVALUATION_INTERVAL: Duration = Duration::from_millis(500);
/// For how long a broker must be healthy until its first verdict ends.
const MIN_HOLD: Duration = Duration::from_secs(30);
/// The maximum number of doublings of that time, which allows at most seven returns in an hour.
const MAX_DOUBLINGS: u32 = 6;
/// A verdict is a relapse if it comes within this time after the end of the previous one.
const STABLE_PERIOD: Duration = Duration::from_hours(1);
/// A slow broker counts as healthy while its delay in the window is below this.
const MAX_HEALTHY_DELAY: Duration = Duration::from_millis(400);
/// A broker without a report for this long is down, and no longer slow.
const DOWN_AFTER: Duration = Duration::from_mins(1);
/// Two fencings within this time make a broker slow.
const FENCING_PERIOD: Duration = Duration::from_mins(10);
/// The brokers probe the network once a leader's commits have waited for its followers for this long in the window.
const MIN_WAIT_TO_PROBE: Duration = Duration::from_millis(200);
/// The maximum number of brokers in a [`Verdict`], which must fit into one small packet.
const MAX_LISTED_BROKERS: usize = 16;

/// The active controller's answer to a health report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub slow: Vec<SlowBroker>,
    /// True if the brokers should probe the network.
    pub wants_probes: bool,
}

/// The state of a broker that is named as slow.
#[derive(Debug, Clone, Copy)]
struct Slowness {
    cause: SlowCause,
    since: Instant,
    healthy_since: Instant,
}

/// The reports, fencings and verdicts of one process of a broker.
#[derive(Debug, Default)]
struct History {
    incarnation: Uuid,
    reports: Reports,
    reported_at: Instant,
    was_fenced: bool,
    was_degraded: bool,
    /// The recent fencings for missed heartbeats.
    fenced_at: Vec<Instant>,
    /// When the broker last reported a pause of a second or more.
    paused_at: Option<Instant>,
    /// The same for an overdue write.
    stalled_at: Option<Instant>,
    slowness: Option<Slowness>,
    relapses: u32,
    recovered_at: Option<Instant>,
}

impl History {
    fn name(&mut self, now: Instant, cause: SlowCause) {
        if self.slowness.is_none() {
            let is_relapse = self.recovered_at.is_some_and(|at| now.since(at) < STABLE_PERIOD);
            self.relapses = if is_relapse { (self.relapses + 1).min(MAX_DOUBLINGS) } else { 0 };
            self.slowness = Some(Slowness { cause, since: now, healthy_since: now });
        }
    }

    fn recover(&mut self, now: Instant) {
        self.slowness = None;
        self.recovered_at = Some(now);
    }

    fn hold(&self) -> Duration {
        MIN_HOLD * (1 << self.relapses)
    }

    fn on_fenced(&mut self, now: Instant) {
        self.fenced_at.push(now);
        // Only reports can show a recovery, so a broker without any is not named.
        if self.fenced_at.len() > 1 && self.reports.iter().next().is_some() {
            let symptoms = [(self.paused_at, SlowCause::Pauses), (self.stalled_at, SlowCause::Disk)];
            let recent = symptoms.into_iter().find(|(at, _)| at.is_some_and(|at| now.since(at) < FENCING_PERIOD));
            self.name(now, recent.map_or(SlowCause::Network, |(_, cause)| cause));
        }
    }
}

/// Finds the slow brokers in their health reports.
#[derive(Debug, Default)]
pub(crate) struct SlowBrokerDetector {
    brokers: BTreeMap<i32, History>,
    next_evaluation: Instant,
    /// No broker is named for a cause before its time, because the last verdict has only moved that problem.
    suspended_until: BTreeMap<SlowCause, Instant>,
    verdict: Verdict,
}

impl SlowBrokerDetector {
    /// Notes the registrations, fencings and degradations in `image`.
    pub(crate) fn observe(&mut self, now: Instant, image: &MetadataImage) {
        let ended = self.brokers.extract_if(.., |id, it| image.incarnation(*id) != Some(it.incarnation));
        let ended = Vec::from_iter(ended.map(|(id, _)| id));
        self.verdict.slow.retain(|it| !ended.contains(&it.id));
        for id in ended {
            self.brokers.values_mut().for_each(|it| it.reports.forget_peer(id));
        }
        let is_unresponsive = |id: &i32| image.brokers[id].status.fence == Some(FenceReason::Unresponsive);
        let has_failed_recently =
            |(id, it): &(&i32, &History)| is_unresponsive(id) && now.since(it.reported_at) < WINDOW;
        let is_single_failure = self.brokers.iter().filter(has_failed_recently).count() == 1;
        for (id, broker) in &image.brokers {
            let new = || History { incarnation: broker.incarnation, reported_at: now, ..History::default() };
            let history = self.brokers.entry(*id).or_insert_with(new);
            let was_fenced = std::mem::replace(&mut history.was_fenced, image.is_fenced(*id));
            if !was_fenced && is_unresponsive(id) && is_single_failure {
                history.on_fenced(now);
            }
            // Another voter may have been the controller, and have judged a little differently.
            let cause = degraded_for(image, *id);
            let is_healthy = history.slowness.is_some_and(|it| now.since(it.healthy_since) > WINDOW);
            match (std::mem::replace(&mut history.was_degraded, cause.is_some()), cause) {
                (false, Some(cause)) => history.name(now, cause),
                (true, None) if is_healthy => history.recover(now),
                _ => {}
            }
        }
    }

    /// Adds a report. Ignores one that is not from the registered process of a broker.
    pub(crate) fn on_report(&mut self, now: Instant, id: i32, incarnation: Uuid, report: HealthReport) {
        if let Some(history) = self.brokers.get_mut(&id).filter(|it| it.incarnation == incarnation) {
            history.paused_at = (report.paused >= Duration::from_secs(1)).then_some(now).or(history.paused_at);
            history.stalled_at = (report.overdue >= Duration::from_secs(1)).then_some(now).or(history.stalled_at);
            history.reported_at = now;
            history.reports.add(now, report);
        }
    }

    /// Updates the verdict if that is due, and returns whether it was.
    pub(crate) fn evaluate(&mut self, now: Instant) -> bool {
        if now < self.next_evaluation {
            return false;
        }
        self.next_evaluation = now + EVALUATION_INTERVAL;
        let mut reports = BTreeMap::new();
        for (id, history) in &mut self.brokers {
            history.reports.expire(now);
            history.fenced_at.retain(|at| now.since(*at) < FENCING_PERIOD);
            if !history.was_fenced && history.reports.iter().next().is_some() {
                reports.insert(*id, std::mem::take(&mut history.reports));
            }
        }
        self.judge(now, &Evidence::new(reports.iter().map(|(id, it)| (*id, it)).collect()));
        self.verdict.wants_probes = self.verdict.slow.iter().any(|it| it.cause == SlowCause::Network)
            || reports.values().any(|it| it.total(|it| it.waits.values().sum()) >= MIN_WAIT_TO_PROBE);
        for (id, reports) in reports {
            self.brokers.entry(id).or_default().reports = reports;
        }
        true
    }

    fn judge(&mut self, now: Instant, evidence: &Evidence<'_>) {
        let named = self.brokers.iter().filter(|(_, it)| it.slowness.is_some()).map(|(id, _)| *id).collect();
        self.suspended_until.retain(|_, until| now < *until);
        let mut causes = SlowCause::ALL.into_iter().filter(|cause| !self.suspended_until.contains_key(cause));
        if let Some((id, cause)) = causes.find_map(|cause| Some((evidence.find_slow(cause, &named)?, cause))) {
            self.brokers.entry(id).or_default().name(now, cause);
        }
        self.verdict.slow.clear();
        for (&id, history) in &mut self.brokers {
            let hold = history.hold();
            let Some(Slowness { cause, healthy_since, .. }) = &mut history.slowness else { continue };
            // A fencing does not show its cause, and one fault can follow another.
            let persists = |cause: &SlowCause| evidence.delay(id, *cause).is_persistent;
            if !persists(cause) {
                *cause = [SlowCause::Pauses, SlowCause::Disk].into_iter().find(persists).unwrap_or(*cause);
            }
            let cause = *cause;
            let delay = evidence.own_delay(id, cause, &named);
            // Reports go with heartbeats, whose interval can be several seconds.
            if history.was_fenced || now.since(history.reported_at) > WINDOW {
                *healthy_since = now;
            } else if delay.total >= MAX_HEALTHY_DELAY {
                *healthy_since = delay.last_at.max(*healthy_since);
            }
            let recovers_in = (*healthy_since + hold).since(now);
            if evidence.is_widespread(id, cause) {
                self.suspended_until.insert(cause, now + hold);
                history.recover(now);
            } else if recovers_in.is_zero() || history.was_fenced && now.since(history.reported_at) > DOWN_AFTER {
                history.recover(now);
            } else if self.verdict.slow.len() < MAX_LISTED_BROKERS {
                self.verdict.slow.push(SlowBroker {
                    id,
                    cause,
                    delay_percent: (100.0 * delay.total.min(WINDOW).div_duration_f64(WINDOW)) as u8,
                    peers: if cause == SlowCause::Network { evidence.slow_peers(id) } else { Vec::new() },
                    fencings: history.fenced_at.len().try_into().unwrap_or(u8::MAX),
                    recovers_in,
                });
            }
        }
    }

    pub(crate) fn verdict(&self) -> &Verdict {
        &self.verdict
    }

    /// Returns the brokers that should be degraded: the first slow one, and the slow ones in its rack. A running broker
    /// that an operator has degraded counts as the first.
    pub(crate) fn to_degrade(&self, image: &MetadataImage, settings: &Settings) -> BTreeMap<i32, SlowCause> {
        let is_candidate = |id: &i32| !image.conditions.contains_key(id) || degraded_for(image, *id).is_some();
        let current = self.brokers.iter().filter(|(id, it)| image.incarnation(**id) == Some(it.incarnation));
        let slow = current.filter(|(id, _)| is_candidate(id)).filter_map(|(id, it)| Some((*id, it.slowness?)));
        let is_allowed = || image.broker_values(settings).boolean(AUTO_DEGRADE);
        let first = slow.clone().min_by_key(|(id, it)| (!image.is_degraded(*id), it.since));
        let Some((first, _)) = first.filter(|_| is_allowed()) else { return BTreeMap::new() };
        let mut running = image.conditions.iter().filter(|(id, _)| !image.is_fenced(**id));
        let first = running.find(|(_, it)| **it == BrokerCondition::LeavesIsr).map_or(first, |(id, _)| *id);
        let rack = |id: i32| image.brokers[&id].rack.as_ref();
        // A rack that has every broker is no failure domain.
        let has_racks = rack(first).is_some() && image.brokers.keys().any(|id| rack(*id) != rack(first));
        let chosen = slow.filter(|(id, _)| *id == first || has_racks && rack(*id) == rack(first));
        chosen.map(|(id, it)| (id, it.cause)).collect()
    }

    /// Returns the requests that make the conditions in `image` agree with the verdict.
    pub(crate) fn requests(&self, image: &MetadataImage, settings: &Settings) -> Vec<ControllerRequest> {
        let wanted = self.to_degrade(image, settings);
        let changed = image.brokers.values().filter(|it| wanted.get(&it.id).copied() != degraded_for(image, it.id));
        let condition = |id: i32| wanted.get(&id).copied().map(BrokerCondition::Slow);
        changed
            .map(|it| ControllerRequest::SetCondition {
                id: it.id,
                incarnation: it.incarnation,
                condition: condition(it.id),
            })
            .collect()
    }

    /// Returns the brokers with a slow network whose leaders cannot reach their followers.
    pub(crate) fn cut_off(&self) -> BTreeSet<i32> {
        let is_cut_off = |(_, it): &(&i32, &History)| {
            it.slowness.is_some_and(|it| it.cause == SlowCause::Network)
                && it.reports.iter().next_back().is_some_and(|it| it.has_isolated_leaders)
        };
        self.brokers.iter().filter(is_cut_off).map(|(id, _)| *id).collect()
    }
}

/// Returns the cause for which the controller has degraded broker `id`, if it has.
fn degraded_for(image: &MetadataImage, id: i32) -> Option<SlowCause> {
    if let Some(BrokerCondition::Slow(cause)) = image.conditions.get(&id) { Some(*cause) } else { None }
}

#[cfg(test)]
mod tests;
