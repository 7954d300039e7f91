//! Tracks broker liveness through heartbeats, leases and nonce echoes.
//!
//! Every voter receives the heartbeats of all brokers, so that a new controller already knows which are alive. Only the
//! active controller acts on them.
//!
//! When a broker becomes due for fencing, the controller sends a new nonce to all brokers. Only a heartbeat that echoes
//! this nonce proves that its sender outlived the failed broker; any other heartbeat may have been in flight when the
//! whole cluster lost power (replication R20, R23: a broker leaves an ISR only after another member has echoed).
//!
//! This state is not durable and produces no records. It yields requests, which [`super::brokers`] handles.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::brokers::{Fencing, Registration};
use super::request::ControllerRequest;
use crate::io::Instant;
use crate::metadata::brokers::FenceReason;
use crate::metadata::{MetadataImage, Settings};
use crate::protocol::Uuid;

/// How long to wait for more nonce echoes after the first, so that one log entry can update all partitions.
const ECHO_BATCH_DELAY: Duration = Duration::from_millis(10);

/// The broker heartbeat interval and lease duration of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct SessionTiming {
    /// The interval between heartbeats (`broker.heartbeat.interval.ms`).
    pub heartbeat: Duration,
    /// A broker is fenced after this long without a heartbeat (`broker.session.timeout.ms`).
    pub lease: Duration,
}

impl Default for SessionTiming {
    fn default() -> SessionTiming {
        SessionTiming { heartbeat: Duration::from_millis(300), lease: Duration::from_secs(2) }
    }
}

impl SessionTiming {
    /// Reads the values from a node's startup settings.
    pub fn from_settings(settings: &Settings) -> SessionTiming {
        let image = MetadataImage::default();
        let time = |name| Duration::from_millis(image.broker_values(settings).number(name) as u64);
        SessionTiming { heartbeat: time("broker.heartbeat.interval.ms"), lease: time("broker.session.timeout.ms") }
    }
}

/// The heartbeat that a broker sends to every voter, periodically and immediately after it receives a new nonce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's broker id.
    pub broker: i32,
    /// The incarnation id of the sending process.
    pub incarnation: Uuid,
    /// The latest nonce that the broker received from this voter.
    pub echo: u64,
    /// Whether the broker has applied its own registration and opened its logs.
    pub is_ready: bool,
    /// Whether the broker is shutting down and wants to hand off its partitions.
    pub is_stopping: bool,
}

/// Whether a broker registration may proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Pass the registration to the controller.
    Accept,
    /// The broker must retry with the latest nonce.
    Retry,
    /// Another process with this broker id is alive (DUPLICATE_BROKER_REGISTRATION).
    Duplicate,
}

/// A voter's view of broker liveness. On the active controller, it decides when to fence, unfence and admit brokers.
#[derive(Debug)]
pub struct Sessions {
    timing: SessionTiming,
    /// The session of each registered incarnation, by broker id.
    sessions: BTreeMap<i32, Session>,
    last_poll: Instant,
    /// `None` while another voter is the controller.
    term: Option<ControllerTerm>,
}

#[derive(Debug)]
struct Session {
    incarnation: Uuid,
    lease_end: Instant,
    last: Option<Heartbeat>,
    /// Since when the broker has failed to echo a nonce. A broker that can send but not receive must be fenced, or it
    /// would block pending ISR removals forever.
    echo_overdue_since: Option<Instant>,
    /// Whether the broker proved alive after another process tried to register with a copy of its disk.
    has_duplicate: bool,
}

/// The nonces and outstanding fencing work of the active controller's term.
#[derive(Debug)]
struct ControllerTerm {
    first_nonce: u64,
    /// The current nonce. Incremented whenever a new proof of liveness is needed.
    nonce: u64,
    /// Brokers that are to be fenced.
    due: BTreeMap<i32, FenceReason>,
    /// For each broker, the first nonce issued after it became due for fencing. Defaults to `first_nonce`.
    due_nonce: BTreeMap<i32, u64>,
    /// For each broker, the last admitted incarnation and the first nonce issued after that admission.
    admitted: BTreeMap<i32, (Uuid, u64)>,
    first_echo_at: Option<Instant>,
    /// Fenced brokers that may still be in an ISR together with an unfenced member.
    pending: BTreeSet<i32>,
    /// Whether a new echo has arrived since the last poll.
    has_echoes: bool,
    /// The end of the grace period that applies when the leases of most brokers expire together.
    grace_until: Option<Instant>,
}

