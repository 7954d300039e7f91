//! Which brokers live: heartbeats, leases, and the echoes of rules R20 and R23 of the model `replication`.
//!
//! Every voter hears all brokers, so that a successor knows who lives; the active controller alone acts on it. When a broker's
//! removal falls due, the controller sends all a new nonce. Only a heartbeat that echoes it proves that its sender has outlived that
//! broker: any other may have been under way when all lost their power. Nothing here is durable, and nothing here is a record:
//! it says which requests [`super::brokers`] is to decide.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::brokers::{Fencing, Registration};
use super::request::ControllerRequest;
use crate::io::Instant;
use crate::metadata::brokers::Fence;
use crate::metadata::{MetadataImage, Settings};
use crate::protocol::Uuid;

/// After the first echo the others are waited for so long, that one entry may settle all partitions.
const WAIT_FOR_ECHOES: Duration = Duration::from_millis(10);

/// The times of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Between two heartbeats (`broker.heartbeat.interval.ms`).
    pub heartbeat: Duration,
    /// A broker that was not heard for so long is fenced (`broker.session.timeout.ms`).
    pub lease: Duration,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing { heartbeat: Duration::from_millis(300), lease: Duration::from_secs(2) }
    }
}

impl Timing {
    /// Those that a node was started with.
    pub fn of(settings: &Settings) -> Timing {
        let image = MetadataImage::default();
        let time = |name| Duration::from_millis(image.broker_values(settings).number(name) as u64);
        Timing { heartbeat: time("broker.heartbeat.interval.ms"), lease: time("broker.session.timeout.ms") }
    }
}

/// What a broker sends each voter: regularly, and at once when it is given a new nonce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    /// Its id.
    pub broker: i32,
    /// Its process.
    pub incarnation: Uuid,
    /// The last nonce that it has from this voter.
    pub echo: u64,
    /// Whether it has applied its own registration, and opened its logs.
    pub is_ready: bool,
    /// Whether it wants its partitions taken from it.
    pub is_stopping: bool,
}

/// What becomes of a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The controller is to decide it.
    Now,
    /// It is to be sent again, with the newest nonce.
    Later,
    /// Another process of that id lives: DUPLICATE_BROKER_REGISTRATION.
    Duplicate,
}

/// See the module.
#[derive(Debug)]
pub struct Sessions {
    timing: Timing,
    /// Of registered processes.
    sessions: BTreeMap<i32, Session>,
    last_look: Instant,
    /// `None` while another voter is the controller.
    term: Option<Term>,
}

#[derive(Debug)]
struct Session {
    incarnation: Uuid,
    lease_end: Instant,
    last: Option<Heartbeat>,
    /// Since when there is a nonce that it has not echoed. One that is heard and does not hear would keep its mates pending for ever.
    owes_since: Option<Instant>,
    /// It has answered after a copy of its disk claimed its place.
    has_twin: bool,
}

/// What the active controller has asked, and waits for.
#[derive(Debug)]
struct Term {
    first_nonce: u64,
    /// Grows by one whenever something is to be proved anew.
    nonce: u64,
    /// Brokers that are to be fenced.
    due: BTreeMap<i32, Fence>,
    /// The first nonce after each broker's removal fell due; for others the first one of all.
    fell_due: BTreeMap<i32, u64>,
    /// The process of each broker that was last admitted, and the first nonce after that.
    admitted: BTreeMap<i32, (Uuid, u64)>,
    first_echo_at: Option<Instant>,
    /// Fenced brokers that may stand in an ISR beside unfenced ones.
    pending: BTreeSet<i32>,
    /// Whether an echo has come since that was last looked at.
    has_echoes: bool,
    /// Until when most brokers are spared whose leases have run out together.
    spared_until: Option<Instant>,
}

impl Term {
    /// Whether the heartbeat left after that nonce had come.
    fn echoes(&self, heartbeat: Option<Heartbeat>, nonce: u64) -> bool {
        heartbeat.is_some_and(|heartbeat| (nonce..=self.nonce).contains(&heartbeat.echo))
    }

    fn fell_due(&self, broker: i32) -> u64 {
        self.fell_due.get(&broker).copied().unwrap_or(self.first_nonce)
    }

    fn fall_due(&mut self, broker: i32, why: Fence) {
        if !self.due.contains_key(&broker) {
            self.nonce += 1;
            self.due.insert(broker, why);
            self.fell_due.insert(broker, self.nonce);
        }
    }
}

impl Sessions {
    /// Those of a voter that has just started.
    pub fn new(now: Instant, timing: Timing) -> Sessions {
        Sessions { timing, sessions: BTreeMap::new(), last_look: now, term: None }
    }

