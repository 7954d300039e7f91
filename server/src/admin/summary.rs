//! Summaries whose cost does not grow with the number of partitions. Needs Corelog.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use corelog_broker::stats::summary::{
    Durability, Event, LagOrder, LagPoint, LaggingGroup, MAX_ROWS, Marks, NodeConditions, NodeUsage, SummaryRequest,
    TopicPage, TopicQuery, TopicUsage, Totals, TrafficPoint,
};
use serde::de::DeserializeOwned;
use wire::protocol::ApiKey;

use super::client::{AdminClient, CoordinatorType, Target};
use super::error::{AdminError, AdminResult, ErrorKind};
use super::metadata::{TopicInfo, TopicPartition};
use super::routing::in_parallel;

/// The time for which a broker can delay [`AdminClient::conditions`].
const CONDITIONS_TIMEOUT: Duration = Duration::from_secs(2);

/// The responses of the brokers that have responded, and one sentence for each of the others.
pub(crate) struct Gathered<T> {
    pub value: T,
    pub warnings: Vec<String>,
}

impl AdminClient {
    fn summary<T: DeserializeOwned>(&self, target: Target<'_>, request: &SummaryRequest) -> AdminResult<T> {
        self.read_json(target, ApiKey::CorelogSummary, request)
    }

    /// Sends `request` to broker `node`, or else to all unfenced brokers. Fails only if none responds. The warnings also
    /// cover what the fenced brokers would have added.
    fn gather<T: DeserializeOwned + Send>(
        &self,
        node: Option<i32>,
        request: &SummaryRequest,
    ) -> AdminResult<Gathered<Vec<T>>> {
        let cluster = self.cluster()?;
        if let Some(id) = node.filter(|id| cluster.brokers.iter().all(|broker| broker.id != *id)) {
            return Err(AdminError::new(ErrorKind::NotFound, format!("The cluster has no broker {id}")));
        }
        let brokers = node.map_or_else(|| cluster.live_brokers(), |id| vec![id]);
        let (mut gathered, mut first_error) = (Gathered { value: Vec::new(), warnings: Vec::new() }, None);
        for (id, result) in in_parallel(brokers, |id| self.summary(Target::Broker(*id), request)) {
            match result {
                Ok(response) => gathered.value.push(response),
                Err(error) => {
                    gathered.warnings.push(format!("Broker {id} is left out: {error}"));
                    first_error.get_or_insert(error);
                }
            }
        }
        if matches!(request, SummaryRequest::LaggingGroups { .. } | SummaryRequest::TopicGroups { .. }) {
            gathered.warnings.extend(self.missing_coordinators(&cluster));
        } else if node.is_none() {
            gathered.warnings.extend(cluster.fenced_warnings());
        }
        let all_fenced = || AdminError::new(ErrorKind::Unavailable, "All brokers are fenced");
        if gathered.value.is_empty() { Err(first_error.unwrap_or_else(all_fenced)) } else { Ok(gathered) }
    }

    /// Counts the partitions that the client may describe.
    pub(crate) fn totals(&self) -> AdminResult<Totals> {
        self.summary(Target::Any, &SummaryRequest::Totals)
    }

    /// Asks `brokers` which brokers are slow, and returns the most reliable response with the id of its sender. Returns
    /// `None` if all refuse or fail, as with Apache Kafka, and without Describe on the cluster.
    pub(super) fn conditions(&self, brokers: Vec<i32>) -> Option<(i32, NodeConditions)> {
        let hurried = self.with_timeout(CONDITIONS_TIMEOUT);
        let ask = |id: &i32| hurried.summary::<NodeConditions>(Target::Broker(*id), &SummaryRequest::Conditions);
        let views = in_parallel(brokers, ask).into_iter().filter_map(|(id, view)| Some((id, view.ok()?)));
        let views = Vec::from_iter(views);
        let (sender, mut conditions) = most_reliable(views.clone())?;
        // Only a leader knows the followers for which its handovers wait.
        for known in views.into_iter().flat_map(|(_, view)| view.handovers).filter(|it| !it.waits_for.is_empty()) {
            let mut handovers = conditions.handovers.iter_mut();
            if let Some(same) = handovers.find(|it| it.partition == known.partition && it.topic == known.topic) {
                *same = known;
            }
        }
        Some((sender, conditions))
    }