impl ControllerTerm {
    /// Returns true if `heartbeat` echoes `nonce` or a later one, which proves that it was sent after `nonce` was
    /// issued.
    fn echoes(&self, heartbeat: Option<Heartbeat>, nonce: u64) -> bool {
        heartbeat.is_some_and(|heartbeat| (nonce..=self.nonce).contains(&heartbeat.echo))
    }

    fn due_nonce(&self, broker: i32) -> u64 {
        self.due_nonce.get(&broker).copied().unwrap_or(self.first_nonce)
    }

    fn mark_due(&mut self, broker: i32, reason: FenceReason) {
        if !self.due.contains_key(&broker) {
            self.nonce += 1;
            self.due.insert(broker, reason);
            self.due_nonce.insert(broker, self.nonce);
        }
    }
}

impl Sessions {
    /// Creates the empty session table of a voter that has just started.
    pub fn new(now: Instant, timing: SessionTiming) -> Sessions {
        Sessions { timing, sessions: BTreeMap::new(), last_poll: now, term: None }
    }

    /// Starts a term as the active controller. `image` must contain all committed records. `random` keeps this term's
    /// nonces distinct from those of other terms. Pending ISR removals need new echoes.
    pub fn activate(&mut self, now: Instant, image: &MetadataImage, random: u64) {
        self.sync_with_image(now, image);
        for session in self.sessions.values_mut() {
            session.lease_end = session.lease_end.max(now + 2 * self.timing.heartbeat);
            session.echo_overdue_since = None;
        }
        let nonce = (random >> 1).max(1);
        self.term = Some(ControllerTerm {
            first_nonce: nonce,
            nonce,
            due: BTreeMap::new(),
            due_nonce: BTreeMap::new(),
            admitted: BTreeMap::new(),
            first_echo_at: None,
            pending: image.brokers.keys().copied().filter(|id| image.is_fenced(*id)).collect(),
            has_echoes: true,
            grace_until: None,
        });
    }

    /// Returns the heartbeat interval and lease duration in use.
    pub fn timing(&self) -> SessionTiming {
        self.timing
    }

    /// Ends this voter's term as the active controller.
    pub fn resign(&mut self) {
        self.term = None;
    }

    /// Returns the nonce that brokers must echo, or `None` if this voter is not the controller. The caller sends it to
    /// all brokers whenever it changes.
    pub fn nonce(&self) -> Option<u64> {
        self.term.as_ref().map(|term| term.nonce)
    }

    /// Adds and removes sessions to match the incarnations registered in `image`.
    fn sync_with_image(&mut self, now: Instant, image: &MetadataImage) {
        self.sessions.retain(|id, session| image.incarnation(*id) == Some(session.incarnation));
        for broker in image.brokers.values() {
            let (incarnation, lease_end) = (broker.incarnation, now + self.timing.lease);
            let session =
                Session { incarnation, lease_end, last: None, echo_overdue_since: None, has_duplicate: false };
            self.sessions.entry(broker.id).or_insert(session);
        }
    }

    /// Handles a heartbeat. Heartbeats from unregistered incarnations are ignored.
    pub fn on_heartbeat(&mut self, now: Instant, image: &MetadataImage, heartbeat: Heartbeat) {
        self.sync_with_image(now, image);
        let id = heartbeat.broker;
        let Some(session) = self.sessions.get_mut(&id).filter(|it| it.incarnation == heartbeat.incarnation) else {
            return;
        };
        session.lease_end = session.lease_end.max(now + self.timing.lease);
        let before = session.last.replace(heartbeat);
        let Some(term) = &mut self.term else { return };
        if term.echoes(session.last, term.first_nonce) && !term.echoes(before, heartbeat.echo) {
            (session.echo_overdue_since, term.has_echoes) = (None, true);
        }
        if heartbeat.is_stopping && !image.is_fenced(id) {
            term.mark_due(id, FenceReason::Stopping);
        } else if term.echoes(session.last, term.due_nonce(id)) {
            // The broker is alive after all, so cancel its fencing.
            session.has_duplicate |= term.due.remove(&id) == Some(FenceReason::Restarted);
        }
    }

