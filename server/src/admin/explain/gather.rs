//! Reads the facts that a diagnosis needs, and provides the entry points of the admin client.
//!
//! Only the description of the cluster must succeed. Any other failure adds a sentence to [`Facts::unknown`]. Requests
//! that could only time out are not sent, such as those to a node that is down or to a missing controller.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use corelog_broker::stats::report::{NodeStatsRequest, SecurityReport};
use engine::mirror::api::{MirrorStatus, State, TopicStatus};
use engine_coordinator::CoordinatorKind;
use engine_metadata::configs::topic_configs::READ_ONLY;
use records::RecordFilter;
use units::count;
use wire::protocol::ErrorCode;
use wire::protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, RequestCursor, TopicRequest,
};

use super::command::{Command, Subject};
use super::facts::{
    Controller, DirFacts, Facts, GroupFacts, LatestOffset, LogFacts, MirrorFacts, PartitionFacts, Thresholds,
};
use super::finding::Explanation;
use super::words::{join, nodes};
use super::{diagnosis, groups, partitions, stopping, throttles};
use crate::admin::client::{AdminClient, Target};
use crate::admin::clock::{now, sleep, wall_clock_ms};
use crate::admin::configs::{ConfigResource, Configs};
use crate::admin::error::{AdminError, AdminResult, ErrorKind, did_you_mean};
use crate::admin::metadata::{TopicInfo, TopicPartition};
use crate::admin::offsets::Position;
use crate::admin::quorum::Quorum;
use crate::admin::reader::{ReadOptions, RecordReader};
use crate::admin::routing::in_parallel;

/// The time between two readings of the replicas' sizes, unless a group is observed for longer.
const REPLICA_OBSERVATION: Duration = Duration::from_secs(2);
/// The limits on the search for a record after the positions of stalled groups: the positions, the polls for each, and
/// the bytes of a poll.
const MAX_SEARCHED_POSITIONS: usize = 256;
const MAX_SEARCH_POLLS: usize = 16;
const SEARCH_POLL_BYTES: usize = 1 << 20;
/// The limit on a request for the status of the mirrors. One broker has that status, and it may be down.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(8);
/// The limit on a request to a node that is known to be slow. The other nodes have the evidence about it.
const SLOW_NODE_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_ISR: &str = "min.insync.replicas";
/// The topic configs that list throttled replicas, and the broker configs with the matching rates: first for leaders,
/// then for followers.
const THROTTLED_REPLICAS: [&str; 2] =
    ["leader.replication.throttled.replicas", "follower.replication.throttled.replicas"];
const THROTTLED_RATES: [&str; 2] = ["leader.replication.throttled.rate", "follower.replication.throttled.rate"];

impl AdminClient {
    /// Explains `subject`.
    ///
    /// If a group is behind or rebalancing, this call observes it for the commit interval of `thresholds`.
    /// A replica that is copying is observed for up to two seconds.
    ///
    /// # Errors
    /// If the cluster is unreachable, or the topic, partition or group is unknown or hidden.
    pub(crate) fn explain(&self, subject: &Subject, thresholds: Thresholds) -> AdminResult<Explanation> {
        let mut survey = Survey::begin(self)?;
        survey.facts.thresholds = thresholds;
        survey.explain(subject)
    }

    /// Like [`AdminClient::explain`], for the partition, topic, group or node that has `name`.
    ///
    /// # Errors
    /// Also [`ErrorKind::Conflict`] if several have that name.
    pub(crate) fn explain_name(&self, name: &str, thresholds: Thresholds) -> AdminResult<Explanation> {
        let mut survey = Survey::begin(self)?;
        survey.facts.thresholds = thresholds;
        let subject = survey.resolve(name)?;
        survey.explain(&subject)
    }

    /// Explains the cluster's nodes and partitions without observing anything. Groups and transactions are left out.
    ///
    /// # Errors
    /// If the cluster is unreachable, or if no problem is visible but the quorum or the topics cannot be described.
    pub(crate) fn health(&self) -> AdminResult<Explanation> {
        let Assessment { explanation, essential_error, .. } = self.assess()?;
        essential_error.filter(|_| explanation.healthy).map_or(Ok(explanation), Err)
    }

    /// Like [`AdminClient::health`], with the facts. Fails only if the cluster is unreachable.
    pub(in crate::admin) fn assess(&self) -> AdminResult<Assessment> {
        let mut survey = Survey::begin(self)?;
        survey.select(|_, _| true);
        survey.read_replicas(None);
        // Rolling restarts wait for this verdict, and must go on while certificates or settings are being replaced.
        survey.facts.nodes.values_mut().for_each(|node| node.security = SecurityReport::default());
        let Survey { facts, cluster_id, quorum, topics, essential_error, .. } = survey;
        let explanation = diagnosis::diagnose(&facts, &Subject::Cluster);
        Ok(Assessment { explanation, facts, cluster_id, quorum, topics, essential_error })
    }

