//! The controller state machine on each node of the metadata quorum. It applies committed metadata log entries. On the
//! active controller, it also proposes new ones.
//!
//! Only one proposed entry is outstanding at a time. Requests that arrive meanwhile are batched into the next entry.
//! The caller runs Raft and the network.
//!
//! Invariant: a reply is sent only after all the metadata that it depends on is committed and applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_metadata::configs::topic_policy::TopicRules;
use engine_metadata::elections::Contest;
use engine_metadata::records::encode_all;
use engine_metadata::{MetadataDelta, MetadataImage, MetadataRecord, features};
use engine_runtime::io::{Instant, Io, WarningThrottle, YieldBudget};
use engine_runtime::link::frame::Sender;
use wire::protocol::{ApiError, ErrorCode};

use super::message::SnapshotPart;
use super::storage::raft_log::MAX_ENTRY_BYTES;
use super::{QuorumError, decode_records};
use crate::controller::brokers::Registration;
use crate::controller::contests::CONTEST_TIMEOUT;
use crate::controller::handovers::{HANDOVER_TIMEOUT, HandoverTimers};
use crate::controller::request::truncate_name;
use crate::controller::returning::ReturningBrokers;
use crate::controller::sessions::{Admission, Sessions};
use crate::controller::slow_brokers::SlowBrokerDetector;
use crate::controller::voters::{AUTO_JOIN, AUTO_REPLACE_DISK};
use crate::controller::{Controller, ControllerReply, ControllerRequest, Decision, migration};

/// Maximum number of controller requests that share one entry.
const MAX_REQUESTS_PER_COMMIT: usize = 1024;
/// Delay between two batches of leader moves in an automatic preferred leader rebalance.
const REBALANCE_STEP: Duration = Duration::from_secs(1);
const REFUSAL_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Identifies a controller request by its sending node and request number.
pub(super) type Requester = (Sender, u64);

/// A Raft entry that the controller is still filling with metadata records, and the controller state after applying
/// them.
struct Draft {
    controller: Controller,
    records: Vec<MetadataRecord>,
    /// The encoded `records`.
    data: Vec<u8>,
    changes_voters: bool,
}

/// The controller on one node of the metadata quorum. It holds the metadata built from committed Raft entries. While
/// the node is the active controller, it also tracks broker sessions and pending requests.
pub(super) struct QuorumController {
    io: Io,
    /// True on a single node. Its broker has no session, and no other controller can take over.
    is_single_node: bool,
    /// The controller's state as of the last applied metadata log entry.
    controller: Controller,
    /// The term of the last applied entry.
    applied_term: u64,
    /// The index at which this node first applied that term. The term has begun at or before it.
    applied_term_start: u64,
    delta: MetadataDelta,
    /// The metadata snapshot being received: its log index, the number of chunks so far, and the state built from them.
    receiving: Option<(u64, u32, Controller)>,
    pub sessions: Sessions,
    /// The term in which this node is the active controller, or `None` if it is not.
    term: Option<u64>,
    /// The latest unprocessed registration request of each broker, by broker id.
    ///
    /// The `u64` is a nonce that the controller sent and the broker echoed back. It lets the controller tell a recent
    /// request from a delayed one.
    pub registrations: BTreeMap<i32, (Sender, Registration, u64)>,
    /// Brokers whose registration was rejected, with the reason to send to them.
    pub rejected: Vec<(Sender, String)>,
    queued: VecDeque<(Requester, ControllerRequest)>,
    /// The index of the Raft entry that is proposed but not yet applied, and when it was proposed.
    proposed: Option<(u64, Instant)>,
    /// The outcome and the records of the proposed entry of a single node. No other leader can replace that entry, so
    /// it need not be decoded and applied a second time.
    outcome: Option<(Controller, Vec<MetadataRecord>)>,
    /// Controller replies that are held until the currently proposed Raft entry is committed and applied.
    waiting: Vec<(Requester, ControllerReply)>,
    /// When partition maintenance ([`ControllerRequest::MaintainPartitions`]) is next due, or `None` if it is not
    /// scheduled. It runs unclean leader elections and adds missing replicas to internal topics.
    ///
    /// The next field, `rebalance_at`, is the due time of [`ControllerRequest::RebalanceLeaders`].
    maintenance_at: Option<Instant>,
    rebalance_at: Option<Instant>,
    /// When the forced elections stop waiting for reports, if there may be any.
    contests_end_at: Option<Instant>,
    returning: ReturningBrokers,
    handovers: HandoverTimers,
    pub slow_brokers: SlowBrokerDetector,
    /// True if the detector has run since the controller last acted on it.
    has_new_verdict: bool,
    /// The metadata offset and the argument of the last [`ControllerRequest::RelieveLeaders`].
    relieved: Option<(i64, BTreeSet<i32>)>,
    refusal_warnings: WarningThrottle,
}