    /// Returns true if broker `id` enforces ACLs.
    pub(crate) fn has_authorizer(&self, id: i32) -> AdminResult<bool> {
        self.summary(Target::Broker(id), &SummaryRequest::Totals).map(|totals: Totals| totals.has_authorizer)
    }

    /// Returns one page of topics, with their sizes if the client may describe the cluster.
    pub(crate) fn topic_page(&self, query: TopicQuery) -> AdminResult<Gathered<TopicPage>> {
        let mut page: TopicPage = self.summary(Target::Any, &SummaryRequest::Topics(query))?;
        if !page.may_describe_cluster || page.topics.is_empty() {
            return Ok(Gathered { value: page, warnings: Vec::new() });
        }
        let Gathered { value: mut usages, warnings } =
            self.topic_usage(page.topics.iter().map(|topic| topic.name.clone()).collect());
        page.topics.iter_mut().for_each(|topic| topic.usage = usages.remove(&topic.name));
        Ok(Gathered { value: page, warnings })
    }

    /// Returns the sizes and the traffic of topics, summed over the brokers that respond.
    pub(crate) fn topic_usage(&self, names: Vec<String>) -> Gathered<BTreeMap<String, TopicUsage>> {
        let Gathered { value: usages, warnings } = self
            .gather::<BTreeMap<String, TopicUsage>>(None, &SummaryRequest::TopicUsage(names))
            .unwrap_or_else(|error| Gathered { value: Vec::new(), warnings: vec![error.message] });
        let mut sums = BTreeMap::<_, TopicUsage>::new();
        for (name, usage) in usages.into_iter().flatten() {
            let sum = sums.entry(name).or_default();
            sum.disk_bytes += usage.disk_bytes;
            sum.bytes_per_s += usage.bytes_per_s;
            sum.bytes_in_per_s += usage.bytes_in_per_s;
            sum.records_in_per_s += usage.records_in_per_s;
            sum.bytes_out_per_s += usage.bytes_out_per_s;
        }
        Gathered { value: sums, warnings }
    }

    /// Returns the bytes in the remote tier for each partition of `topic` that has any.
    pub(crate) fn remote_bytes(&self, topic: &str) -> AdminResult<BTreeMap<i32, u64>> {
        self.summary(Target::Any, &SummaryRequest::RemoteBytes(topic.to_owned()))
    }

    /// Returns the durability of those of the topics `names` whose configs the client may describe. The result is empty
    /// if the brokers reject the request, as Apache Kafka does.
    ///
    /// A broker's own `log.flush.interval.messages` can override `durability=relaxed`, and only that broker knows its
    /// static settings. A topic is therefore relaxed if any replica that responds says so. If none responds, it counts
    /// as relaxed or as unknown, but never as flushed.
    pub(crate) fn durabilities(&self, names: &[&str]) -> AdminResult<BTreeMap<String, Durability>> {
        let mut all = self.durabilities_on(Target::Any, names)?;
        let is_set = |name: &&str| all.get(*name).is_some_and(|it| it.is_relaxed || it.is_overridden);
        let set = Vec::from_iter(names.iter().copied().filter(is_set));
        if set.is_empty() {
            return Ok(all);
        }
        let topics = self.find_topics(&set)?;
        let mut hosted = BTreeMap::<i32, Vec<&str>>::new();
        for topic in topics.values().flatten() {
            let replicas = topic.partitions.iter().flat_map(|partition| {
                partition.replicas.iter().copied().filter(|id| !partition.offline_replicas.contains(id))
            });
            BTreeSet::from_iter(replicas).into_iter().for_each(|id| hosted.entry(id).or_default().push(&topic.name));
        }
        let hurried = self.with_timeout(CONDITIONS_TIMEOUT);
        let views = in_parallel(hosted.keys().copied(), |id| hurried.durabilities_on(Target::Broker(*id), &hosted[id]));
        let views = Vec::from_iter(views.into_values().flatten());
        for name in set {
            match views.iter().filter_map(|view| view.get(name)).max_by_key(|it| it.is_relaxed) {
                Some(weakest) => _ = all.insert(name.to_owned(), *weakest),
                None if all.get(name).is_some_and(|it| it.is_relaxed) => {}
                None => _ = all.remove(name),
            }
        }
        Ok(all)
    }

