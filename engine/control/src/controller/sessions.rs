//! Tracks which brokers are alive, and decides when to fence and unfence them.
//!
//! Every voter of the metadata quorum receives the heartbeats of all brokers, so that a new controller already knows
//! which are alive. Only the active controller acts on them.
//!
//! A failed broker leaves an ISR only once another member is proven to be alive. Otherwise, when all replicas lose
//! power together, the ISR could shrink to one dead broker. The partition could then have to wait for that particular
//! broker to return. See rules R20 and R23 in `engine/docs/replication.md`.
//!
//! An ordinary heartbeat is no proof, because it may have been sent before the failure. When the controller detects a
//! failure, it therefore sends all brokers a new number, the *nonce*. It then waits for heartbeats that echo this
//! number.
//!
//! This module keeps its state in memory only and writes no metadata records. It produces fence and unfence requests,
//! which [`super::brokers`] handles.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::brokers::FenceReason;
pub use engine_metadata::session_timing::SessionTiming;
use engine_runtime::io::Instant;
use wire::protocol::Uuid;

use super::brokers::{Fencing, Registration};
use super::request::ControllerRequest;

/// How long the controller waits for more brokers to confirm that they are alive, once the first has done so.
///
/// The controller asks for these confirmations before it fences a failed broker, to learn which replicas can take over.
/// Collecting several lets it update all affected partitions in one metadata log entry.
const ECHO_BATCH_DELAY: Duration = Duration::from_millis(10);

/// The heartbeat that a broker periodically sends to every voter of the metadata quorum. The broker also sends one
/// immediately when the controller asks it to prove that it is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's broker id.
    pub broker: i32,
    /// The incarnation id of the sending process.
    pub incarnation: Uuid,
    /// The latest nonce that the broker received from the recipient of this heartbeat.
    ///
    /// The controller checks that brokers are alive by sending them a new number, the nonce. Echoing it proves that the
    /// broker was alive after it was issued.
    pub echo: u64,
    /// Whether the broker is ready to be unfenced: it has replayed the metadata log up to its own registration and has
    /// opened its partition logs.
    pub is_ready: bool,
    /// Whether the broker is shutting down and wants to hand off its partitions.
    pub is_stopping: bool,
}

/// Whether a broker registration may proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The broker's registration may proceed. The caller passes it on to the controller.
    Accept,
    /// The broker must send its registration again. Either the request may be stale, or the broker's previous process
    /// is still being fenced.
    ///
    /// To show that it is recent, the new request must echo the latest nonce, a number that the controller sends to
    /// brokers.
    Retry,
    /// Another process with this broker id is alive (DUPLICATE_BROKER_REGISTRATION).
    Duplicate,
}

/// Tracks which brokers are alive, based on their heartbeats. Every voter of the metadata quorum has one instance. On
/// the active controller, it also decides when brokers are fenced, unfenced and allowed to register.
#[derive(Debug)]
pub struct Sessions {
    timing: SessionTiming,
    /// The heartbeat session of each registered broker process, by broker id.
    sessions: BTreeMap<i32, Session>,
    last_poll: Instant,
    /// The state that only the active controller needs, such as which brokers to fence. `None` while this node is not
    /// the active controller.
    term: Option<ControllerTerm>,
}

#[derive(Debug)]
struct Session {
    incarnation: Uuid,
    lease_end: Instant,
    last: Option<Heartbeat>,
    /// When the controller started waiting for this broker's echo, or `None` if it is not waiting. An echo is a
    /// heartbeat that repeats a number sent by the controller, which proves that the broker is alive.
    ///
    /// A broker that sends heartbeats but cannot receive never echoes, and must be fenced. Otherwise it would block the
    /// removal of failed brokers from its ISRs, which requires an echo from a surviving replica.
    echo_overdue_since: Option<Instant>,
    /// True if two live processes claim this broker id, one of them running on a copy of the other's disk. Further
    /// registrations for the id are then rejected as duplicates.
    ///
    /// The second process's registration looks like a restart at first. The flag is set when the original process turns
    /// out to be still alive.
    has_duplicate: bool,
}

