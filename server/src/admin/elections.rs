//! Leader elections on request.

use std::collections::BTreeMap;

use corelog_broker::stats::summary::{Election, LogEnd};
use serde::Serialize;
use wire::protocol::ErrorCode;
use wire::protocol::messages::elect_leaders::{ElectLeadersRequest, TopicPartitions};

use super::client::{AdminClient, Target};
use super::error::{AdminResult, check_error};
use super::metadata::{PartitionInfo, TopicPartition};
use super::routing::{MAX_BATCH, Results};

/// The election types of ElectLeaders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ElectionType {
    /// Moves the leadership to the first replica, if that is in sync.
    Preferred = 0,
    /// Gives an offline partition the running replica with the newest log as its leader. Committed records can be lost.
    Unclean = 1,
}

impl ElectionType {
    fn is_needed(self, partition: &PartitionInfo) -> bool {
        match self {
            ElectionType::Preferred => partition.leader != partition.replicas.first().copied(),
            ElectionType::Unclean => partition.leader.is_none(),
        }
    }
}

/// The outcome that an unclean election of one partition would have now.
#[derive(Debug, Serialize)]
pub(crate) struct UncleanPlan {
    #[serde(flatten)]
    pub id: TopicPartition,
    /// `None` if no replica can lead.
    pub leader: Option<i32>,
    /// False below level 4, where no replica reports its log.
    pub compares_logs: bool,
    /// By node id. `None` for a replica that has not reported.
    pub log_ends: BTreeMap<i32, Option<LogEnd>>,
}

impl AdminClient {
    /// Predicts the unclean elections of `partitions`. The result is empty if the brokers do not report their plans,
    /// as with Apache Kafka.
    pub(crate) fn plan_unclean_leaders(&self, partitions: &[TopicPartition]) -> AdminResult<Vec<UncleanPlan>> {
        let plans = self.marks(partitions)?.into_iter().filter_map(|(id, marks)| {
            let Election { unclean_winner, compares_logs, log_ends, .. } = marks.election?;
            Some(UncleanPlan { id, leader: unclean_winner, compares_logs, log_ends })
        });
        Ok(plans.collect())
    }

    /// Returns the sorted partitions that need an election, among `partitions` and those of `topics`. If both are
    /// empty, considers all partitions.
    pub(crate) fn plan_elections(
        &self,
        kind: ElectionType,
        topics: &[String],
        partitions: &[TopicPartition],
    ) -> AdminResult<Vec<TopicPartition>> {
        let (all, mut needed) = (self.topics()?, Vec::new());
        let find = |name: &str| match all.binary_search_by(|it| it.name.as_str().cmp(name)) {
            Ok(at) => Ok(all[at].clone()),
            Err(_) => self.topic(name),
        };
        for id in partitions {
            needed.extend(kind.is_needed(find(&id.topic)?.partition(id.partition)?).then(|| id.clone()));
        }
        let named = topics.iter().map(|name| find(name)).collect::<AdminResult<Vec<_>>>()?;
        for topic in if topics.is_empty() && partitions.is_empty() { &all } else { &named } {
            let indexes = topic.partitions.iter().filter(|it| kind.is_needed(it)).map(|it| it.partition);
            needed.extend(indexes.map(|index| TopicPartition::new(&topic.name, index)));
        }
        needed.sort();
        needed.dedup();
        Ok(needed)
    }

    /// Holds an election for each of the sorted `partitions`. One that is no longer needed counts as a success.
    pub(crate) fn elect_leaders(
        &self,
        kind: ElectionType,
        partitions: &[TopicPartition],
    ) -> AdminResult<Results<TopicPartition, ()>> {
        let mut results = Results::new();
        for partitions in partitions.chunks(MAX_BATCH) {
            let topics = TopicPartition::by_topic(partitions).map(|(name, partitions)| TopicPartitions {
                topic: name.into(),
                partitions: partitions.iter().map(|it| it.partition).collect(),
            });
            let (topic_partitions, timeout_ms) = (Some(topics.collect()), self.timeout_ms());
            let request = ElectLeadersRequest { election_type: kind as i8, topic_partitions, timeout_ms };
            self.change_idempotent(Target::Any, &request, 1..=2, |response| {
                check_error(response.error_code, None)?;
                for topic in &response.replica_election_results {
                    for it in &topic.partition_result {
                        let code = if it.error_code == ErrorCode::ElectionNotNeeded.code() { 0 } else { it.error_code };
                        let id = TopicPartition::new(&*topic.topic, it.partition_id);
                        results.insert(id, check_error(code, it.error_message.as_deref()));
                    }
                }
                Ok(())
            })?;
        }
        Ok(results)
    }
}