    /// Checks whether all of `ids` can stop together. They can if the result is healthy.
    ///
    /// # Errors
    /// If a node is unknown, or if no reason against stopping is visible but a relevant fact is missing.
    pub(crate) fn check_stop(&self, ids: &[i32]) -> AdminResult<Explanation> {
        let mut survey = Survey::begin(self)?;
        let known: Vec<i32> = survey.facts.nodes.keys().copied().collect();
        if let Some(id) =
            ids.iter().find(|id| !known.contains(id)).filter(|_| survey.facts.controller == Controller::Active)
        {
            let message = format!("Node {id} is not in this cluster, which has {}", nodes(&known));
            return Err(AdminError::new(ErrorKind::NotFound, message));
        }
        survey.select(|_, replicas| replicas.iter().any(|id| ids.contains(id)));
        survey.read_configs();
        survey.read_marks();
        // A missing response would prevent the verdict.
        survey.hurried = self.clone();
        survey.read_logs(ids.iter().copied(), None);
        let explanation = stopping::check(&survey.facts, ids);
        match survey.facts.unknown.first().filter(|_| explanation.healthy) {
            None => Ok(explanation),
            Some(missing) => {
                let kind = survey.essential_error.map_or(ErrorKind::Other, |error| error.kind);
                Err(AdminError::new(kind, format!("Cannot tell whether {} can stop. {missing}", nodes(ids))))
            }
        }
    }

    /// Returns the one of `mirrors` that has `topic` as a copy that is not writable yet, with the topic's status.
    pub(crate) fn find_copy(
        &self,
        mirrors: Vec<MirrorStatus>,
        topic: &str,
    ) -> AdminResult<Option<(MirrorStatus, TopicStatus)>> {
        let is_copy = |it: &TopicStatus| it.name == topic && it.partitions.iter().any(|it| it.state != State::Writable);
        for mirror in mirrors.into_iter().filter(|it| !it.is_finished || it.partitions.sealing > 0) {
            let (_, topics) = self.mirror_with_some_topics(&mirror.name, Some((topic, -1)), 1)?;
            if let Some(found) = topics.into_iter().find(is_copy) {
                return Ok(Some((mirror, found)));
            }
        }
        Ok(None)
    }
}

/// The verdict on the nodes and partitions, with all that it rests on.
pub(in crate::admin) struct Assessment {
    pub explanation: Explanation,
    pub facts: Facts,
    pub cluster_id: String,
    pub quorum: AdminResult<Quorum>,
    pub topics: Vec<TopicInfo>,
    /// The reason why the quorum or some topics are unknown.
    pub essential_error: Option<AdminError>,
}

/// The facts that have been read so far.
struct Survey<'c> {
    admin: &'c AdminClient,
    facts: Facts,
    cluster_id: String,
    quorum: AdminResult<Quorum>,
    /// All visible topics, sorted by name.
    topics: Vec<TopicInfo>,
    /// The reason why the quorum or some topics are unknown.
    essential_error: Option<AdminError>,
    /// False if a topic that the caller may not describe cannot matter.
    needs_all_topics: bool,
    /// The client for requests to slow nodes.
    hurried: AdminClient,
}

impl<'c> Survey<'c> {
    /// Reads the nodes, the quorum and the topics.
    fn begin(admin: &'c AdminClient) -> AdminResult<Survey<'c>> {
        let cluster = admin.cluster()?;
        let mut facts = Facts::default();
        facts.add_brokers(cluster.brokers);
        for (id, response) in in_parallel(facts.nodes.keys().copied(), |id| admin.versions(Target::Broker(*id))) {
            match response {
                // The HTTP API may not connect to the node, which says nothing about the node's health.
                Err(error) if error.kind == ErrorKind::Denied => return Err(error),
                _ => {
                    let node = facts.nodes.entry(id).or_default();
                    node.is_reachable = response.is_ok();
                    node.level = response.ok().flatten().map(|versions| versions.finalized);
                }
            }
        }
        read_conditions(admin, &mut facts);
        let mut survey = Survey {
            admin,
            quorum: admin.quorum_confirming(&facts.closed_brokers()),
            facts,
            cluster_id: cluster.cluster_id,
            topics: Vec::new(),
            essential_error: None,
            needs_all_topics: true,
            hurried: admin.with_timeout(SLOW_NODE_TIMEOUT),
        };
        survey.note_quorum();
        match admin.topics() {
            Ok(topics) => survey.topics = topics,
            Err(error) => survey.fail("The topics", error),
        }
        // Kafka before 4.0 omits fenced brokers, and a broker can be unregistered while it has replicas.
        for id in survey.topics.iter().flat_map(|topic| &topic.partitions).flat_map(|it| &it.replicas) {
            survey.facts.nodes.entry(*id).or_default();
        }
        survey.facts.group_partitions =
            survey.topic(CoordinatorKind::Group.topic()).map_or(0, |it| it.partitions.len());
        Ok(survey)
    }

    fn note_quorum(&mut self) {
        match &self.quorum {
            Ok(quorum) => self.facts.add_quorum(quorum),
            Err(error) if matches!(error.kind, ErrorKind::Timeout | ErrorKind::Unavailable) => {
                self.facts.controller = Controller::Missing;
            }
            Err(error) => self.fail("The controller quorum", error.clone()),
        }
    }

    fn fail(&mut self, subject: &str, error: AdminError) {
        self.note::<()>(subject, Err(error.clone()));
        self.essential_error.get_or_insert(error);
    }

    /// Returns the value of `result`, or records that `subject` is unknown. Failures with one reason share a sentence.
    fn note<T>(&mut self, subject: &str, result: AdminResult<T>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            // Apache Kafka has nothing of the kind.
            Err(error) if error.kind == ErrorKind::Unsupported => return None,
            Err(error) => error,
        };
        if !self.facts.unknown.iter().any(|sentence| sentence.ends_with(&error.message)) {
            self.facts.unknown.push(format!("{subject} could not be read. {error}"));
        }
        None
    }

