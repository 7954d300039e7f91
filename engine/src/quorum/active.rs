//! A voter as the controller: what it has applied, and while it is the active one, what it decides.
//!
//! One entry is under way at a time; all that is asked meanwhile shares the next. The invariant: a reply leaves only when all that it
//! was decided on is committed and applied. Knows neither Raft nor connections.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::message::SnapshotPart;
use super::storage::raft_log::ENTRY_BYTES;
use super::{MAX_REQUESTS_PER_COMMIT, too_many_changes};
use crate::controller::brokers::Registration;
use crate::controller::sessions::{Admission, Sessions};
use crate::controller::{Controller, ControllerReply, ControllerRequest, Decision};
use crate::io::{Instant, Io, Pace};
use crate::link::frame::Sender;
use crate::metadata::records::encode_all;
use crate::metadata::{MetadataDelta, MetadataImage, MetadataRecord};

/// Between two steps in which partitions go back to their preferred leaders.
const REBALANCE_STEP: Duration = Duration::from_secs(1);

/// Who has asked, and the number of its request.
pub(super) type Asker = (Sender, u64);

/// The next entry, while it is being decided.
struct Draft {
    controller: Controller,
    data: Vec<u8>,
    changes_voters: bool,
}

/// See the module.
pub(super) struct Active {
    io: Io,
    /// Has all that is applied.
    controller: Controller,
    /// The term of the last entry of that.
    applied_term: u64,
    delta: MetadataDelta,
    /// The snapshot that is coming: its index, how many parts it has had, and what these make.
    receiving: Option<(u64, u32, Controller)>,
    pub sessions: Sessions,
    /// The term in which it is active.
    term: Option<u64>,
    /// The last registration of each broker since the last entry, with its echo.
    pub registrations: BTreeMap<i32, (Sender, Registration, u64)>,
    /// Brokers that are to be told why they are not registered.
    pub turned_away: Vec<(Sender, String)>,
    asked: VecDeque<(Asker, ControllerRequest)>,
    /// The index of the entry that is under way, and since when it is.
    proposed: Option<(u64, Instant)>,
    /// Who waits for it.
    waiting: Vec<(Asker, ControllerReply)>,
    /// When [`ControllerRequest::Tend`] is due, and [`ControllerRequest::Rebalance`].
    tend_at: Option<Instant>,
    rebalance_at: Option<Instant>,
}

impl Active {
    /// One that has applied nothing.
    pub(super) fn new(io: &Io, controller: Controller, sessions: Sessions) -> Active {
        Active {
            io: io.clone(),
            controller,
            applied_term: 0,
            delta: MetadataDelta::default(),
            receiving: None,
            sessions,
            term: None,
            registrations: BTreeMap::new(),
            turned_away: Vec::new(),
            asked: VecDeque::new(),
            proposed: None,
            waiting: Vec::new(),
            tend_at: None,
            rebalance_at: None,
        }
    }

    /// What is applied.
    pub(super) fn image(&self) -> &Arc<MetadataImage> {
        self.controller.image()
    }

    pub(super) fn applied_term(&self) -> u64 {
        self.applied_term
    }

    pub(super) fn term(&self) -> Option<u64> {
        self.term
    }

    /// What has changed since this was last asked.
    pub(super) fn take_delta(&mut self) -> MetadataDelta {
        // A seat has a lease's time to come back before anybody is elected uncleanly.
        let after_lease = self.io.now() + self.sessions.timing().lease;
        if self.delta.has_brokers {
            self.tend_at = Some(after_lease);
        } else if self.delta.has_broker_configs || !self.delta.topics.is_empty() {
            self.tend_at.get_or_insert(after_lease);
        }
        std::mem::take(&mut self.delta)
    }

    /// Applies a committed entry, if it is the next one.
    ///
    /// # Errors
    /// If a newer version has written it.
    pub(super) fn apply(&mut self, index: u64, term: u64, data: Bytes) -> io::Result<()> {
        if index as i64 == self.image().offset.max(0) + 1 {
            apply(&mut self.controller, index, data)?.iter().for_each(|record| self.delta.note(record));
            self.applied_term = term;
        }
        Ok(())
    }