impl QuorumController {
    /// Creates an inactive controller with no entries applied.
    pub(super) fn new(io: &Io, controller: Controller, sessions: Sessions, is_single_node: bool) -> QuorumController {
        QuorumController {
            io: io.clone(),
            is_single_node,
            controller,
            applied_term: 0,
            applied_term_start: 0,
            delta: MetadataDelta::default(),
            receiving: None,
            sessions,
            term: None,
            registrations: BTreeMap::new(),
            rejected: Vec::new(),
            queued: VecDeque::new(),
            proposed: None,
            outcome: None,
            waiting: Vec::new(),
            maintenance_at: None,
            rebalance_at: None,
            contests_end_at: None,
            returning: ReturningBrokers::default(),
            handovers: HandoverTimers::default(),
            slow_brokers: SlowBrokerDetector::default(),
            has_new_verdict: false,
            relieved: None,
            refusal_warnings: WarningThrottle::new(REFUSAL_WARNING_INTERVAL),
        }
    }

    /// Returns the metadata image of all applied entries.
    pub(super) fn image(&self) -> &Arc<MetadataImage> {
        self.controller.image()
    }

    /// Returns true if this node's startup settings allow the automatic restoration of votes.
    pub(super) fn restores_votes(&self) -> bool {
        let values = self.image().broker_values(self.controller.settings());
        values.boolean(AUTO_REPLACE_DISK) || values.boolean(AUTO_JOIN)
    }

    pub(super) fn applied_term(&self) -> u64 {
        self.applied_term
    }

    /// Returns the term of the last applied entry, and an index at or before which that term has begun.
    pub(super) fn applied_term_start(&self) -> (u64, u64) {
        (self.applied_term, self.applied_term_start)
    }

    fn set_applied_term(&mut self, index: u64, term: u64) {
        if std::mem::replace(&mut self.applied_term, term) != term {
            self.applied_term_start = index;
        }
    }

    pub(super) fn term(&self) -> Option<u64> {
        self.term
    }

    /// Returns true while a request or a registration is in progress.
    pub(super) fn has_requests(&self) -> bool {
        self.term.is_some() && (self.proposed.is_some() || !self.queued.is_empty() || !self.registrations.is_empty())
    }

    /// Returns and clears the metadata changes accumulated since the last call.
    ///
    /// After a change to brokers, broker configs or topics, a partition may need an unclean election or more replicas.
    /// For such changes, this also schedules a check of the partitions.
    pub(super) fn take_delta(&mut self) -> MetadataDelta {
        // Give electable replicas one lease period to return before any unclean election.
        let after_lease = self.io.now() + self.sessions.timing().lease;
        if self.delta.has_brokers {
            self.maintenance_at = Some(after_lease);
            self.slow_brokers.observe(self.io.now(), self.controller.image());
            self.returning.observe(self.io.now(), self.controller.image());
        } else if self.delta.has_broker_configs || !self.delta.topics.is_empty() {
            self.maintenance_at.get_or_insert(after_lease);
        }
        std::mem::take(&mut self.delta)
    }