    fn topic(&self, name: &str) -> Option<&TopicInfo> {
        self.topics.binary_search_by(|it| it.name.as_str().cmp(name)).ok().map(|at| &self.topics[at])
    }

    fn resolve(&self, name: &str) -> AdminResult<Subject> {
        let (node, partition) = (name.parse::<i32>().ok().filter(|id| *id >= 0), TopicPartition::parse(name));
        let partition_topic = partition.as_ref().and_then(|id| self.topic(&id.topic));
        let groups = self.admin.group_names().unwrap_or_default();
        let candidates = [
            partition
                .clone()
                .filter(|id| partition_topic.is_some_and(|it| it.partition(id.partition).is_ok()))
                .map(Subject::Partition),
            self.topic(name).map(|_| Subject::Topic(name.to_owned())),
            groups.iter().any(|it| it == name).then(|| Subject::Group(name.to_owned())),
            node.filter(|id| self.facts.nodes.contains_key(id)).map(Subject::Node),
        ];
        match (&Vec::from_iter(candidates.into_iter().flatten())[..], node, partition) {
            ([only], ..) => Ok(only.clone()),
            ([], Some(id), _) => Ok(Subject::Node(id)),
            // The error then names the topic's last partition.
            ([], _, Some(id)) if partition_topic.is_some() => Ok(Subject::Partition(id)),
            ([], ..) => Err(self.not_found(name, &groups)),
            (several, ..) => {
                let lines = several.iter().map(|it| format!("`{}`", Command::Explain(it.clone()).line(&[])));
                let message = format!("The name {name} is ambiguous. Run {}", Vec::from_iter(lines).join(" or "));
                Err(AdminError::new(ErrorKind::Conflict, message))
            }
        }
    }

    fn not_found(&self, name: &str, groups: &[String]) -> AdminError {
        let partition = TopicPartition::parse(name);
        let topic = partition.as_ref().map_or(name, |id| &id.topic);
        let similar = [name, topic]
            .map(|name| did_you_mean(name, self.topics.iter().map(|it| &it.name).chain(groups).map(String::as_str)));
        let similar = similar.into_iter().find(|it| !it.is_empty()).unwrap_or_default();
        let error = AdminError::new(
            ErrorKind::NotFound,
            format!("No partition, topic, group or node is named {name}.{similar}"),
        );
        let home = self.facts.coordinator_partition(name);
        let coordinator = self.topic(&home.topic).and_then(|it| it.partition(home.partition).ok());
        if coordinator.is_some_and(|it| it.leader.is_none_or(|id| !self.facts.is_up(id))) {
            let command = Command::Explain(Subject::Group(name.to_owned())).line(&[]);
            return error.and(format!("If it is a group, its coordinator is unavailable; run `{command}`"));
        }
        match self.admin.topic(topic) {
            Err(denied) if denied.kind == ErrorKind::Denied => error.and(format!("An ACL may hide it. {denied}")),
            _ => self.essential_error.iter().fold(error, |error, reason| error.and(&reason.message)),
        }
    }