/// The state that a node keeps only while it is the active controller. It tracks the brokers to fence, and the checks
/// of which other brokers are still alive.
#[derive(Debug)]
struct ControllerTerm {
    first_nonce: u64,
    /// The number that identifies the controller's latest liveness check. The controller sends it to all brokers, which
    /// echo it in their heartbeats to prove that they are alive. It is incremented to start a new check.
    nonce: u64,
    /// The brokers that the controller has decided to fence but has not fenced yet, each with the reason.
    due: BTreeMap<i32, FenceReason>,
    /// For each broker due to be fenced, the nonce that the controller issued when it made that decision. Keyed by
    /// broker id; defaults to `first_nonce`.
    ///
    /// A nonce is an increasing number that the controller sends to all brokers. By repeating this nonce or a later one
    /// in a heartbeat, other brokers prove that they were still alive after the decision.
    due_nonce: BTreeMap<i32, u64>,
    /// The last accepted registration of each broker, as `(incarnation id, next nonce issued)`. Used to detect delayed
    /// registration requests.
    ///
    /// A nonce is an increasing number that the controller sends to brokers, and that they include in registration
    /// requests. A request with a lower nonce than the one stored here may be stale, so the broker must resend it.
    admitted: BTreeMap<i32, (Uuid, u64)>,
    first_echo_at: Option<Instant>,
    /// Fenced brokers that may still have to be removed from some ISR. Such a removal waits until another member of the
    /// ISR proves that it is alive.
    pending: BTreeSet<i32>,
    /// True if the fencing or unfencing of a broker may not have reached all partitions, because that takes several
    /// metadata log entries (replication R25).
    is_unfinished: bool,
    /// True if some broker has answered the controller's liveness check since the last poll.
    ///
    /// A fenced broker leaves an ISR only after another member has answered. A new answer therefore means that
    /// unfinished removals should be retried.
    has_echoes: bool,
    /// The time until which fencing is postponed because most brokers timed out at once. The fault is then more likely
    /// with the controller than with the brokers. `None` in normal operation.
    grace_until: Option<Instant>,
}

impl ControllerTerm {
    /// Returns true if `heartbeat` was provably sent after the controller issued `nonce`.
    ///
    /// A nonce is an increasing number that the controller sends to brokers, and each heartbeat echoes the latest one
    /// received. The heartbeat must therefore carry `nonce` or a later one.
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
    /// Creates an empty table of broker heartbeat sessions, for a metadata quorum voter that has just started.
    pub fn new(now: Instant, timing: SessionTiming) -> Sessions {
        Sessions { timing, sessions: BTreeMap::new(), last_poll: now, term: None }
    }

