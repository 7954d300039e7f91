//! The handler of CorelogSummary, which serves the pages of the console. `stats::summary` has its bodies.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_metadata::configs::effective;
use engine_metadata::configs::topic_configs::{DURABILITY, TopicConfig};
use engine_metadata::degraded::BrokerCondition;
use engine_metadata::elections::Contest;
use engine_metadata::image::{MetadataImage, Topic};
use engine_metadata::is_internal;
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::YieldBudget;
use engine_runtime::stats::groups::TopicLag;
use serde::Serialize;
use wire::protocol::ApiError;
use wire::protocol::messages::corelog_summary::{CorelogSummaryRequest, CorelogSummaryResponse};

use super::cluster::authorize_cluster;
use super::{error_fields, json_body, response_permit};
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize, is_subject_to_acls};
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::stats::node::slow_nodes;
use crate::stats::ranking::Ranking;
use crate::stats::summary::{
    CachedTotals, ClientIdentity, Durability, Election, Event, Handover, LagOrder, LaggingGroup, LogEnd, MAX_ROWS,
    Marks, NodeConditions, NodeUsage, PartitionCounts, Slowness, SummaryRequest, TopicPage, TopicQuery, TopicRow,
    TopicUsage, Totals,
};

/// The longest request body that is parsed. It fits [`MAX_ROWS`] topic names, or one group id.
const MAX_BODY_BYTES: usize = 200 << 10;
/// The partitions that are scanned between two checks of the time slice, and their cost.
const PARTITIONS_PER_STEP: usize = 256;
const PARTITIONS_PER_COST: usize = 16;
/// The cost of resolving the configs of one topic.
const CONFIGS_COST: usize = 10;
/// The most bytes of group ids in a response.
const MAX_GROUP_ID_BYTES: usize = 128 << 10;

/// Handles CorelogSummary.
///
/// # Errors
/// If the request is malformed.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogSummaryRequest<'_> = context.decode()?;
    let result = match json_body::decode::<_, MAX_BODY_BYTES>(&request.body) {
        Ok(request) => {
            Summarizer { broker, context, yield_budget: YieldBudget::new(broker.io()) }.respond(request).await
        }
        Err(error) => Err(error),
    };
    let (error_code, error_message) = error_fields(&result);
    let body = result.as_deref().unwrap_or_default().into();
    context.respond(&CorelogSummaryResponse { error_code, error_message, body })
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the response is serializable as JSON")
}

fn election(image: &MetadataImage, state: &PartitionState) -> Election {
    let log_end =
        |broker| image.log_end(state, broker).map(|it| LogEnd { last_epoch: it.epoch, end_offset: it.offset });
    let brokers = state.replicas.iter().copied().chain(image.absent_former_replicas(state));
    Election {
        compares_logs: image.compares_logs(),
        log_ends: brokers.map(|broker| (broker, log_end(broker))).collect(),
        isr: state.isr.clone(),
        unclean_winner: image.unclean_winner(state),
        // Below level 4, `force-standalone` only records the next election as unclean.
        is_restored: state.is_restored() || state.unclean_epoch > state.leader_epoch,
        is_forced: matches!(state.contest, Some(Contest::Forced(_))),
        has_stale_elr: state.has_stale_elr,
    }
}

struct Summarizer<'a> {
    broker: &'a Broker,
    context: &'a RequestContext,
    yield_budget: YieldBudget,
}