    fn explain(mut self, subject: &Subject) -> AdminResult<Explanation> {
        let mut topic = None;
        match subject {
            Subject::Cluster => {
                self.select(|_, _| true);
                self.read_all_groups();
            }
            Subject::Node(id) => self.select(|_, replicas| replicas.contains(id)),
            Subject::Topic(name) => {
                topic = Some(self.existing_topic(name)?);
                self.select(|id, _| id.topic == *name);
            }
            Subject::Partition(wanted) => {
                topic.insert(self.existing_topic(&wanted.topic)?).partition(wanted.partition)?;
                self.select(|id, _| id == wanted);
            }
            Subject::Group(name) => self.read_group(name)?,
        }
        // A consumer needs no permission on the cluster to learn about its own group.
        if matches!(subject, Subject::Group(_))
            && self.facts.controller == Controller::Unknown
            && !self.topics.is_empty()
        {
            self.facts.unknown.clear();
        } else {
            self.read_replicas(topic.as_ref());
        }
        if self.facts.controller == Controller::Active && !matches!(subject, Subject::Group(_)) {
            self.read_operations();
            if !matches!(subject, Subject::Node(_)) {
                self.read_mirrors(topic.as_ref());
            }
        }
        if matches!(subject, Subject::Cluster | Subject::Node(_)) {
            self.read_authorizers();
        }
        self.observe(subject, topic.as_ref());
        self.find_stable_positions();
        self.read_latest_offsets();
        self.read_candidate_ends();
        if !matches!(subject, Subject::Node(_)) {
            self.read_transactions();
        }
        self.facts.now_ms = wall_clock_ms();
        Ok(diagnosis::diagnose(&self.facts, subject))
    }

    fn existing_topic(&self, name: &str) -> AdminResult<TopicInfo> {
        match (self.topic(name), &self.essential_error) {
            (Some(topic), _) => Ok(topic.clone()),
            (None, Some(error)) if error.kind != ErrorKind::Denied => Err(error.clone()),
            _ => Err(self.admin.topic(name).err().unwrap_or_else(|| {
                AdminError::new(ErrorKind::Unavailable, format!("Topic {name} has only just been created; try again"))
            })),
        }
    }

    /// Adds the partitions to the facts for whose id and replicas `is_wanted` returns true.
    fn select(&mut self, is_wanted: impl Fn(&TopicPartition, &[i32]) -> bool) {
        for topic in &self.topics {
            for (id, it) in
                topic.topic_partitions().zip(&topic.partitions).filter(|(id, it)| is_wanted(id, &it.replicas))
            {
                let (replicas, isr, offline) = (it.replicas.clone(), it.isr.clone(), it.offline_replicas.clone());
                let state = PartitionFacts { leader: it.leader, replicas, isr, offline, ..PartitionFacts::default() };
                self.facts.partitions.insert(id, state);
            }
        }
    }

    /// Reads everything about the replicas of the selected partitions, which all belong to `topic` if that is given.
    fn read_replicas(&mut self, topic: Option<&TopicInfo>) {
        if self.facts.controller == Controller::Active {
            for it in self.note("The reassignments", self.admin.reassignments()).into_iter().flatten() {
                // The replicas may have changed between the two responses.
                let state = self.facts.partitions.get_mut(&TopicPartition::new(it.topic, it.partition));
                if let Some(state) = state.filter(|state| it.adding.iter().all(|id| state.replicas.contains(id))) {
                    (state.adding, state.removing) = (it.adding, it.removing);
                }
            }
        }
        if self.facts.partitions.values().any(|state| !state.adding.is_empty()) {
            let operations = self.admin.operations().into_iter().flat_map(|it| it.operations);
            for it in operations.flat_map(|it| it.moving) {
                let state = self.facts.partitions.entry(TopicPartition::new(it.topic, it.partition));
                state.and_modify(|state| state.keeps_min_isr = true);
            }
        }
        let configs = self.read_configs();
        let brokers = self.reachable_brokers();
        self.read_electable();
        self.read_marks();
        for id in self.note("The frozen partitions", self.admin.frozen_partitions()).into_iter().flatten() {
            self.facts.partitions.entry(id).and_modify(|state| state.is_frozen = true);
        }
        self.read_logs(brokers.iter().copied(), topic);
        self.read_throttles(&configs);
        let responses = in_parallel(brokers, |id| self.client_for(*id).node_stats(*id, NodeStatsRequest::default()));
        for (id, stats) in responses {
            if let Some(stats) = self.note(&format!("The statistics of node {id}"), stats) {
                let node = self.facts.nodes.entry(id).or_default();
                node.faults = stats.faults;
                node.writing_twice_limit =
                    stats.disks.iter().find_map(|it| Some((it.path.clone(), it.writing_twice_limit?)));
                node.iops_limits = stats.disks.into_iter().filter_map(|it| Some((it.path, it.iops_limit?))).collect();
                node.producer_memory = stats.producer_memory;
                node.fetch_memory = stats.fetch_memory;
                node.expects_vote = stats.is_vote_missing;
                node.listeners_without_signing_keys = stats.listeners_without_signing_keys;
                node.security = stats.security;
                node.stalled_cores = stats.unresponsive_cores;
            }
        }
        self.forget_decommissioned();
    }