    /// This voter is the controller from now on, and `image` has all that was committed. `random` keeps its nonces apart from those of
    /// all others. It asks again what its predecessor had asked.
    pub fn activate(&mut self, now: Instant, image: &MetadataImage, random: u64) {
        self.follow(now, image);
        for session in self.sessions.values_mut() {
            session.lease_end = session.lease_end.max(now + 2 * self.timing.heartbeat);
            session.owes_since = None;
        }
        let nonce = (random >> 1).max(1);
        self.term = Some(Term {
            first_nonce: nonce,
            nonce,
            due: BTreeMap::new(),
            fell_due: BTreeMap::new(),
            admitted: BTreeMap::new(),
            first_echo_at: None,
            pending: image.brokers.keys().copied().filter(|id| image.is_fenced(*id)).collect(),
            has_echoes: true,
            spared_until: None,
        });
    }

    /// What it goes by.
    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// It is the controller no more.
    pub fn resign(&mut self) {
        self.term = None;
    }

    /// What brokers are to echo; all are sent it whenever it is another. `None` unless this is the controller.
    pub fn nonce(&self) -> Option<u64> {
        self.term.as_ref().map(|term| term.nonce)
    }

    /// Has a session for each registered process, and no other.
    fn follow(&mut self, now: Instant, image: &MetadataImage) {
        self.sessions.retain(|id, session| image.incarnation(*id) == Some(session.incarnation));
        for broker in image.brokers.values() {
            let (incarnation, lease_end) = (broker.incarnation, now + self.timing.lease);
            let session = Session { incarnation, lease_end, last: None, owes_since: None, has_twin: false };
            self.sessions.entry(broker.id).or_insert(session);
        }
    }

    /// Takes a heartbeat. That of a process that is not registered counts for nothing.
    pub fn on_heartbeat(&mut self, now: Instant, image: &MetadataImage, heartbeat: Heartbeat) {
        self.follow(now, image);
        let id = heartbeat.broker;
        let Some(session) = self.sessions.get_mut(&id).filter(|it| it.incarnation == heartbeat.incarnation) else {
            return;
        };
        session.lease_end = session.lease_end.max(now + self.timing.lease);
        let before = session.last.replace(heartbeat);
        let Some(term) = &mut self.term else { return };
        if term.echoes(session.last, term.first_nonce) && !term.echoes(before, heartbeat.echo) {
            (session.owes_since, term.has_echoes) = (None, true);
        }
        if heartbeat.is_stopping && !image.is_fenced(id) {
            term.fall_due(id, Fence::Stopping);
        } else if term.echoes(session.last, term.fell_due(id)) {
            // It lives after all.
            session.has_twin |= term.due.remove(&id) == Some(Fence::Restarted);
        }
    }

    /// Every address of that process has refused connections, twice: it is dead, unless that has been wrong before.
    pub fn on_refused(&mut self, image: &MetadataImage, broker: i32, incarnation: Uuid) {
        let known = image.brokers.get(&broker).filter(|known| known.incarnation == incarnation);
        let is_proof = known.is_some_and(|known| known.standing.fence.is_none() && !known.standing.outlived_refusal);
        if let Some(term) = self.term.as_mut().filter(|_| is_proof) {
            term.fall_due(broker, Fence::Refused);
        }
    }

    /// Whether a registration that came with that echo is to be decided. One that was delayed past a newer one would pass for an
    /// older disk's, and cost the broker its seats: so it has to echo a nonce from after the last one.
    pub fn admit(&mut self, now: Instant, image: &MetadataImage, registration: &Registration, echo: u64) -> Admission {
        self.follow(now, image);
        let id = registration.broker.id;
        let Some(term) = &mut self.term else { return Admission::Later };
        let registered = image.brokers.get(&id);
        if registered.is_some_and(|known| known.incarnation == registration.broker.incarnation) {
            return Admission::Now;
        }
        let last = term.admitted.get(&id).copied();
        let fresh = last.map_or(term.first_nonce, |(_, nonce)| nonce)..=term.nonce;
        let mut is_fresh = fresh.contains(&echo);
        if planted!(LateRegistration) {
            is_fresh = true;
        }
        if !is_fresh {
            return Admission::Later;
        }
        if let Some((known, session)) = registered.zip(self.sessions.get(&id)) {
            // The lock of a directory proves that who had it before is gone.
            let is_gone = (registration.succeeds(known) && !session.has_twin) || now >= session.lease_end;
            if !is_gone {
                return Admission::Duplicate;
            }
            let mut must_fence = !image.is_fenced(id);
            if planted!(RestartKeepsEpoch) {
                must_fence = false;
            }
            if must_fence {
                term.fall_due(id, Fence::Restarted);
                return Admission::Later;
            }
            let mut is_pending = term.pending.contains(&id);
            if planted!(RegisterWhilePending) {
                is_pending = false;
            }
            if is_pending {
                return Admission::Later;
            }
        }
        if last.is_none_or(|(incarnation, _)| incarnation != registration.broker.incarnation) {
            term.nonce += 1;
            term.admitted.insert(id, (registration.broker.incarnation, term.nonce));
        }
        Admission::Now
    }