    /// Takes a part of a snapshot, if it is the next one. With the last one that is applied.
    ///
    /// # Errors
    /// If a newer version has written it.
    pub(super) fn receive(&mut self, part: SnapshotPart) -> io::Result<()> {
        let SnapshotPart { index, term, number, count, records } = part;
        let is_news = index as i64 > self.image().offset;
        if is_news && number == 0 && self.receiving().is_none_or(|(other, _)| other != index) {
            self.receiving = Some((index, 0, self.controller.blank()));
        }
        let is_next = |(of, parts, _): &mut (u64, u32, Controller)| (*of, *parts) == (index, number);
        let Some((.., mut controller)) = self.receiving.take_if(is_next).filter(|_| is_news) else { return Ok(()) };
        apply(&mut controller, index, records)?;
        if number + 1 < count {
            self.receiving = Some((index, number + 1, controller));
        } else {
            self.delta.note_jump(self.controller.image(), controller.image());
            (self.controller, self.applied_term) = (controller, term);
        }
        Ok(())
    }

    /// The index of the snapshot that is coming, and how many parts it has had.
    pub(super) fn receiving(&self) -> Option<(u64, u32)> {
        self.receiving.as_ref().map(|(index, parts, _)| (*index, *parts))
    }

    /// Takes a request, in its term.
    pub(super) fn ask(&mut self, from: Asker, request: ControllerRequest) {
        assert!(self.term.is_some(), "only the active controller may queue requests");
        self.asked.push_back((from, request));
    }

    /// Takes up in which term it is active now, if in any. Gives the replies that hold of what is applied.
    pub(super) fn set_term(&mut self, term: Option<u64>) -> Vec<(Asker, ControllerReply)> {
        if let Some((old, new)) = self.term.zip(term) {
            assert!(new >= old, "the active controller's term decreased from {old} to {new}");
        }
        if std::mem::replace(&mut self.term, term) != term {
            // Its entry may be committed all the same. Who has asked turns to the next controller.
            (self.asked, self.waiting, self.proposed) = Default::default();
            (self.tend_at, self.rebalance_at) =
                (Some(self.io.now() + self.sessions.timing().lease), self.next_rebalance());
            match term {
                Some(_) => self.sessions.activate(self.io.now(), self.controller.image(), self.io.random_u64()),
                None => self.sessions.resign(),
            }
        }
        let (applied, stats) = (self.image().offset, &self.io.stats().replication);
        if let Some((_, since)) = self.proposed.take_if(|(index, _)| *index as i64 <= applied) {
            stats.controller_commits.record(self.io.now().since(since));
        }
        stats.controller_queue.set((self.asked.len() + self.waiting.len()) as i64);
        if planted!(RepliesBeforeCommit) {
            return std::mem::take(&mut self.waiting);
        }
        if self.proposed.is_none() { std::mem::take(&mut self.waiting) } else { Vec::new() }
    }

    fn next_rebalance(&self) -> Option<Instant> {
        let values = self.image().broker_values(self.controller.settings());
        let seconds = values.number("leader.imbalance.check.interval.seconds").min(i32::MAX.into());
        values.boolean("auto.leader.rebalance.enable").then(|| self.io.now() + Duration::from_secs(seconds as u64))
    }