    /// A node that has just been decommissioned remains an observer of the quorum until it has exited.
    fn forget_decommissioned(&mut self) {
        if self.facts.nodes.values().any(|node| node.roles().is_empty()) {
            let decommissioned = self.admin.balance().map(|it| it.decommissioned).unwrap_or_default();
            self.facts.nodes.retain(|id, node| !node.roles().is_empty() || !decommissioned.contains(id));
        }
    }

    /// Reads which brokers enforce ACLs, if there are several to compare.
    fn read_authorizers(&mut self) {
        let brokers = self.reachable_brokers();
        if brokers.len() < 2 {
            return;
        }
        let responses = in_parallel(brokers, |id| self.client_for(*id).has_authorizer(*id));
        for (id, response) in responses {
            let has_authorizer = self.note(&format!("The authorizer of node {id}"), response);
            self.facts.nodes.entry(id).or_default().has_authorizer = has_authorizer;
        }
    }

    fn client_for(&self, id: i32) -> &AdminClient {
        if self.facts.slowness(id).is_some() { &self.hurried } else { self.admin }
    }

    fn reachable_brokers(&self) -> Vec<i32> {
        self.facts.nodes.iter().filter(|(_, node)| node.is_reachable).map(|(id, _)| *id).collect()
    }

    /// Reads `min.insync.replicas` and `read.only` of the selected partitions. Returns the topics' configs with their
    /// throttles.
    fn read_configs(&mut self) -> BTreeMap<String, Configs> {
        let names = Vec::from_iter(BTreeSet::from_iter(self.facts.partitions.keys().map(|id| id.topic.as_str())));
        let described =
            self.admin.topic_configs(&names, Some(&[MIN_ISR, READ_ONLY, THROTTLED_REPLICAS[0], THROTTLED_REPLICAS[1]]));
        let (mut configs, mut failures) = (BTreeMap::new(), Vec::new());
        for (name, result) in self.note("The topic configs", described).into_iter().flatten() {
            match result {
                Ok(found) => drop(configs.insert(name, found)),
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => failures.push(error),
            }
        }
        let subject = format!("The {MIN_ISR} of {}", count(failures.len(), "topic"));
        failures.into_iter().take(1).for_each(|error| _ = self.note::<()>(&subject, Err(error)));
        for (id, state) in &mut self.facts.partitions {
            state.min_isr = configs.get(&id.topic).and_then(|it| value(it, MIN_ISR)?.parse().ok());
        }
        let is_read_only = |it: &Configs| value(it, READ_ONLY).is_some_and(|it| it.trim().eq_ignore_ascii_case("true"));
        let read_only = configs.iter().filter(|(_, configs)| is_read_only(configs));
        self.facts.read_only_topics = read_only.map(|(name, _)| name.clone()).collect();
        configs
    }

    /// Reads the eligible leader replicas of the partitions without a leader.
    fn read_electable(&mut self) {
        let offline = self.facts.partitions.iter().filter(|(_, state)| state.leader.is_none());
        let names = BTreeSet::from_iter(offline.map(|(id, _)| id.topic.clone()));
        let topics = names.iter().map(|name| TopicRequest { name: name.as_str().into() });
        let mut request = DescribeTopicPartitionsRequest { topics: topics.collect(), ..Default::default() };
        while !names.is_empty() {
            let partitions = &mut self.facts.partitions;
            let page = self.admin.read(Target::Any, &request, 0..=0, |response| {
                for topic in &response.topics {
                    for it in &topic.partitions {
                        let id = TopicPartition::new(topic.name.as_deref().unwrap_or_default(), it.partition_index);
                        let electable = it.isr_nodes.iter().chain(it.eligible_leader_replicas.iter().flatten());
                        partitions.entry(id).and_modify(|state| state.electable = Some(electable.copied().collect()));
                    }
                }
                Ok(response.next_cursor.map(|it| (it.topic_name.to_string(), it.partition_index)))
            });
            let Some((topic, partition_index)) = self.note("The eligible leaders", page).flatten() else { return };
            request.cursor = Some(RequestCursor { topic_name: topic.into(), partition_index });
        }
    }

    /// Reads the marks of the partitions without a leader.
    fn read_marks(&mut self) {
        let offline = self.facts.partitions.iter().filter(|(_, state)| state.leader.is_none());
        let offline = Vec::from_iter(offline.map(|(id, _)| id.clone()));
        for (id, marks) in self.note("The marks", self.admin.marks(&offline)).into_iter().flatten() {
            self.facts.partitions.entry(id).and_modify(|state| state.marks = marks);
        }
    }