    /// Returns the durability that the topics `names` have with the settings of `target`.
    fn durabilities_on(&self, target: Target<'_>, names: &[&str]) -> AdminResult<BTreeMap<String, Durability>> {
        let mut all = BTreeMap::new();
        for chunk in names.chunks(MAX_ROWS) {
            let request = SummaryRequest::Durability(chunk.iter().map(|name| (*name).to_owned()).collect());
            all.append(&mut self.summary_if_known(target, &request)?);
        }
        Ok(all)
    }

    /// Like [`AdminClient::durabilities`], for one topic.
    pub(crate) fn durability(&self, topic: &str) -> AdminResult<Option<Durability>> {
        Ok(self.durabilities(&[topic])?.remove(topic))
    }

    /// Returns the marks of `partitions`. The result is empty if the brokers reject the request, as Apache Kafka does.
    pub(super) fn marks(&self, partitions: &[TopicPartition]) -> AdminResult<Vec<(TopicPartition, Marks)>> {
        let mut all = Vec::new();
        for chunk in partitions.chunks(MAX_ROWS) {
            let request = SummaryRequest::Marks(chunk.iter().map(|id| (id.topic.clone(), id.partition)).collect());
            all.extend(chunk.iter().cloned().zip(self.summary_if_known::<Vec<Marks>>(Target::Any, &request)?));
        }
        Ok(all)
    }

    /// Returns the partitions whose remote tier is frozen.
    pub(super) fn frozen_partitions(&self) -> AdminResult<Vec<TopicPartition>> {
        let frozen: BTreeMap<String, Vec<i32>> = self.summary_if_known(Target::Any, &SummaryRequest::Frozen)?;
        let ids =
            frozen.iter().flat_map(|(topic, indexes)| indexes.iter().map(move |it| TopicPartition::new(topic, *it)));
        Ok(ids.collect())
    }

    /// Sends `request` to `target`. Returns an empty response if the broker does not know the request.
    fn summary_if_known<T: DeserializeOwned + Default>(
        &self,
        target: Target<'_>,
        request: &SummaryRequest,
    ) -> AdminResult<T> {
        match self.summary(target, request) {
            Err(error) if matches!(error.kind, ErrorKind::Unsupported | ErrorKind::Invalid) => Ok(T::default()),
            result => result,
        }
    }

    /// Returns one topic, with the replicas that are being added.
    pub(crate) fn topic_with_moves(&self, name: &str) -> AdminResult<TopicInfo> {
        let mut topic = self.topic(name)?;
        self.mark_moves([&mut topic]);
        Ok(topic)
    }