    /// Starts making fencing decisions, because this node has become the active controller. `image` must contain all
    /// committed metadata records.
    ///
    /// Brokers prove that they are alive by repeating a number from the controller in their heartbeats. `random` seeds
    /// that number, so that replies to earlier controllers do not count. A fenced broker that is still in an ISR stays
    /// there until another ISR member replies to this controller.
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
            pending: BTreeSet::new(),
            is_unfinished: false,
            has_echoes: true,
            grace_until: None,
        });
        // The previous controller may have stopped between two entries of one change.
        if planted!(ResumeOnlyIfFenced) && image.brokers.keys().all(|id| !image.is_fenced(*id)) {
            return;
        }
        self.on_unfinished(image);
    }

    /// Returns the broker heartbeat interval and session timeout in use.
    pub fn timing(&self) -> SessionTiming {
        self.timing
    }

    /// Stops making fencing decisions, because this node is no longer the active controller.
    pub fn resign(&mut self) {
        self.term = None;
    }

    /// Returns the current nonce: the number that brokers must echo in their heartbeats to prove that they are alive.
    /// Returns `None` if this node is not the active controller.
    ///
    /// The caller sends the nonce to all brokers whenever it changes.
    pub fn nonce(&self) -> Option<u64> {
        self.term.as_ref().map(|term| term.nonce)
    }

    /// Returns true if a broker is about to be fenced, or a failover needs further entries.
    pub(crate) fn is_fencing(&self) -> bool {
        self.term.as_ref().is_some_and(|term| !term.due.is_empty() || term.is_unfinished || term.grace_until.is_some())
    }

    /// Returns the first time after the last poll at which a broker can become unresponsive. Returns `None` unless this
    /// node is the active controller.
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.term.as_ref()?;
        let expiries = |it: &Session| [Some(it.lease_end), it.echo_overdue_since.map(|at| at + self.timing.lease)];
        self.sessions.values().flat_map(expiries).flatten().filter(|at| *at > self.last_poll).min()
    }

    /// Starts a heartbeat session for each broker process newly registered in `image`, and drops the sessions of
    /// processes that are no longer registered.
    fn sync_with_image(&mut self, now: Instant, image: &MetadataImage) {
        self.sessions.retain(|id, session| image.incarnation(*id) == Some(session.incarnation));
        for broker in image.brokers.values() {
            let (incarnation, lease_end) = (broker.incarnation, now + self.timing.lease);
            let session =
                Session { incarnation, lease_end, last: None, echo_overdue_since: None, has_duplicate: false };
            self.sessions.entry(broker.id).or_insert(session);
        }
    }

    /// Handles a broker heartbeat and restarts the sender's session timeout. Heartbeats from unregistered broker
    /// processes are ignored.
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

    /// Schedules a broker for fencing because its process seems to have exited. Call this when all the broker's
    /// addresses have refused connections twice.
    ///
    /// Does nothing if this process has refused connections before and turned out to be alive, as can happen behind a
    /// firewall.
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
    /// The request must prove that it is recent. The controller sends brokers an increasing number, the nonce, and
    /// `echo` is the one that the request carries. It must have been issued after this broker's last accepted
    /// registration.
    ///
    /// Without this check, a delayed request from an earlier process could arrive after a newer one. It would look like
    /// a restart from an older copy of the disk, and remove the broker from every ISR and ELR.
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

    /// Checks the broker sessions, and returns a request to fence or unfence brokers if one is due. The caller submits
    /// it to the controller and passes the reply to [`Sessions::on_pending`], or calls [`Sessions::on_unfinished`] if
    /// there is no reply yet.
    ///
    /// Call this after handling all received messages, and several times per heartbeat interval.
    pub fn poll(&mut self, now: Instant, image: &MetadataImage) -> Option<ControllerRequest> {
        self.compensate_for_pause(now);
        self.sync_with_image(now, image);
        self.check_leases(now, image);
        self.next_fencing(now, image).or_else(|| self.next_unfencing(now, image))
    }

    /// Records which fenced brokers the controller could not yet remove from all their ISRs.
    ///
    /// A fenced broker leaves an ISR only after another member proves that it is alive. The removal is retried when
    /// such a proof arrives.
    pub fn on_pending(&mut self, pending: BTreeSet<i32>) {
        if let Some(term) = &mut self.term {
            term.pending = pending;
        }
    }

    /// Records that the fencing or unfencing of brokers has not reached all partitions of `image`. The next poll returns
    /// a request that continues it. No fenced broker may register or be unfenced until it is finished.
    pub fn on_unfinished(&mut self, image: &MetadataImage) {
        if let Some(term) = &mut self.term {
            term.pending = image.brokers.keys().copied().filter(|id| image.is_fenced(*id)).collect();
            term.is_unfinished = true;
        }
    }

    /// Extends the brokers' session deadlines if this node was stalled, because it could not receive their heartbeats
    /// during that time.
    ///
    /// A gap of more than one heartbeat interval between calls counts as a stall. [`Sessions::poll`] normally makes the
    /// call. Call this directly instead while the node is running but cannot make fencing decisions.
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

    /// Returns a request to fence failed or stopping brokers, or `None` if there is nothing to do yet. Fencing waits
    /// until other brokers confirm that they are alive and can take over.
    ///
    /// A fenced broker is removed from an ISR only after another member of that ISR has confirmed. If a confirmation
    /// arrives late, a later call returns a follow-up request for the removal.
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
        let is_unfinished = std::mem::take(&mut term.is_unfinished);
        if !can_fence && !retry_pending && !is_unfinished {
            return None;
        }
        let brokers = if can_fence { std::mem::take(&mut term.due) } else { BTreeMap::new() };
        term.pending.extend(brokers.keys());
        let witnesses = term.pending.iter().map(|id| (*id, witnesses_of(term, *id))).collect();
        Some(ControllerRequest::FenceBrokers(Fencing { brokers, witnesses }))
    }

    /// Returns a request to unfence the brokers that are ready to serve, or `None` if there are none.
    ///
    /// Unfencing a broker also removes the still-fenced replicas from its ISRs, so those partitions come to depend on
    /// it. It must therefore have proven that it is alive after the controller's latest decision to fence any broker.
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