    /// Reads how far consumers can read the partitions below their minimum ISR size.
    fn read_latest_offsets(&mut self) {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (id, state) in self.facts.partitions.iter().filter(|(_, state)| state.is_below_min_isr()) {
            if let Some(leader) = state.leader.filter(|leader| state.logs.contains_key(leader)) {
                by_node.entry(leader).or_default().push(id.clone());
            }
        }
        let ask = |node: &i32| self.client_for(*node).latest_offsets(*node, &by_node[node]);
        for (id, result) in in_parallel(by_node.keys().copied(), ask).into_values().flatten().flatten() {
            let latest = match result {
                Ok(listed) => LatestOffset::HighWatermark(listed.offset),
                Err(error) if error.code == Some(ErrorCode::OffsetNotAvailable) => LatestOffset::Unavailable,
                Err(_) => continue,
            };
            self.facts.partitions.entry(id).and_modify(|state| state.latest_offset = Some(latest));
        }
    }

    /// Reads where the log ends on the running replicas of the partitions without a leader.
    fn read_candidate_ends(&mut self) {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (id, state) in self.facts.partitions.iter().filter(|(_, state)| state.leader.is_none()) {
            state.logs.keys().for_each(|node| by_node.entry(*node).or_default().push(id.clone()));
        }
        let admin = self.admin;
        for (node, ends) in in_parallel(by_node.keys().copied(), |node| admin.replica_ends(*node, &by_node[node])) {
            for (id, end) in ends.into_iter().flatten() {
                let log = self.facts.partitions.get_mut(&id).and_then(|state| state.logs.get_mut(&node));
                log.into_iter().for_each(|log| log.end_offset = end.as_ref().ok().map(|end| end.offset));
            }
        }
    }

    /// Reads the directories and replicas of those `brokers` that are reachable. The sizes that were read before
    /// become the earlier sizes.
    fn read_logs(&mut self, brokers: impl Iterator<Item = i32>, topic: Option<&TopicInfo>) {
        let (reachable, mut hidden) = (self.reachable_brokers(), BTreeSet::new());
        let asked = brokers.filter(|id| reachable.contains(id));
        let responses = in_parallel(asked, |id| self.client_for(*id).log_dirs_of(*id, topic.map(std::slice::from_ref)));
        for (id, dirs) in responses {
            let Some(dirs) = self.note(&format!("The directories of node {id}"), dirs) else { continue };
            let facts = dirs.iter().map(|dir| {
                let mut topic_bytes = BTreeMap::new();
                if topic.is_none() {
                    dir.replicas
                        .iter()
                        .for_each(|it| *topic_bytes.entry(it.topic.clone()).or_default() += it.size_bytes);
                }
                DirFacts {
                    path: dir.path.clone(),
                    is_offline: dir.error.is_some(),
                    space: dir.usable_bytes.zip(dir.total_bytes),
                    topic_bytes,
                }
            });
            self.facts.nodes.entry(id).or_default().dirs = facts.collect();
            for replica in dirs.into_iter().flat_map(|dir| dir.replicas).filter(|it| !it.is_future) {
                let partition = TopicPartition::new(replica.topic, replica.partition);
                if let Some(state) = self.facts.partitions.get_mut(&partition) {
                    let (earlier, size_bytes, offset_lag) =
                        (state.logs.get(&id), replica.size_bytes, replica.offset_lag);
                    let (earlier_size_bytes, throttle) =
                        (earlier.map(|it| it.size_bytes), earlier.and_then(|it| it.throttle));
                    state.logs.insert(
                        id,
                        LogFacts { size_bytes, earlier_size_bytes, end_offset: None, offset_lag, throttle },
                    );
                } else if self.topic(&partition.topic).is_none() {
                    hidden.insert(partition.topic);
                }
            }
        }
        // The metadata silently omits the topics that the caller may not describe. A topic may also be new.
        if !hidden.is_empty() && self.needs_all_topics {
            let names: Vec<&str> = hidden.iter().map(String::as_str).collect();
            let errors = self.admin.find_topics(&names).unwrap_or_default().into_values().filter_map(Result::err);
            let denied: Vec<_> = errors.filter(|error| error.kind == ErrorKind::Denied).collect();
            let subject = format!("The state of {}", count(denied.len(), "topic"));
            denied.into_iter().take(1).for_each(|error| self.fail(&subject, error));
        }
    }

    /// Finds the replicas outside their ISR that Kafka's throttle configs apply to.
    fn read_throttles(&mut self, configs: &BTreeMap<String, Configs>) {
        let mut throttled = Vec::new();
        for (id, state) in &self.facts.partitions {
            let Some((leader, configs)) = state.leader.zip(configs.get(&id.topic)) else { continue };
            for follower in state.logs.keys().filter(|node| !state.isr.contains(node)) {
                for (side, node) in [leader, *follower].into_iter().enumerate() {
                    let (list, entry) = (value(configs, THROTTLED_REPLICAS[side]), format!("{}:{node}", id.partition));
                    if list.is_some_and(|list| list.split(',').any(|it| it.trim() == "*" || it.trim() == entry)) {
                        throttled.push((id.clone(), *follower, node, THROTTLED_RATES[side]));
                    }
                }
            }
        }
        let (admin, mut rates) = (self.admin, BTreeMap::new());
        let brokers =
            BTreeSet::from_iter(throttled.iter().map(|(_, _, node, _)| *node).filter(|id| self.facts.is_up(*id)));
        for (id, configs) in in_parallel(brokers, |id| admin.configs(ConfigResource::Broker(*id))) {
            rates.extend(self.note(&format!("The throttle of node {id}"), configs).map(|configs| (id, configs)));
        }
        for (id, follower, node, name) in throttled {
            let rate =
                rates.get(&node).and_then(|it| value(it, name)?.parse().ok()).filter(|rate| *rate < i64::MAX as u64);
            if let Some(log) = self.facts.partitions.get_mut(&id).and_then(|state| state.logs.get_mut(&follower)) {
                log.throttle = log.throttle.into_iter().chain(rate).min();
            }
        }
    }