    /// What the controller is to decide now, on this image; its reply is for [`Sessions::on_pending`]. To be called after all that has
    /// arrived was taken, and several times within a heartbeat's interval.
    pub fn look(&mut self, now: Instant, image: &MetadataImage) -> Option<ControllerRequest> {
        self.make_up_for_pause(now);
        self.follow(now, image);
        self.judge_leases(now, image);
        self.next_fencing(now, image).or_else(|| self.next_unfencing(now, image))
    }

    /// These fenced brokers still stand in an ISR beside unfenced ones.
    pub fn on_pending(&mut self, pending: BTreeSet<i32>) {
        if let Some(term) = &mut self.term {
            term.pending = pending;
        }
    }

    /// A voter that did not run has heard nobody, and that is no broker's fault. To be called instead of
    /// [`Sessions::look`] while the voter runs and cannot decide.
    pub fn make_up_for_pause(&mut self, now: Instant) {
        let gap = now.since(std::mem::replace(&mut self.last_look, now));
        if gap > self.timing.heartbeat {
            for session in self.sessions.values_mut() {
                session.lease_end = (session.lease_end + gap).min(now + self.timing.lease);
                session.owes_since = session.owes_since.map(|since| since + gap);
            }
        }
    }

    fn judge_leases(&mut self, now: Instant, image: &MetadataImage) {
        let Some(term) = &mut self.term else { return };
        let (mut unfenced, mut silent) = (0, Vec::new());
        for (id, session) in &mut self.sessions {
            if !term.echoes(session.last, term.nonce) {
                session.owes_since.get_or_insert(now);
            }
            let is_deaf = session.owes_since.is_some_and(|since| now.since(since) >= self.timing.lease);
            if !image.is_fenced(*id) && !term.due.contains_key(id) {
                unfenced += 1;
                silent.extend((now >= session.lease_end || is_deaf).then_some(*id));
            }
        }
        // If most are silent, the fault is more likely this voter's.
        let is_most = silent.len() > 1 && 2 * silent.len() > unfenced;
        term.spared_until = is_most.then(|| term.spared_until.unwrap_or(now + self.timing.heartbeat));
        if term.spared_until.is_none_or(|until| now >= until) {
            silent.into_iter().for_each(|id| term.fall_due(id, Fence::Silent));
        }
    }

    /// Those that are due, when the others have echoed; or those that are pending, when more have.
    fn next_fencing(&mut self, now: Instant, image: &MetadataImage) -> Option<ControllerRequest> {
        let term = self.term.as_mut()?;
        term.due.retain(|id, _| !image.is_fenced(*id));
        let others = self.sessions.iter().filter(|(id, _)| !image.is_fenced(**id) && !term.due.contains_key(id));
        let others: Vec<_> = others.map(|(id, session)| (*id, session.last)).collect();
        let witnesses_of = |term: &Term, broker: i32| -> BTreeSet<i32> {
            others.iter().filter(|(_, last)| term.echoes(*last, term.fell_due(broker))).map(|(id, _)| *id).collect()
        };
        let fewest = term.due.keys().map(|id| witnesses_of(term, *id).len()).min();
        term.first_echo_at = fewest.filter(|echoes| *echoes > 0).map(|_| term.first_echo_at.unwrap_or(now));
        let has_waited = term.first_echo_at.is_some_and(|at| now.since(at) >= WAIT_FOR_ECHOES);
        let mut is_ripe = fewest == Some(others.len()) || has_waited;
        if planted!(SettleWithoutEcho) {
            is_ripe |= fewest.is_some();
        }
        let has_news = std::mem::take(&mut term.has_echoes) && !term.pending.is_empty();
        if !is_ripe && !has_news {
            return None;
        }
        let brokers = if is_ripe { std::mem::take(&mut term.due) } else { BTreeMap::new() };
        term.pending.extend(brokers.keys());
        let witnesses = term.pending.iter().map(|id| (*id, witnesses_of(term, *id))).collect();
        Some(ControllerRequest::FenceBrokers(Fencing { brokers, witnesses }))
    }

    /// One that is back takes the seats of all that are not: so it too has to have outlived them.
    fn next_unfencing(&self, now: Instant, image: &MetadataImage) -> Option<ControllerRequest> {
        let term = self.term.as_ref()?;
        let last_fell_due = term.fell_due.values().copied().max().unwrap_or(term.first_nonce);
        let is_back = |(id, session): &(&i32, &Session)| {
            let is_willing = session.last.is_some_and(|last| last.is_ready && !last.is_stopping);
            let is_alive = now < session.lease_end && term.echoes(session.last, last_fell_due);
            image.is_fenced(**id) && is_willing && is_alive && !term.pending.contains(id)
        };
        let back: BTreeSet<i32> = self.sessions.iter().filter(is_back).map(|(id, _)| *id).collect();
        (!back.is_empty()).then_some(ControllerRequest::UnfenceBrokers(back))
    }
}