impl Summarizer<'_> {
    async fn respond(&self, request: SummaryRequest) -> Result<Vec<u8>, ApiError> {
        use SummaryRequest as R;
        let (broker, io, shared) = (self.broker, self.broker.io(), &self.broker.config.shared);
        match &request {
            R::Totals
            | R::Topics(_)
            | R::AddingReplicas(_)
            | R::LaggingGroups { .. }
            | R::Durability(_)
            | R::Marks(_)
            | R::Frozen
            | R::Identity => {}
            R::LagHistory(group) => self.authorize(Resource::Group(group))?,
            R::TopicGroups { topic, .. } => self.authorize(Resource::Topic(topic))?,
            R::TopicUsage(_)
            | R::RemoteBytes(_)
            | R::Usage { .. }
            | R::Traffic { .. }
            | R::Events { .. }
            | R::Conditions => {
                authorize_cluster(broker, self.context, Operation::Describe)?;
            }
        }
        Ok(match request {
            R::Totals => json(&self.totals().await),
            R::Topics(query) => {
                let _permit = response_permit(broker).await;
                json(&self.topics(query).await)
            }
            R::TopicUsage(names) => json(&self.topic_usage(&names).await),
            R::AddingReplicas(names) => {
                let _permit = response_permit(broker).await;
                json(&self.adding_replicas(&names).await)
            }
            R::RemoteBytes(name) => {
                self.authorize(Resource::Topic(&name))?;
                let _permit = response_permit(broker).await;
                json(&self.remote_bytes(&name).await)
            }
            R::Usage { with_cores } => {
                let mut usage = NodeUsage::clone(&*shared.traffic_history.with(io, |it| it.usage.clone()).await);
                usage.cores.retain(|_| with_cores);
                json(&usage)
            }
            R::Traffic { window_s } => {
                let (now_ms, window_ms) = (io.wall_clock_ms(), i64::from(window_s) * 1000);
                json(&shared.traffic_history.with(io, |it| it.window(now_ms, window_ms)).await)
            }
            R::LaggingGroups { order, limit } => json(&self.groups(None, order, limit).await),
            R::TopicGroups { topic, limit } => json(&self.groups(Some(&topic), LagOrder::Records, limit).await),
            R::LagHistory(group) => {
                json(&shared.lag_history.with(io, |it| it.of_group(&group, |topic| self.sees_topic(topic))).await)
            }
            R::Events { after_ms } => json(&self.events(after_ms).await),
            R::Conditions => json(&self.conditions()),
            R::Durability(names) => json(&self.durability(&names).await),
            R::Marks(partitions) => {
                let _permit = response_permit(broker).await;
                json(&self.marks(&partitions).await)
            }
            R::Frozen => {
                let _permit = response_permit(broker).await;
                json(&self.frozen().await)
            }
            R::Identity => json(&ClientIdentity {
                principal: self.context.client.principal().to_string(),
                groups: self.context.client.groups(),
                reads_groups: broker.config.security.reads_groups(),
            }),
        })
    }

    fn authorize(&self, resource: Resource<'_>) -> Result<(), ApiError> {
        authorize(self.broker, self.context, Operation::Describe, resource)
            .map_err(|error| ApiError { error, message: None })
    }

    fn sees(&self, resource: Resource<'_>) -> bool {
        allows(self.broker, self.context, Operation::Describe, resource)
    }

    fn sees_topic(&self, name: &str) -> bool {
        self.sees(Resource::Topic(name))
    }

    /// Adds the partitions of `topic` to `counts`.
    async fn count(&self, image: &MetadataImage, topic: &Topic, counts: &mut PartitionCounts) {
        let min_isr = image.min_insync_replicas(topic);
        for states in topic.partitions.chunks(PARTITIONS_PER_STEP) {
            self.yield_budget.spend(1 + states.len() / PARTITIONS_PER_COST).await;
            for state in states {
                counts.partitions += 1;
                if image.is_fenced(state.leader) {
                    counts.leaderless += 1;
                } else if state.isr.len() < state.effective_min_isr(min_isr) {
                    counts.under_min_isr += 1;
                } else {
                    counts.under_replicated += usize::from(state.is_under_replicated());
                }
            }
        }
    }

    fn conditions(&self) -> NodeConditions {
        let image = self.broker.image();
        let slow = slow_nodes(&self.broker.config.shared.core_stats(), &image, self.broker.settings());
        let running = || image.brokers.keys().copied().filter(|id| !image.is_fenced(*id));
        NodeConditions {
            metadata_offset: image.offset,
            slow: slow.iter().map(|node| (node.id, Slowness::from(node))).collect(),
            drained: running().filter(|id| image.operations.is_drained(*id)).collect(),
            stopping: running().filter(|id| image.conditions.get(id) == Some(&BrokerCondition::Stopping)).collect(),
            handovers: self.handovers(&image),
        }
    }

    fn handovers(&self, image: &MetadataImage) -> Vec<Handover> {
        /// Each entry copies a topic name, so the list must stay short.
        const MAX_HANDOVERS: usize = 100;
        let cores = self.broker.config.shared.core_stats();
        let peers = cores.iter().flat_map(|core| core.replication.peers());
        let awaited = Vec::from_iter(peers.filter(|(_, peer)| peer.waiting_handovers.get() > 0).map(|(id, _)| id));
        let per_leader = MAX_HANDOVERS.div_ceil(image.nominations.leaders().count().max(1));
        let ids = image.nominations.leaders().flat_map(|leader| image.nominations.of(leader).take(per_leader));
        ids.filter_map(|id| {
            let topic = image.topics.get(&id.topic_id).filter(|topic| self.sees_topic(&topic.name))?;
            let state = &topic.partitions[id.partition as usize];
            let is_own = state.leader == self.broker.settings().node_id;
            let waits_for = Vec::from_iter(state.isr.iter().copied().filter(|it| is_own && awaited.contains(it)));
            let min_isr = state.effective_min_isr(image.min_insync_replicas(topic));
            Some(Handover {
                topic: topic.name.clone(),
                partition: id.partition,
                leader: state.leader,
                successor: state.successor?,
                is_optional: !image.is_handover_required(state),
                needs_awaited: state.isr.len() - waits_for.len() < min_isr,
                waits_for,
            })
        })
        .collect()
    }

    async fn totals(&self) -> Totals {
        let (image, client) = (self.broker.image(), &self.context.client);
        let subject = is_subject_to_acls(self.broker, self.context)
            .then(|| (client.principal().to_string(), client.host.clone(), client.groups()));
        if let Some(cached) = &*self.broker.totals.borrow()
            && (cached.metadata_offset, &cached.subject) == (image.offset, &subject)
        {
            return cached.totals.clone();
        }
        let (may_describe_cluster, has_authorizer) = (self.sees(Resource::Cluster), self.broker.authorizer.is_some());
        let mut totals = Totals { may_describe_cluster, has_authorizer, ..Totals::default() };
        for topic in image.topics.values() {
            self.yield_budget.spend(1).await;
            if !self.sees_topic(&topic.name) {
                continue;
            }
            match is_internal(&topic.name) || topic.name == engine::node::schema_log::TOPIC {
                true => totals.internal_partitions += topic.partitions.len(),
                false => totals.topics += 1,
            }
            self.count(&image, topic, &mut totals.counts).await;
            for states in topic.partitions.chunks(PARTITIONS_PER_STEP) {
                self.yield_budget.spend(states.len() / PARTITIONS_PER_COST).await;
                for (state, id) in states.iter().flat_map(|state| state.replicas.iter().map(move |id| (state, *id))) {
                    let node = totals.nodes.entry(id).or_default();
                    node.replicas += 1;
                    node.out_of_sync += usize::from(state.is_catching_up(id));
                    node.leaders += usize::from(state.leader == id && !image.is_fenced(id));
                }
            }
        }
        for id in image.brokers.keys().filter(|id| totals.may_describe_cluster && image.operations.is_drained(**id)) {
            totals.nodes.entry(*id).or_default().is_drained = true;
        }
        if totals.may_describe_cluster {
            totals.voters = image.voters.keys().copied().collect();
        }
        // The ACLs may have changed during the scan. The entry then has an old offset, and is never used.
        self.broker.totals.replace(Some(CachedTotals {
            metadata_offset: image.offset,
            subject,
            totals: totals.clone(),
        }));
        totals
    }

    async fn topics(&self, query: TopicQuery) -> TopicPage {
        let (image, contains) = (self.broker.image(), query.contains.to_ascii_lowercase());
        let mut page = TopicPage { may_describe_cluster: self.sees(Resource::Cluster), ..TopicPage::default() };
        for name in image.names.keys() {
            self.yield_budget.spend(1).await;
            let is_named =
                contains.is_empty() || contains.len() <= name.len() && name.to_ascii_lowercase().contains(&contains);
            if !is_named || is_internal(name) && !query.with_internal || !self.sees_topic(name) {
                continue;
            }
            let is_listed = *name > query.after && page.topics.len() < query.limit.min(MAX_ROWS);
            if is_listed || query.only_unhealthy {
                let Some(topic) = image.topic(name) else { continue };
                let mut counts = PartitionCounts::default();
                self.count(&image, topic, &mut counts).await;
                if query.only_unhealthy && counts.is_healthy() {
                    continue;
                }
                if is_listed {
                    let replicas = topic.partitions.iter().map(|it| it.replication_factor()).min().unwrap_or(0);
                    let (name, is_internal) = (name.clone(), is_internal(name));
                    page.topics.push(TopicRow { name, is_internal, replicas, counts, usage: None });
                }
            }
            page.total += 1;
            page.has_more |= !is_listed && *name > query.after;
        }
        page
    }

    async fn topic_usage<'n>(&self, names: &'n [String]) -> BTreeMap<&'n str, TopicUsage> {
        let (image, io, mut usages) = (self.broker.image(), self.broker.io(), BTreeMap::new());
        for name in names.iter().take(MAX_ROWS) {
            self.yield_budget.spend(2).await;
            let Some(topic) = image.topic(name).filter(|_| self.sees_topic(name)) else { continue };
            let usage = self.broker.config.shared.topics.with(io, |table| table.usage(topic.id, io.now())).await;
            usages.extend(usage.map(|usage| (name.as_str(), usage)));
        }
        usages
    }

    async fn adding_replicas<'n>(&self, names: &'n [String]) -> BTreeMap<&'n str, BTreeMap<i32, Vec<i32>>> {
        let image = self.broker.image();
        let mut adding = BTreeMap::new();
        for name in names.iter().take(MAX_ROWS) {
            let Some(topic) = image.topic(name).filter(|_| self.sees_topic(name)) else { continue };
            self.yield_budget.spend(2 + topic.partitions.len() / PARTITIONS_PER_COST).await;
            let moving = (0..).zip(&topic.partitions).filter(|(_, state)| !state.adding.is_empty());
            adding.insert(name.as_str(), moving.map(|(index, state)| (index, state.adding.clone())).collect());
        }
        adding
    }

    async fn durability<'n>(&self, names: &'n [String]) -> BTreeMap<&'n str, Durability> {
        let image = self.broker.image();
        let values = image.broker_values(self.broker.settings());
        let mut found = BTreeMap::new();
        for name in names.iter().take(MAX_ROWS) {
            self.yield_budget.spend(CONFIGS_COST).await;
            let is_allowed = allows(self.broker, self.context, Operation::DescribeConfigs, Resource::Topic(name));
            let Some(topic) = image.topic(name).filter(|_| is_allowed) else { continue };
            let config = TopicConfig::resolve(&topic.configs, &values);
            let is_relaxed = config.durability_relaxed && !config.is_registry && !is_internal(name);
            let mut others = topic.configs.clone();
            let is_set = others.remove(DURABILITY).is_some_and(|value| value.trim() == "relaxed");
            let durability = Durability {
                is_relaxed,
                is_overridden: is_set && !is_relaxed,
                allows_receipts: topic.allows_receipts,
                needs_upgrade: false,
                is_relaxed_by_default: effective::is_relaxed_by_default(name, &others, &values),
            };
            found.insert(name.as_str(), durability);
        }
        found
    }

    async fn marks(&self, partitions: &[(String, i32)]) -> Vec<Marks> {
        let image = self.broker.image();
        let mut all = Vec::new();
        for (name, index) in partitions.iter().take(MAX_ROWS) {
            self.yield_budget.spend(2).await;
            let marks = image.topic(name).filter(|_| self.sees_topic(name)).and_then(|topic| {
                let state = image.partition(topic.id, *index)?;
                let offsets = state.marks.iter().copied().collect();
                Some(Marks { allows_receipts: topic.allows_receipts, offsets, election: Some(election(&image, state)) })
            });
            all.push(marks.unwrap_or_default());
        }
        all
    }

    async fn remote_bytes(&self, name: &str) -> BTreeMap<i32, u64> {
        let (image, mut sizes) = (self.broker.image(), BTreeMap::new());
        let Some(topic) = image.topic(name) else { return sizes };
        for partition in image.remote.partitions_of(topic.id) {
            self.yield_budget.spend(1).await;
            sizes.insert(partition, image.remote.pointer(topic.id, partition).bytes);
        }
        sizes
    }

    async fn frozen(&self) -> BTreeMap<String, Vec<i32>> {
        let image = self.broker.image();
        let mut frozen = BTreeMap::<String, Vec<i32>>::new();
        for ((topic_id, partition), pointer) in image.remote.pointers.iter() {
            self.yield_budget.spend(1).await;
            if pointer.is_frozen
                && let Some(topic) = image.topics.get(topic_id).filter(|topic| self.sees_topic(&topic.name))
            {
                frozen.entry(topic.name.clone()).or_default().push(*partition);
            }
        }
        frozen
    }

    /// Returns the groups of `topic` with their lag in it, or else the groups that are or may be behind in any topic.
    async fn groups(&self, topic: Option<&str>, order: LagOrder, limit: usize) -> Vec<LaggingGroup> {
        let samples = Vec::from_iter(self.broker.config.shared.core_stats().iter().map(|core| core.groups.load()));
        let mut ranking = Ranking::new(limit.min(MAX_ROWS));
        for group in samples.iter().flat_map(|it| it.iter()) {
            self.yield_budget.spend(1 + group.topics.len() / 2).await;
            let is_wanted = |it: &&TopicLag| {
                let may_be_behind = it.records > 0 || it.unknown_partitions > 0;
                topic.map_or_else(|| may_be_behind && self.sees_topic(&it.topic), |name| it.topic == name)
            };
            let visible = Vec::from_iter(group.topics.iter().filter(is_wanted));
            if !visible.is_empty() && self.sees(Resource::Group(&group.id)) {
                let lag = visible.iter().map(|it| it.records).fold(0, u64::saturating_add);
                let age_ms = visible.iter().map(|it| it.age_ms).fold(0, u64::max);
                let unknown: u64 = visible.iter().map(|it| it.unknown_partitions).sum();
                let score = if unknown > 0 { f64::INFINITY } else { order.measure(lag, age_ms) as f64 };
                ranking.add(score, (group, lag, age_ms, unknown));
            }
        }
        let mut bytes = 0;
        let worst = ranking.take().0.into_iter().take_while(|(_, (group, ..))| {
            bytes += group.id.len();
            bytes <= MAX_GROUP_ID_BYTES
        });
        let row = worst.map(|(_, (group, lag, age_ms, unknown_partitions))| LaggingGroup {
            name: group.id.to_string(),
            state: group.state.to_owned(),
            members: group.members,
            lag,
            age_ms,
            unknown_partitions,
        });
        row.collect()
    }

    async fn events(&self, after_ms: i64) -> Vec<Event> {
        let mut events = Vec::new();
        for event in self.broker.config.shared.core_stats().iter().flat_map(|core| core.events.after(after_ms)) {
            self.yield_budget.spend(1 + event.topics.len()).await;
            if event.topics.iter().all(|topic| self.sees_topic(topic)) {
                events.push(Event {
                    time_ms: event.time_ms,
                    is_warning: event.is_warning,
                    message: event.message.clone(),
                });
            }
        }
        events
    }
}