    fn read_operations(&mut self) {
        let operations = self.note("The operations", self.admin.operations()).map(|it| it.operations);
        self.facts.operations = operations.into_iter().flatten().filter(|it| !it.state.is_finished()).collect();
        self.facts.balance = self.note("The load of the nodes", self.admin.balance());
    }

    /// Reads all mirrors, or the one of which `topic` is a copy. Without a mirror, this takes one request.
    fn read_mirrors(&mut self, topic: Option<&TopicInfo>) {
        let admin = self.admin.with_timeout(MIRROR_TIMEOUT);
        let mirrors = self.note("The mirrors", admin.mirrors()).unwrap_or_default();
        self.facts.mirrors = match topic {
            None => mirrors.into_iter().map(|status| MirrorFacts { status, topic: None }).collect(),
            Some(topic) => {
                let copy = self.note("The topics of the mirrors", admin.find_copy(mirrors, &topic.name)).flatten();
                copy.into_iter().map(|(status, topic)| MirrorFacts { status, topic: Some(topic) }).collect()
            }
        };
    }

    fn read_transactions(&mut self) {
        let is_readable = |it: &partitions::Partition<'_>| it.state.leader.is_some_and(|id| self.facts.is_up(id));
        let online: Vec<_> = partitions::all(&self.facts).filter(is_readable).map(|it| it.id.clone()).collect();
        if online.is_empty() || self.facts.controller == Controller::Missing {
            return;
        }
        let Some(list) = self.note("The transactions", self.admin.open_transactions(online)) else { return };
        self.facts.unknown.extend(list.warnings);
        for open in list.transactions {
            self.facts.partitions.entry(open.partition.clone()).and_modify(|state| state.transactions.push(open));
        }
    }

    /// Reads a group, and selects its partitions and that of its coordinator.
    fn read_group(&mut self, name: &str) -> AdminResult<()> {
        let home = self.facts.coordinator_partition(name);
        self.needs_all_topics = false;
        self.select(|id, _| *id == home);
        let current = match partitions::find(&self.facts, &home).is_some_and(|it| it.is_offline()) {
            true => Err(format!("{home} is offline.")),
            false => match self.admin.describe_group(name) {
                Err(error) if error.is_transient() || error.kind == ErrorKind::Timeout => Err(error.message),
                described => Ok(described?),
            },
        };
        let read = BTreeSet::from_iter(current.iter().flat_map(|it| &it.partitions).map(groups::id_of));
        self.select(|id, _| read.contains(id));
        self.facts.groups.push(GroupFacts { name: name.to_owned(), current, earlier: None });
        Ok(())
    }

    fn read_all_groups(&mut self) {
        if self.facts.controller == Controller::Missing {
            return;
        }
        let described = self.admin.find_group_names().and_then(|(names, warnings)| {
            // A node that is down has a finding of its own.
            if self.facts.nodes.keys().all(|id| self.facts.is_up(*id)) {
                self.facts.unknown.extend(warnings);
            }
            self.admin.describe_groups(&names)
        });
        let Some(list) = self.note("The groups", described) else { return };
        self.facts.unknown.extend(list.warnings);
        self.facts.groups = list
            .groups
            .into_iter()
            .map(|it| GroupFacts { name: it.name.clone(), current: Ok(it), earlier: None })
            .collect();
    }