    /// Fills in the replicas that are being added, which Kafka's metadata does not tell from the others. If the cluster
    /// does not say, they count as ordinary replicas.
    pub(crate) fn mark_moves<'t>(&self, topics: impl IntoIterator<Item = &'t mut TopicInfo>) {
        // A reassignment ends when its replicas are in sync.
        let may_move = |topic: &&mut TopicInfo| topic.partitions.iter().any(|it| it.isr.len() < it.replicas.len());
        let mut topics = Vec::from_iter(topics.into_iter().filter(may_move));
        let mut adding = BTreeMap::<String, BTreeMap<i32, Vec<i32>>>::new();
        for chunk in topics.chunks(MAX_ROWS) {
            let request = SummaryRequest::AddingReplicas(chunk.iter().map(|topic| topic.name.clone()).collect());
            let Ok(mut found) = self.summary(Target::Any, &request) else {
                // Kafka's own API needs Describe on the cluster.
                for it in self.reassignments().unwrap_or_default() {
                    adding.entry(it.topic).or_default().insert(it.partition, it.adding);
                }
                break;
            };
            adding.append(&mut found);
        }
        for topic in &mut topics {
            let mut moves = adding.remove(&topic.name).unwrap_or_default();
            for it in &mut topic.partitions {
                let added = moves.remove(&it.partition).unwrap_or_default();
                it.adding_replicas = it.replicas.iter().copied().filter(|id| added.contains(id)).collect();
            }
        }
    }

    /// Returns the current load of a broker.
    pub(crate) fn node_usage(&self, broker: i32, with_cores: bool) -> AdminResult<NodeUsage> {
        self.summary(Target::Broker(broker), &SummaryRequest::Usage { with_cores })
    }

    /// Returns the traffic of the last `window_s` seconds on broker `node`, or else summed over all brokers.
    pub(crate) fn traffic(&self, node: Option<i32>, window_s: u32) -> AdminResult<Gathered<Vec<TrafficPoint>>> {
        let Gathered { value: nodes, warnings } =
            self.gather::<Vec<TrafficPoint>>(node, &SummaryRequest::Traffic { window_s })?;
        // A broker may not have recorded the newest point yet, which would look like a drop.
        let end_ms = nodes.iter().filter_map(|points| Some(points.last()?.time_ms)).min().unwrap_or(0);
        let mut sums = BTreeMap::<i64, TrafficPoint>::new();
        for point in nodes.into_iter().flatten().filter(|point| point.time_ms <= end_ms) {
            let sum =
                sums.entry(point.time_ms).or_insert(TrafficPoint { time_ms: point.time_ms, ..Default::default() });
            sum.bytes_in_per_s += point.bytes_in_per_s;
            sum.bytes_out_per_s += point.bytes_out_per_s;
            sum.produce_p99_us = sum.produce_p99_us.max(point.produce_p99_us);
        }
        Ok(Gathered { value: sums.into_values().collect(), warnings })
    }

    /// Returns the `limit` groups that were furthest behind when their coordinators last measured them.
    pub(crate) fn lagging_groups(&self, order: LagOrder, limit: usize) -> AdminResult<Gathered<Vec<LaggingGroup>>> {
        self.ranked_groups(&SummaryRequest::LaggingGroups { order, limit }, order, limit)
    }

    /// Returns up to `limit` groups that read `topic`, with their lag in it, highest lag first.
    pub(crate) fn topic_groups(&self, topic: &str, limit: usize) -> AdminResult<Gathered<Vec<LaggingGroup>>> {
        let topic = self.topic(topic)?.name;
        self.ranked_groups(&SummaryRequest::TopicGroups { topic, limit }, LagOrder::Records, limit)
    }

    fn ranked_groups(
        &self,
        request: &SummaryRequest,
        order: LagOrder,
        limit: usize,
    ) -> AdminResult<Gathered<Vec<LaggingGroup>>> {
        let Gathered { value, warnings } = self.gather::<Vec<LaggingGroup>>(None, request)?;
        let mut groups = value.concat();
        groups.sort_by_cached_key(|it| {
            (it.unknown_partitions == 0, Reverse(order.measure(it.lag, it.age_ms)), it.name.clone())
        });
        groups.truncate(limit);
        Ok(Gathered { value: groups, warnings })
    }

    /// Returns the lag of a group over the last hour, or since its coordinator took it over.
    pub(crate) fn lag_history(&self, group: &str) -> AdminResult<Vec<LagPoint>> {
        self.summary(Target::Coordinator(CoordinatorType::Group, group), &SummaryRequest::LagHistory(group.to_owned()))
    }

    /// Returns the recent events after `after_ms`, oldest first.
    pub(crate) fn events(&self, after_ms: i64) -> AdminResult<Vec<Event>> {
        self.summary(Target::Any, &SummaryRequest::Events { after_ms })
    }
}

/// Selects the newest view of a broker that no view calls slow. A slow broker may have received no news about itself.
fn most_reliable(views: Vec<(i32, NodeConditions)>) -> Option<(i32, NodeConditions)> {
    let slow = BTreeSet::from_iter(views.iter().flat_map(|(_, view)| view.slow.keys().copied()));
    views.into_iter().max_by_key(|(id, view)| (!slow.contains(id), view.metadata_offset, view.slow.len()))
}

#[cfg(test)]
mod tests {
    use corelog_broker::stats::summary::Slowness;

    use super::*;

    #[test]
    fn a_stale_or_slow_broker_does_not_decide_which_brokers_are_slow() {
        let view = |metadata_offset: i64, slow: Option<i32>| NodeConditions {
            metadata_offset,
            slow: slow.into_iter().map(|id| (id, Slowness::default())).collect(),
            ..NodeConditions::default()
        };
        for views in [
            vec![(1, view(5, Some(2))), (2, view(6, None))],
            vec![(1, view(5, Some(2))), (3, view(5, None))],
            vec![(1, view(6, None)), (3, view(5, Some(2)))],
        ] {
            assert_eq!(most_reliable(views).unwrap().0, 1);
        }
    }
}