    /// Reports that every address of an incarnation refused connections twice. The broker becomes due for fencing,
    /// unless it has survived such a report before.
    pub fn on_connection_refused(&mut self, image: &MetadataImage, broker: i32, incarnation: Uuid) {
        let known = image.brokers.get(&broker).filter(|known| known.incarnation == incarnation);
        let is_proof =
            known.is_some_and(|known| known.status.fence.is_none() && !known.status.survived_connection_refused);
        if let Some(term) = self.term.as_mut().filter(|_| is_proof) {
            term.mark_due(broker, FenceReason::ConnectionRefused);
        }
    }

    /// Decides whether a registration may proceed. `echo` must be a nonce issued after the broker's last admission.
    /// Otherwise a delayed registration could arrive after a newer one, be mistaken for an older disk, and cost the
    /// broker its eligibility.
    pub fn admit(&mut self, now: Instant, image: &MetadataImage, registration: &Registration, echo: u64) -> Admission {
        self.sync_with_image(now, image);
        let id = registration.broker.id;
        let Some(term) = &mut self.term else { return Admission::Retry };
        let registered = image.brokers.get(&id);
        if registered.is_some_and(|known| known.incarnation == registration.broker.incarnation) {
            return Admission::Accept;
        }
        let last = term.admitted.get(&id).copied();
        let fresh = last.map_or(term.first_nonce, |(_, nonce)| nonce)..=term.nonce;
        let mut is_fresh = fresh.contains(&echo);
        if planted!(LateRegistration) {
            is_fresh = true;
        }
        if !is_fresh {
            return Admission::Retry;
        }
        if let Some((known, session)) = registered.zip(self.sessions.get(&id)) {
            // The new process holds the directory lock, which proves that the previous one has exited.
            let has_exited =
                (registration.is_successor_of(known) && !session.has_duplicate) || now >= session.lease_end;
            if !has_exited {
                return Admission::Duplicate;
            }
            let mut must_fence = !image.is_fenced(id);
            if planted!(RestartKeepsEpoch) {
                must_fence = false;
            }
            if must_fence {
                term.mark_due(id, FenceReason::Restarted);
                return Admission::Retry;
            }
            let mut is_pending = term.pending.contains(&id);
            if planted!(RegisterWhilePending) {
                is_pending = false;
            }
            if is_pending {
                return Admission::Retry;
            }
        }
        if last.is_none_or(|(incarnation, _)| incarnation != registration.broker.incarnation) {
            term.nonce += 1;
            term.admitted.insert(id, (registration.broker.incarnation, term.nonce));
        }
        Admission::Accept
    }

    /// Returns the next fence or unfence request for the controller, whose reply goes to [`Sessions::on_pending`]. Call
    /// this after handling all received messages, and several times per heartbeat interval.
    pub fn poll(&mut self, now: Instant, image: &MetadataImage) -> Option<ControllerRequest> {
        self.compensate_for_pause(now);
        self.sync_with_image(now, image);
        self.check_leases(now, image);
        self.next_fencing(now, image).or_else(|| self.next_unfencing(now, image))
    }

    /// Stores the fenced brokers that are still in an ISR together with an unfenced member.
    pub fn on_pending(&mut self, pending: BTreeSet<i32>) {
        if let Some(term) = &mut self.term {
            term.pending = pending;
        }
    }

    /// Extends the leases after this voter was paused, because it could not receive heartbeats then. Call this instead
    /// of [`Sessions::poll`] while the voter runs but cannot make decisions.
    pub fn compensate_for_pause(&mut self, now: Instant) {
        let gap = now.since(std::mem::replace(&mut self.last_poll, now));
        if gap > self.timing.heartbeat {
            for session in self.sessions.values_mut() {
                session.lease_end = (session.lease_end + gap).min(now + self.timing.lease);
                session.echo_overdue_since = session.echo_overdue_since.map(|since| since + gap);
            }
        }
    }