    /// Waits and reads again whatever is moving, so that the diagnosis can tell progress from a standstill.
    fn observe(&mut self, subject: &Subject, topic: Option<&TopicInfo>) {
        let (facts, started) = (&self.facts, now());
        let suspects =
            facts.groups.iter().filter(|it| it.current.as_ref().is_ok_and(|it| groups::needs_observation(facts, it)));
        let suspects = Vec::from_iter(suspects);
        let names: Vec<String> = suspects.iter().map(|it| it.name.clone()).collect();
        let is_copying = |it: &PartitionFacts| it.leader.is_some() && it.logs.keys().any(|id| !it.isr.contains(id));
        let has_copies = facts.partitions.values().any(is_copying);
        let has_members = |it: &GroupFacts| it.current.as_ref().is_ok_and(|it| !it.members.is_empty());
        let connections = suspects.into_iter().any(has_members).then(|| throttles::read_connections(self.admin));
        if !names.is_empty() || has_copies {
            sleep(if names.is_empty() {
                facts.thresholds.commit_interval.min(REPLICA_OBSERVATION)
            } else {
                facts.thresholds.commit_interval
            });
            self.facts.observed = now() - started;
        }
        if has_copies {
            self.read_logs(self.reachable_brokers().into_iter(), topic);
        }
        let later = match subject {
            _ if names.is_empty() => Ok(Vec::new()),
            Subject::Group(name) => self.admin.describe_group(name).map(|it| vec![it]),
            _ => self.admin.describe_groups(&names).map(|list| {
                self.facts.unknown.extend(list.warnings);
                list.groups
            }),
        };
        match connections.map(|earlier| throttles::since(self.admin, &earlier?)) {
            Some(Err(error)) if error.kind == ErrorKind::Denied => self.facts.are_throttles_hidden = true,
            Some(found) => self.facts.throttled = self.note("The effect of quotas", found).unwrap_or_default(),
            None => {}
        }
        let mut later: BTreeMap<_, _> = self
            .note("The progress of the groups", later)
            .into_iter()
            .flatten()
            .map(|it| (it.name.clone(), it))
            .collect();
        for group in &mut self.facts.groups {
            if let Some(later) = later.remove(&group.name) {
                group.earlier = std::mem::replace(&mut group.current, Ok(later)).ok();
            }
        }
        self.note_unknown_lag();
    }

    fn find_stable_positions(&mut self) {
        let facts = &self.facts;
        let positions = facts.groups.iter().flat_map(|it| it.current.iter().flat_map(|it| &it.partitions));
        let doubtful: BTreeMap<_, _> = positions
            .filter_map(|it| Some(((groups::id_of(it), it.lag_from?), groups::doubtful_offsets(facts, it)?)))
            .filter(|((id, _), _)| partitions::find(facts, id).is_some_and(|it| !it.is_offline()))
            .collect();
        for (position, offsets) in doubtful.into_iter().take(MAX_SEARCHED_POSITIONS) {
            match self.has_no_record(&position.0, offsets) {
                Ok(true) => _ = self.facts.stable_positions.insert(position),
                Ok(false) => {}
                // The caller needs no permission to read, and every further attempt could take the whole timeout.
                Err(_) => return,
            }
        }
    }

    /// Returns true if a `read_committed` consumer certainly gets no record from `offsets`.
    fn has_no_record(&self, id: &TopicPartition, offsets: Range<i64>) -> AdminResult<bool> {
        let options = ReadOptions {
            partitions: vec![id.partition],
            from: Position::Offset(offsets.start),
            until: Some(Position::Offset(offsets.end)),
            is_read_committed: true,
            filter: RecordFilter::default(),
            decoder: None,
        };
        let topic = self.existing_topic(&id.topic)?;
        let mut reader = RecordReader::resume(self.admin, topic, options, [(id.partition, offsets)].into_iter())?;
        for _ in 0..MAX_SEARCH_POLLS {
            if reader.is_finished() {
                return Ok(true);
            }
            if !reader.poll(SEARCH_POLL_BYTES)?.records.is_empty() {
                break;
            }
        }
        Ok(false)
    }

    /// Records the partitions whose lag is unknown although they are online.
    fn note_unknown_lag(&mut self) {
        let positions = self.facts.groups.iter().flat_map(|it| it.current.iter().flat_map(|it| &it.partitions));
        let failures: BTreeMap<_, _> = positions
            .filter_map(|it| Some((groups::id_of(it), it.error.as_ref()?)))
            .filter(|(id, _)| partitions::find(&self.facts, id).is_none_or(|it| !it.is_offline()))
            .collect();
        let sentence = failures
            .values()
            .next()
            .map(|reason| format!("The lag in {} could not be read. {reason}", join(failures.keys())));
        self.facts.unknown.extend(sentence);
    }
}

/// Reads which nodes are slow. The healthy broker with the newest metadata serves the further requests, because another
/// may be cut off from the controller. The HTTP API keeps using its own node.
fn read_conditions(admin: &AdminClient, facts: &mut Facts) {
    if facts.nodes.len() < 2 {
        return;
    }
    let Some((sender, conditions)) = admin.conditions(facts.live_brokers()) else { return };
    facts.conditions = conditions;
    if !admin.is_for_http() {
        admin.prefer(sender);
        for broker in admin.cluster().into_iter().flat_map(|cluster| cluster.brokers) {
            facts.nodes.entry(broker.id).and_modify(|node| node.is_fenced = broker.is_fenced);
        }
    }
}

fn value<'c>(configs: &'c Configs, name: &str) -> Option<&'c str> {
    configs.get(name)?.value.as_deref()
}
