//! Tracks which brokers are alive, and decides when to fence and unfence them.
//!
//! Every voter receives the heartbeats of all brokers, so that a new controller already knows which are alive. Only the
//! active controller acts on them.
//!
//! A failed broker leaves an ISR only once another member is proven to be alive (rules R20 and R23 of the replication
//! model). Otherwise, when all replicas lose power together, the ISR could shrink to one dead broker, and the partition
//! could have to wait for that particular broker to return.
//!
//! An ordinary heartbeat is no proof, because it may have been sent before the failure. The controller therefore sends
//! all brokers a new number (the nonce) when it detects a failure, and waits for heartbeats that repeat (echo) it.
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

/// Before fencing a broker, the controller asks the others to confirm that they are alive. This is how long it waits
/// for more confirmations after the first, so that one log entry can update all partitions.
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

/// The heartbeat that a broker sends to every voter: periodically, and immediately when the controller asks for proof
/// of liveness by sending a new nonce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's broker id.
    pub broker: i32,
    /// The incarnation id of the sending process.
    pub incarnation: Uuid,
    /// The latest nonce that the broker received from this voter. It proves that the broker was alive after that nonce
    /// was issued.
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
    /// The request may be stale, or the broker's previous process is still being fenced. The broker must resend it with
    /// the controller's latest nonce.
    Retry,
    /// Another process with this broker id is alive (DUPLICATE_BROKER_REGISTRATION).
    Duplicate,
}

/// A voter's view of broker liveness. On the active controller, it decides when to fence, unfence and admit brokers.
#[derive(Debug)]
pub struct Sessions {
    timing: SessionTiming,
    /// The heartbeat session of each registered broker process, by broker id.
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
    /// Since when the controller has been waiting for this broker to repeat its nonce as proof of liveness. A broker
    /// that can send but not receive never does so. It must be fenced, because removing failed brokers from its ISRs
    /// would wait for that proof forever.
    echo_overdue_since: Option<Instant>,
    /// True if this process was still alive after another one tried to register as the same broker with a copy of its
    /// disk. Later attempts are then treated as duplicates, not as restarts.
    has_duplicate: bool,
}

/// The state that only the active controller keeps: the brokers to fence, and the nonces that brokers must repeat to
/// prove that they are alive.
#[derive(Debug)]
struct ControllerTerm {
    first_nonce: u64,
    /// The number that brokers must repeat in their heartbeats to prove that they are alive. Incremented whenever a new
    /// proof is needed.
    nonce: u64,
    /// Brokers that are to be fenced.
    due: BTreeMap<i32, FenceReason>,
    /// For each broker, the first nonce issued after the decision to fence it. A heartbeat with this nonce or a later
    /// one proves that its sender was alive after that decision. Defaults to `first_nonce`.
    due_nonce: BTreeMap<i32, u64>,
    /// For each broker, the process last allowed to register and the first nonce issued afterwards. A registration that
    /// carries an older nonce may be stale and must be resent.
    admitted: BTreeMap<i32, (Uuid, u64)>,
    first_echo_at: Option<Instant>,
    /// Fenced brokers whose removal from some ISR may still be waiting for another member to prove that it is alive.
    pending: BTreeSet<i32>,
    /// True if a broker has given new proof of liveness since the last poll, so that ISR removals waiting for such
    /// proof should be retried.
    has_echoes: bool,
    /// If most brokers time out together, fencing is delayed until this time, because the fault is more likely with the
    /// controller.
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

    /// Starts a term as the active controller. `image` must contain all committed records. `random` seeds the nonces
    /// that brokers repeat to prove that they are alive, so proofs from other terms do not count and unfinished ISR
    /// removals wait for new ones.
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

    /// Returns the number that brokers must repeat in heartbeats to prove that they are alive, or `None` if this voter
    /// is not the controller. The caller sends it to all brokers whenever it changes.
    pub fn nonce(&self) -> Option<u64> {
        self.term.as_ref().map(|term| term.nonce)
    }

    /// Adds and removes sessions to match the broker processes registered in `image`.
    fn sync_with_image(&mut self, now: Instant, image: &MetadataImage) {
        self.sessions.retain(|id, session| image.incarnation(*id) == Some(session.incarnation));
        for broker in image.brokers.values() {
            let (incarnation, lease_end) = (broker.incarnation, now + self.timing.lease);
            let session =
                Session { incarnation, lease_end, last: None, echo_overdue_since: None, has_duplicate: false };
            self.sessions.entry(broker.id).or_insert(session);
        }
    }

    /// Handles a broker heartbeat and extends the sender's lease. Heartbeats from unregistered processes are ignored.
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

    /// Schedules a broker for fencing because all its addresses refused connections twice, which suggests that its
    /// process has exited. Does nothing if the same process has proven alive after such a report before.
    pub fn on_connection_refused(&mut self, image: &MetadataImage, broker: i32, incarnation: Uuid) {
        let known = image.brokers.get(&broker).filter(|known| known.incarnation == incarnation);
        let is_proof =
            known.is_some_and(|known| known.status.fence.is_none() && !known.status.survived_connection_refused);
        if let Some(term) = self.term.as_mut().filter(|_| is_proof) {
            term.mark_due(broker, FenceReason::ConnectionRefused);
        }
    }

    /// Decides whether a broker registration may proceed.
    ///
    /// To show that the request is recent, `echo` must be a nonce that the controller issued after it last admitted
    /// this broker. Otherwise a delayed request from an earlier process could arrive after a newer one. It would look
    /// like a restart from an older disk, and remove the broker from every ISR and ELR.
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

    /// Records the fenced brokers that could not be removed from all ISRs yet. Their removal is retried when other
    /// brokers prove to be alive.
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

    /// Returns a request that fences failed or stopping brokers, once other brokers have confirmed that they are alive
    /// and can take over. Later confirmations yield a request that retries unfinished ISR removals.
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

    /// Returns a request that unfences the brokers that are ready. Unfencing a broker removes the still fenced members
    /// from its ISRs and leaves those partitions dependent on it. The broker must therefore have proven to be alive
    /// since the latest decision to fence a broker.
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