    /// Applies a committed metadata log entry. Does nothing unless `index` directly follows the last applied entry.
    ///
    /// # Errors
    /// If the entry cannot be decoded or applied, for example because a newer software version wrote it.
    pub(super) fn apply(&mut self, index: u64, term: u64, mut data: Bytes) -> io::Result<()> {
        if planted!(ProducerIdReused)
            && self.term.is_none()
            && let Ok([MetadataRecord::ProducerIds { .. }]) = MetadataRecord::decode_all(data.clone()).as_deref()
        {
            data = Bytes::new();
        }
        if index as i64 == self.image().offset.max(0) + 1 {
            let records = match self.outcome.take() {
                Some((mut controller, records)) => {
                    controller.apply(&[], index as i64).expect("applying an empty list of records cannot fail");
                    self.controller = controller;
                    records
                }
                None => apply(&mut self.controller, index, data)?,
            };
            records.iter().for_each(|record| self.delta.add_record(record));
            if records.iter().any(opens_forced_contest) {
                self.contests_end_at = Some(self.io.now() + CONTEST_TIMEOUT);
            }
            self.set_applied_term(index, term);
        }
        Ok(())
    }

    /// Adds one chunk of an incoming metadata snapshot if it is the next in sequence. The last chunk installs the
    /// snapshot.
    ///
    /// # Errors
    /// If the chunk cannot be decoded or applied, as when a newer version wrote it.
    pub(super) fn receive_snapshot_part(&mut self, part: SnapshotPart) -> io::Result<()> {
        let SnapshotPart { index, term, number, count, records } = part;
        let is_newer = index as i64 > self.image().offset;
        if is_newer && number == 0 && self.receiving().is_none_or(|(other, _)| other != index) {
            self.receiving = Some((index, 0, self.controller.with_empty_image()));
        }
        let is_next =
            |(snapshot_index, parts, _): &mut (u64, u32, Controller)| (*snapshot_index, *parts) == (index, number);
        let Some((.., mut controller)) = self.receiving.take_if(is_next).filter(|_| is_newer) else { return Ok(()) };
        apply(&mut controller, index, records)?;
        if number + 1 < count {
            self.receiving = Some((index, number + 1, controller));
        } else {
            self.delta.add_image_diff(self.controller.image(), controller.image());
            self.controller = controller;
            self.set_applied_term(index, term);
        }
        Ok(())
    }

    /// Returns the log index of the snapshot being received and the number of parts received so far.
    pub(super) fn receiving(&self) -> Option<(u64, u32)> {
        self.receiving.as_ref().map(|(index, parts, _)| (*index, *parts))
    }

    /// Queues a request for the active controller to handle. The request is dropped if the current Raft term ends
    /// before then.
    pub(super) fn enqueue(&mut self, from: Requester, request: ControllerRequest) {
        assert!(self.term.is_some(), "only the active controller may queue requests");
        self.queued.push_back((from, request));
    }