    /// Decides what is due and what is asked, unless an entry is under way. An entry begins with what `first` gives. `propose` gives
    /// the index of the entry that it makes.
    pub(super) async fn decide(
        &mut self,
        first: impl FnOnce(&Controller) -> Vec<MetadataRecord>,
        propose: impl FnOnce(Vec<u8>) -> u64,
    ) {
        let now = self.io.now();
        if self.proposed.is_some() {
            return self.sessions.make_up_for_pause(now);
        }
        let due = self.sessions.look(now, self.controller.image());
        if self.term.is_none() {
            return self.registrations.clear();
        }
        assert!(self.waiting.is_empty(), "responses for the previous entry must be released before the next proposal");
        let first = first(&self.controller);
        let (controller, data) = (self.controller.with(&first), encode_all(&first).into());
        let mut draft = Draft { controller, data, changes_voters: !first.is_empty() };
        if let Some(request) = due {
            match self.add(&mut draft, &request).await {
                Some(ControllerReply::Pending(Ok(pending))) => self.sessions.on_pending(pending),
                other => tracing::error!("brokers cannot be fenced or unfenced: {other:?}"),
            }
        }
        self.admit(&mut draft).await;
        if draft.data.is_empty() && self.tend_at.take_if(|at| *at <= now).is_some() {
            self.add(&mut draft, &ControllerRequest::Tend).await;
        }
        if self.rebalance_at.is_some_and(|at| at <= now) {
            let before = draft.data.len();
            self.add(&mut draft, &ControllerRequest::Rebalance).await;
            // It moves only so many at once.
            self.rebalance_at =
                self.next_rebalance().map(|at| if draft.data.len() > before { now + REBALANCE_STEP } else { at });
        }
        while self.waiting.len() < MAX_REQUESTS_PER_COMMIT
            && let Some((from, request)) = self.asked.front()
            && let Some(reply) = self.add(&mut draft, request).await
        {
            self.waiting.push((*from, reply));
            self.asked.pop_front();
        }
        // Also a reply without records has its entry: else one that is deposed would confirm what a successor has changed.
        self.proposed =
            (!draft.data.is_empty() || !self.waiting.is_empty()).then(|| (propose(draft.data), self.io.now()));
    }

    /// A broker learns that it is registered from the metadata.
    async fn admit(&mut self, draft: &mut Draft) {
        for (id, (sender, registration, echo)) in std::mem::take(&mut self.registrations) {
            let why = match self.sessions.admit(self.io.now(), draft.controller.image(), &registration, echo) {
                Admission::Later => None,
                Admission::Duplicate => Some(format!("Another process is broker {id}, and its lease has not run out.")),
                Admission::Now => match self.add(draft, &ControllerRequest::JoinCluster(registration)).await {
                    Some(ControllerReply::JoinCluster(Err(refusal))) => refusal.message,
                    _ => None,
                },
            };
            self.turned_away.extend(why.map(|why| (sender, why)));
        }
    }

    /// Decides a request on the draft; `None` if it has to wait for the next.
    async fn add(&self, draft: &mut Draft, request: &ControllerRequest) -> Option<ControllerReply> {
        let (io, pace) = (&self.io, Pace::new(&self.io));
        let Decision { records, reply, after } = draft.controller.handle(request, &mut || io.random_u64(), &pace).await;
        let bytes = encode_all(&records);
        if bytes.len() > ENTRY_BYTES {
            return Some(request.refused(&too_many_changes()));
        }
        let changes_voters = records.iter().any(|record| matches!(record, MetadataRecord::Voter { .. }));
        (draft.data.len() + bytes.len() <= ENTRY_BYTES && !(changes_voters && draft.changes_voters)).then(|| {
            let is_of_roles = |record: &&MetadataRecord| {
                matches!(record, MetadataRecord::Partition { .. } | MetadataRecord::BrokerStanding { .. })
            };
            records.iter().filter(is_of_roles).for_each(|record| tracing::debug!(?record, "a change is proposed"));
            draft.changes_voters |= changes_voters;
            draft.data.extend_from_slice(&bytes);
            draft.controller = after;
            reply
        })
    }
}

/// Gives the records.
fn apply(controller: &mut Controller, index: u64, data: Bytes) -> io::Result<Vec<MetadataRecord>> {
    let unknown =
        |what: &dyn std::fmt::Display| io::Error::other(format!("entry {index} of the metadata log holds {what}"));
    let records = MetadataRecord::decode_all(data).map_err(|error| unknown(&error))?;
    controller.apply(&records, index as i64).map_err(|error| unknown(&error))?;
    Ok(records)
}