    fn check_leases(&mut self, now: Instant, image: &MetadataImage) {
        let Some(term) = &mut self.term else { return };
        let (mut unfenced, mut unresponsive) = (0, Vec::new());
        for (id, session) in &mut self.sessions {
            if !term.echoes(session.last, term.nonce) {
                session.echo_overdue_since.get_or_insert(now);
            }
            let is_echo_overdue = session.echo_overdue_since.is_some_and(|since| now.since(since) >= self.timing.lease);
            if !image.is_fenced(*id) && !term.due.contains_key(id) {
                unfenced += 1;
                unresponsive.extend((now >= session.lease_end || is_echo_overdue).then_some(*id));
            }
        }
        // If most brokers seem unresponsive, the fault is more likely with this voter.
        let is_majority = unresponsive.len() > 1 && 2 * unresponsive.len() > unfenced;
        term.grace_until = is_majority.then(|| term.grace_until.unwrap_or(now + self.timing.heartbeat));
        if term.grace_until.is_none_or(|until| now >= until) {
            unresponsive.into_iter().for_each(|id| term.mark_due(id, FenceReason::Unresponsive));
        }
    }

    /// Returns a request that fences the due brokers once the others have echoed, or that retries pending ISR removals
    /// after new echoes.
    fn next_fencing(&mut self, now: Instant, image: &MetadataImage) -> Option<ControllerRequest> {
        let term = self.term.as_mut()?;
        term.due.retain(|id, _| !image.is_fenced(*id));
        let others = self.sessions.iter().filter(|(id, _)| !image.is_fenced(**id) && !term.due.contains_key(id));
        let others: Vec<_> = others.map(|(id, session)| (*id, session.last)).collect();
        let witnesses_of = |term: &ControllerTerm, broker: i32| -> BTreeSet<i32> {
            others.iter().filter(|(_, last)| term.echoes(*last, term.due_nonce(broker))).map(|(id, _)| *id).collect()
        };
        let fewest = term.due.keys().map(|id| witnesses_of(term, *id).len()).min();
        term.first_echo_at = fewest.filter(|echoes| *echoes > 0).map(|_| term.first_echo_at.unwrap_or(now));
        let has_waited = term.first_echo_at.is_some_and(|at| now.since(at) >= ECHO_BATCH_DELAY);
        let mut can_fence = fewest == Some(others.len()) || has_waited;
        if planted!(SettleWithoutEcho) {
            can_fence |= fewest.is_some();
        }
        let retry_pending = std::mem::take(&mut term.has_echoes) && !term.pending.is_empty();
        if !can_fence && !retry_pending {
            return None;
        }
        let brokers = if can_fence { std::mem::take(&mut term.due) } else { BTreeMap::new() };
        term.pending.extend(brokers.keys());
        let witnesses = term.pending.iter().map(|id| (*id, witnesses_of(term, *id))).collect();
        Some(ControllerRequest::FenceBrokers(Fencing { brokers, witnesses }))
    }

    /// Returns a request that unfences ready brokers. Unfencing a broker removes the other fenced members from its
    /// ISRs, so it must first prove that it outlived them.
    fn next_unfencing(&self, now: Instant, image: &MetadataImage) -> Option<ControllerRequest> {
        let term = self.term.as_ref()?;
        let last_due_nonce = term.due_nonce.values().copied().max().unwrap_or(term.first_nonce);
        let can_unfence = |(id, session): &(&i32, &Session)| {
            let wants_unfencing = session.last.is_some_and(|last| last.is_ready && !last.is_stopping);
            let is_alive = now < session.lease_end && term.echoes(session.last, last_due_nonce);
            image.is_fenced(**id) && wants_unfencing && is_alive && !term.pending.contains(id)
        };
        let returning: BTreeSet<i32> = self.sessions.iter().filter(can_unfence).map(|(id, _)| *id).collect();
        (!returning.is_empty()).then_some(ControllerRequest::UnfenceBrokers(returning))
    }
}