    /// Updates whether this node is the active controller: `term` is its Raft term if so, and `None` otherwise. A
    /// change drops all pending requests, which their senders then retry.
    ///
    /// Returns the replies that are ready to send, because their metadata changes have been committed and applied.
    pub(super) fn set_term(&mut self, term: Option<u64>) -> Vec<(Requester, ControllerReply)> {
        if let Some((old, new)) = self.term.zip(term) {
            assert!(new >= old, "the active controller's term decreased from {old} to {new}");
        }
        if std::mem::replace(&mut self.term, term) != term {
            // Drop pending requests, although the entry in flight may still commit. The requesters retry with the next
            // controller.
            (self.queued, self.waiting, self.proposed) = Default::default();
            self.handovers = HandoverTimers::default();
            self.contests_end_at = Some(self.io.now() + CONTEST_TIMEOUT);
            (self.maintenance_at, self.rebalance_at) =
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
        if planted!(RepliesBeforeCommit) {
            return std::mem::take(&mut self.waiting);
        }
        let replies = if self.proposed.is_none() { std::mem::take(&mut self.waiting) } else { Vec::new() };
        stats.controller_queue.set((self.queued.len() + self.waiting.len()) as i64);
        replies
    }

    fn next_rebalance(&self) -> Option<Instant> {
        let values = self.image().broker_values(self.controller.settings());
        let seconds = values.number("leader.imbalance.check.interval.seconds").min(i32::MAX.into());
        values.boolean("auto.leader.rebalance.enable").then(|| self.io.now() + Duration::from_secs(seconds as u64))
    }

    /// Proposes the next Raft entry, built from the queued requests and any periodic work that is due. Proposes nothing
    /// until the previous entry has been applied.
    ///
    /// The callback `first` returns records to put at the start of the entry. The callback `propose` appends the entry
    /// to the Raft log and returns its index. If it fails, the requests that depend on the entry are rejected.
    pub(super) async fn propose_next(
        &mut self,
        first: impl FnOnce(&Controller) -> Vec<MetadataRecord>,
        propose: impl AsyncFnOnce(Vec<u8>) -> io::Result<u64>,
    ) {
        let now = self.io.now();
        if self.proposed.is_some() {
            return self.sessions.compensate_for_pause(now);
        }
        // Every decision about brokers can write records that a version below the oldest running one does not have.
        let can_serve = features::can_serve(self.image());
        if !can_serve {
            self.sessions.compensate_for_pause(now);
            self.registrations.clear();
        }
        let has_sessions = can_serve && !self.is_single_node;
        let due = if has_sessions { self.sessions.poll(now, self.controller.image()) } else { None };
        if self.term.is_none() {
            return self.registrations.clear();
        }
        assert!(self.waiting.is_empty(), "responses for the previous entry must be released before the next proposal");
        let first = first(&self.controller);
        let (controller, data) = (self.controller.with_records(&first), encode_all(&first).into());
        let mut draft = Draft { controller, data, changes_voters: !first.is_empty(), records: first };
        if has_sessions {
            self.supervise_brokers(&mut draft, due, now).await;
        }
        // A failover waits for the entry in flight, so requests do not make an entry larger than they must.
        let full_at = draft.data.len().saturating_add(self.controller.limits().entry_bytes);
        // The last requests of `waiting`, whose replies rest on records of this entry.
        let mut dependent = Vec::new();
        while self.waiting.len() < MAX_REQUESTS_PER_COMMIT
            && draft.data.len() <= full_at
            && let Some((from, request)) = self.queued.front()
            && let Some(reply) = self.add(&mut draft, request).await
        {
            if let ControllerRequest::AlterPartitions(changes) = request
                && let ControllerReply::AlterPartitions(results) = &reply
            {
                for ((id, change), _) in changes.iter().zip(results).filter(|(_, result)| result.is_ok()) {
                    self.handovers.on_isr_change(self.controller.image(), *id, change);
                }
            }
            self.waiting.push((*from, reply));
            dependent.extend(self.queued.pop_front().filter(|_| !draft.data.is_empty()).map(|(_, request)| request));
        }
        self.supervise_handovers(&mut draft, now).await;
        // In a cluster, even a reply without records waits for an entry. Otherwise a deposed controller could confirm
        // state that its successor has changed.
        if draft.data.is_empty() && (self.waiting.is_empty() || self.is_single_node) {
            return;
        }
        match propose(draft.data).await {
            Ok(index) => {
                self.proposed = Some((index, self.io.now()));
                self.outcome = self.is_single_node.then_some((draft.controller, draft.records));
            }
            Err(error) => self.reject_last(&dependent, &error),
        }
    }

    /// Replaces the last waiting replies, which are those of `requests`, by a retriable storage error.
    fn reject_last(&mut self, requests: &[ControllerRequest], error: &io::Error) {
        tracing::error!("failed to write to the metadata log ({error}); rejecting the pending metadata changes");
        let error = ApiError::new(ErrorCode::KafkaStorageError, format!("The metadata log cannot be written: {error}"));
        for ((_, reply), request) in self.waiting.iter_mut().rev().zip(requests.iter().rev()) {
            *reply = request.rejected(&error);
        }
    }

    /// Adds the changes that no client requests: the fencing or unfencing that is `due`, registrations and elections.
    async fn supervise_brokers(&mut self, draft: &mut Draft, due: Option<ControllerRequest>, now: Instant) {
        if let Some(request) = due {
            match self.add(draft, &request).await {
                Some(ControllerReply::Pending(Ok(pending))) => self.sessions.on_pending(pending),
                None => self.sessions.on_unfinished(draft.controller.image()),
                Some(other) => tracing::error!(
                    "the controller failed to fence or unfence brokers: {other:?}. Their status stays unchanged for \
                     now"
                ),
            }
        }
        self.process_registrations(draft).await;
        if std::mem::take(&mut self.has_new_verdict) {
            self.degrade_brokers(draft).await;
        }
        if draft.data.is_empty() && self.maintenance_at.take_if(|at| *at <= now).is_some() {
            let reply = self.add(draft, &ControllerRequest::MaintainPartitions).await;
            self.maintenance_at = reply.is_none().then_some(now);
        }
        if draft.data.is_empty() && self.contests_end_at.take_if(|at| *at <= now).is_some() {
            let reply = self.add(draft, &ControllerRequest::ExpireContests).await;
            self.contests_end_at = reply.is_none().then_some(now);
        }
        if self.rebalance_at.is_some_and(|at| at <= now) {
            let before = draft.data.len();
            self.add(draft, &ControllerRequest::RebalanceLeaders).await;
            // One step moves a limited number of leaders, so continue soon if any moved.
            self.rebalance_at =
                self.next_rebalance().map(|at| if draft.data.len() > before { now + REBALANCE_STEP } else { at });
        }
        self.restore_leaders(draft).await;
    }

    /// Ends the handovers of a broker that is silent. Nominates the next successors of a stopping broker in
    /// the entry that completes its previous handovers.
    async fn supervise_handovers(&mut self, draft: &mut Draft, now: Instant) {
        if let Some(leader) = self.handovers.poll(now, draft.controller.image()) {
            tracing::warn!(
                broker = leader,
                partitions = draft.controller.image().nominations.count(leader),
                "a broker has not reported on its handovers for {HANDOVER_TIMEOUT:?}; cancelling the optional moves \
                 and forcing the others. Check the disk and the network of that broker"
            );
            self.add(draft, &ControllerRequest::ExpireHandovers(leader)).await;
        }
        let image = draft.controller.image();
        if !draft.data.is_empty() && image.has_stopping_broker() {
            self.add(draft, &ControllerRequest::RelieveLeaders(self.slow_brokers.cut_off())).await;
        }
    }

    /// Lets the detector of slow brokers run. Returns true if this node's broker is degraded or should be.
    pub(super) fn judge_brokers(&mut self) -> bool {
        self.has_new_verdict |= self.slow_brokers.evaluate(self.io.now());
        let settings = self.controller.settings();
        self.image().is_degraded(settings.node_id)
            || self.slow_brokers.to_degrade(self.image(), settings).contains_key(&settings.node_id)
    }

    /// Records which brokers are degraded, and moves their leaderships.
    async fn degrade_brokers(&mut self, draft: &mut Draft) {
        let requests = self.slow_brokers.requests(draft.controller.image(), self.controller.settings());
        for request in &requests {
            self.add(draft, request).await;
        }
        let cut_off = self.slow_brokers.cut_off();
        let inputs = Some((self.image().offset, cut_off.clone()));
        let is_needed = !cut_off.is_empty() || !draft.controller.image().conditions.is_empty();
        if is_needed && (self.relieved != inputs || !requests.is_empty()) {
            self.relieved = inputs;
            self.add(draft, &ControllerRequest::RelieveLeaders(cut_off)).await;
        }
    }

    /// Gives returning brokers their preferred leaderships back, if `auto.leader.rebalance.enable` is set.
    async fn restore_leaders(&mut self, draft: &mut Draft) {
        let due = self.returning.due(self.io.now());
        if due.is_empty() || self.rebalance_at.is_none() {
            return;
        }
        match self.add(draft, &ControllerRequest::RestoreLeaders(due.clone())).await {
            Some(ControllerReply::Pending(Ok(unfinished))) => {
                self.returning.on_checked(self.io.now(), &due, &unfinished)
            }
            _ => self.returning.on_checked(self.io.now(), &due, &due),
        }
    }

    /// Processes pending broker registrations. Success gets no reply; the broker sees it in the metadata. Until then
    /// the broker repeats its request, which also continues a registration that takes several entries.
    async fn process_registrations(&mut self, draft: &mut Draft) {
        for (id, (sender, registration, echo)) in std::mem::take(&mut self.registrations) {
            let reason = match self.sessions.admit(self.io.now(), draft.controller.image(), &registration, echo) {
                Admission::Retry => None,
                Admission::Duplicate => {
                    Some(format!("Another process is registered as broker {id}, and its lease has not expired."))
                }
                Admission::Accept => match self.add(draft, &ControllerRequest::JoinCluster(registration)).await {
                    Some(ControllerReply::JoinCluster(Err(rejection))) => rejection.message,
                    _ => None,
                },
            };
            self.rejected.extend(reason.map(|reason| (sender, reason)));
        }
    }

    /// Logs why the topic rules have refused a new topic. After an automatic creation, no client learns the reason.
    fn warn_about_refused_topic(&self, image: &MetadataImage, reply: &ControllerReply) {
        let ControllerReply::CreateTopics(topics) = reply else { return };
        let mut errors = topics.iter().filter_map(|topic| Some((&topic.name, topic.result.as_ref().err()?)));
        if TopicRules::exist_in(image)
            && let Some((topic, error)) = errors.find(|(_, it)| it.error == ErrorCode::PolicyViolation)
            && let Some(suppressed) = self.refusal_warnings.admit(self.io.now())
        {
            tracing::warn!(
                topic = truncate_name(topic),
                reason = error.message.as_deref(),
                suppressed,
                "refused to create a topic; create it within the topic rules, or change them"
            );
        }
    }

    /// Handles a request and adds its records to `draft`, the Raft entry being built. Returns `None` if the request
    /// must be handled again for the next entry: this one is full, would get a second voter change, or has received
    /// only a part of the request's change.
    async fn add(&self, draft: &mut Draft, request: &ControllerRequest) -> Option<ControllerReply> {
        if let Err(error) = migration::check_request(draft.controller.image(), request) {
            return Some(request.rejected(&error));
        }
        let (io, yield_budget) = (&self.io, YieldBudget::new(&self.io));
        let Decision { records, reply, after, reached_limit, forced_elections } =
            draft.controller.handle(request, &mut || io.random_u64(), &yield_budget).await;
        if let Some(limit) = reached_limit {
            io.stats().limits[limit].count_reached(1);
        }
        if let (ControllerRequest::CreateTopics { validate_only: false, .. }, Some(reply)) = (request, &reply) {
            self.warn_about_refused_topic(after.image(), reply);
        }
        let bytes = encode_all(&records);
        if bytes.len() > MAX_ENTRY_BYTES {
            let error = ApiError::new(ErrorCode::PolicyViolation, "The request makes too many changes at once.");
            return Some(request.rejected(&error));
        }
        let changes_voters = records.iter().any(|record| matches!(record, MetadataRecord::Voter { .. }));
        if draft.data.len() + bytes.len() > MAX_ENTRY_BYTES || (changes_voters && draft.changes_voters) {
            return None;
        }
        let affects_roles = |record: &&MetadataRecord| {
            matches!(record, MetadataRecord::Partition { .. } | MetadataRecord::BrokerStatus { .. })
        };
        records.iter().filter(affects_roles).for_each(|record| tracing::debug!(?record, "proposing metadata record"));
        for ((broker, reason), partitions) in forced_elections {
            io.stats().replication.forced_elections[reason as usize].add(partitions);
            tracing::warn!(
                broker,
                partitions,
                reason = reason.name(),
                "forced the election of new leaders, because a broker could not complete its handover; records that it \
                 acknowledged with acks=1 may be lost, and its log gives their number"
            );
        }
        draft.changes_voters |= changes_voters;
        draft.data.extend_from_slice(&bytes);
        draft.records.extend(records);
        draft.controller = after;
        reply
    }
}

fn opens_forced_contest(record: &MetadataRecord) -> bool {
    matches!(record, MetadataRecord::Election { contest: Some(Contest::Forced(_)), log_ends, .. } if log_ends.is_empty())
}

/// Decodes the metadata log entry `data`, applies its records to `controller`, and returns them.
fn apply(controller: &mut Controller, index: u64, data: Bytes) -> io::Result<Vec<MetadataRecord>> {
    let unknown = |problem: &dyn std::fmt::Display| {
        io::Error::other(format!(
            "entry {index} of the metadata log contains a record that cannot be applied: {problem}"
        ))
    };
    let records = decode_records(data, controller.settings()).map_err(|error| match error {
        QuorumError::Record(error) => unknown(&error),
        other => io::Error::other(other.to_string()),
    })?;
    controller.apply(&records, index as i64).map_err(|error| unknown(&error))?;
    Ok(records)
}
