//! Finds brokers, partition leaders and offsets.

use std::collections::BTreeMap;
use std::io;

use anyhow::{Context, Result, anyhow, ensure};
use wire::protocol::IntoStatic;
use wire::protocol::Uuid;
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use super::error::{check, is_retriable, retriable};
use super::{Broker, Client};

/// The ListOffsets timestamp for the end of a partition. `EARLIEST` selects its start.
pub const LATEST: i64 = -1;
/// The timestamp with which ListOffsets asks for the log start offset.
pub const EARLIEST: i64 = -2;

/// A topic's metadata at one moment.
#[derive(Debug, Clone)]
pub struct Topic {
    /// The name by which the topic was requested.
    pub name: String,
    /// Zero if the broker does not support topic ids.
    pub id: Uuid,
    /// The number of replicas of a partition.
    pub replication_factor: usize,
    /// The number of partitions that have a replica outside the ISR.
    pub under_replicated_partitions: usize,
    /// Has an entry for every partition.
    pub leaders: BTreeMap<i32, Option<Broker>>,
}

impl Topic {
    /// Returns the indexes of all partitions, in ascending order.
    pub fn partitions(&self) -> Vec<i32> {
        self.leaders.keys().copied().collect()
    }

    /// Returns `None` if the partition has no leader or does not exist.
    pub fn leader(&self, partition: i32) -> Option<&Broker> {
        self.leaders.get(&partition)?.as_ref()
    }

    /// Groups `partitions` by leader. The key `None` holds those without a leader.
    pub fn by_leader(&self, partitions: &[i32]) -> BTreeMap<Option<&Broker>, Vec<i32>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for &partition in partitions {
            groups.entry(self.leader(partition)).or_default().push(partition);
        }
        groups
    }
}

/// The brokers and topics of one Metadata response.
pub struct Metadata {
    pub(crate) brokers: Vec<Broker>,
    /// The requested topics.
    pub topics: Vec<Topic>,
}

/// Sends one Metadata request.
pub async fn fetch(client: &Client, topics: &[String]) -> Result<Metadata> {
    let topics = topics.iter().map(|name| MetadataRequestTopic { name: Some(name.into()), ..Default::default() });
    let request =
        MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() };
    let response = client.call_any(&request, |response| Ok(response.into_static())).await?;
    let brokers = BTreeMap::from_iter(response.brokers.iter().map(|it| (it.node_id, Broker::new(&it.host, it.port))));
    if !brokers.is_empty() {
        client.cluster.discovered().advertised.clone_from(&brokers);
    }
    let mut topics = Vec::new();
    for topic in response.topics.iter() {
        let name = topic.name.as_deref().unwrap_or_default().to_owned();
        check(topic.error_code).with_context(|| format!("topic {name:?}"))?;
        let leaders =
            topic.partitions.iter().map(|p| (p.partition_index, brokers.get(&p.leader_id).cloned())).collect();
        let replication_factor = topic.partitions.first().map_or(0, |partition| partition.replica_nodes.len());
        let under_replicated_partitions =
            topic.partitions.iter().filter(|it| it.isr_nodes.len() < it.replica_nodes.len()).count();
        topics.push(Topic { name, id: topic.topic_id, replication_factor, under_replicated_partitions, leaders });
    }
    Ok(Metadata { brokers: brokers.into_values().collect(), topics })
}

/// Returns the cluster's brokers. Tries each bootstrap address once, so that a wrong address is reported promptly.
pub async fn discover(client: &Client) -> Result<Vec<Broker>> {
    let mut result = fetch(client, &[]).await;
    for _ in 1..client.cluster.bootstrap.len() {
        if result.as_ref().is_err_and(is_retriable) {
            result = fetch(client, &[]).await;
        }
    }
    let metadata = result.map_err(|error| match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => anyhow!("{error:#}; start a broker, or give its address with -b"),
        Some(_) if format!("{error:#}").contains("CertificateRequired") => {
            anyhow!("{error:#}; the listener needs a client certificate: pass --command-config or --tls-cert")
        }
        Some(_) => anyhow!(
            "{error:#}; check the address, and the listener's TLS and SASL settings (--command-config, or --tls-ca, \
             --tls-cert and --user)"
        ),
        None => error,
    })?;
    ensure!(!metadata.brokers.is_empty(), "the cluster has no active broker");
    Ok(metadata.brokers)
}

/// Returns a topic's metadata and the [`LATEST`] or [`EARLIEST`] offset of each partition in `only`, or of all.
///
/// Waits until the leaders serve these partitions, because the metadata can name a leader before it is ready.
pub async fn locate(
    client: &Client,
    name: &str,
    only: Option<&[i32]>,
    timestamp: i64,
) -> Result<(Topic, BTreeMap<i32, i64>)> {
    let attempt = async || {
        let topic = fetch(client, &[name.to_owned()]).await?.topics.pop().context("the Metadata response is empty")?;
        let partitions = only.map_or_else(|| topic.partitions(), <[i32]>::to_vec);
        for partition in &partitions {
            ensure!(topic.leaders.contains_key(partition), "there is no partition {partition}");
        }
        let mut offsets = BTreeMap::new();
        for (leader, led) in topic.by_leader(&partitions) {
            let leader = leader.ok_or_else(|| retriable(format!("partition {} has no leader", led[0])))?;
            offsets.extend(list_offsets(client, leader, name, &led, timestamp).await?);
        }
        ensure!(offsets.keys().eq(&partitions), "the ListOffsets response does not cover the requested partitions");
        Ok((topic, offsets))
    };
    client.retry(attempt).await.with_context(|| format!("cannot use topic {name:?}"))
}

async fn list_offsets(
    client: &Client,
    leader: &Broker,
    topic: &str,
    partitions: &[i32],
    timestamp: i64,
) -> Result<Vec<(i32, i64)>> {
    let convert = |&partition_index: &i32| ListOffsetsPartition { partition_index, timestamp, ..Default::default() };
    let topic = ListOffsetsTopic { name: topic.into(), partitions: partitions.iter().map(convert).collect() };
    let request = ListOffsetsRequest { replica_id: -1, topics: vec![topic], timeout_ms: 30_000, ..Default::default() };
    let mut connection = client.connect(leader).await?;
    let offsets = connection.call(&request, |response| {
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.map(|p| check(p.error_code).map(|()| (p.partition_index, p.offset))).collect()
    });
    offsets.await
}
