//! The connections of a mirror's rounds to the source's brokers.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Error, Result};
use engine_client::error::check;
use engine_metadata::metadata::MetadataImage;
use engine_storage::log::PartitionId;
use wire::protocol::Uuid;

use crate::mirror::source::{Address, Answers, Leader, Query, Source, SourceConnection, SourceMetadata, TopicMetadata};

/// The most partitions in one request.
const MAX_PARTITIONS_PER_REQUEST: usize = 2_000;

/// A local partition, and its leader on the source.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub id: PartitionId,
    pub topic: &'a str,
    pub leader: Leader,
}

impl<'a> Lookup<'a> {
    /// Returns the lookups for the partitions that both the local topic and `source` have.
    pub(super) fn all(image: &'a MetadataImage, topic_id: Uuid, source: &TopicMetadata) -> Vec<Lookup<'a>> {
        let topic = &image.topics[&topic_id];
        let leaders = (0..).zip(&source.leaders).take(topic.partitions.len());
        leaders
            .map(|(partition, leader)| Lookup {
                id: PartitionId { topic_id, partition },
                topic: &topic.name,
                leader: *leader,
            })
            .collect()
    }
}

/// The results of the partitions that the source has answered for, and the first failure.
pub(super) type Found<T> = (BTreeMap<PartitionId, T>, Option<Error>);

pub(super) struct SourceBrokers {
    source: Source,
    /// By broker id, as of the last Metadata response.
    addresses: BTreeMap<i32, Address>,
    /// The idle connections. `None` stands for any broker.
    connections: BTreeMap<Option<Address>, SourceConnection>,
}

impl SourceBrokers {
    pub(super) fn new(source: Source) -> SourceBrokers {
        SourceBrokers { source, addresses: BTreeMap::new(), connections: BTreeMap::new() }
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        self.addresses.values().cloned().collect()
    }

    /// Runs `work` on a connection to `address`, or to any broker. If an idle connection fails, runs it once more on a
    /// new one, because the source closes connections whose SASL session has expired.
    pub(super) async fn call<T>(
        &mut self,
        address: Option<&Address>,
        mut work: impl AsyncFnMut(&mut SourceConnection) -> Result<T>,
    ) -> Result<T> {
        let key = address.cloned();
        let mut idle = self.connections.remove(&key);
        loop {
            let is_new = idle.is_none();
            let mut connection = match (idle.take(), address) {
                (Some(connection), _) => connection,
                (None, Some(address)) => Box::pin(self.source.connect(address)).await?,
                (None, None) => Box::pin(self.source.bootstrap()).await?,
            };
            match work(&mut connection).await {
                Ok(value) => {
                    self.connections.insert(key, connection);
                    return Ok(value);
                }
                Err(error) if is_new || error.downcast_ref::<std::io::Error>().is_none() => return Err(error),
                Err(_) => {}
            }
        }
    }

    fn set_addresses(&mut self, metadata: &SourceMetadata) {
        self.addresses = metadata.brokers.clone();
        let known = BTreeSet::from_iter(self.addresses.values());
        self.connections.retain(|address, _| address.as_ref().is_none_or(|address| known.contains(address)));
    }

    /// Updates the list of brokers.
    pub(super) async fn refresh(&mut self) -> Result<()> {
        let metadata = self.call(None, async |connection| connection.metadata(&BTreeSet::new()).await).await?;
        self.set_addresses(&metadata);
        Ok(())
    }

    /// Updates the list of brokers, and returns the topics that `selects` accepts.
    pub(super) async fn all_metadata(&mut self, selects: &mut dyn FnMut(&str) -> bool) -> Result<SourceMetadata> {
        let metadata = self.call(None, async |connection| connection.all_metadata(selects).await).await?;
        self.set_addresses(&metadata);
        Ok(metadata)
    }

    /// Looks up a special `timestamp` in each partition. A new leader refuses until its high watermark is current.
    pub(super) async fn list_offsets(
        &mut self,
        lookups: &[Lookup<'_>],
        timestamp: i64,
        read_committed: bool,
    ) -> Found<i64> {
        self.ask_leaders(lookups, async |it, queries| it.list_offsets(queries, timestamp, read_committed).await).await
    }

    /// Returns the log end offset of each partition, or −1 where the source does not report it.
    pub(super) async fn log_ends(&mut self, lookups: &[Lookup<'_>]) -> Found<i64> {
        let ask = async |connection: &mut SourceConnection, queries: &[Query<'_>]| {
            let epochs = Vec::from_iter(queries.iter().map(|query| query.current_epoch));
            Ok(connection.epoch_ends(queries, &epochs).await?.into_iter().map(|it| it.map(|(_, end)| end)).collect())
        };
        self.ask_leaders(lookups, ask).await
    }

    async fn ask_leaders(
        &mut self,
        lookups: &[Lookup<'_>],
        ask: impl AsyncFn(&mut SourceConnection, &[Query<'_>]) -> Result<Answers<i64>>,
    ) -> Found<i64> {
        let mut by_leader: BTreeMap<Address, Vec<&Lookup<'_>>> = BTreeMap::new();
        for lookup in lookups {
            if let Some(address) = self.addresses.get(&lookup.leader.0) {
                by_leader.entry(address.clone()).or_default().push(lookup);
            }
        }
        let mut found = BTreeMap::new();
        let mut first_error = None;
        for (address, all) in &by_leader {
            for chunk in all.chunks(MAX_PARTITIONS_PER_REQUEST) {
                let queries = Vec::from_iter(chunk.iter().map(|it| Query {
                    topic: it.topic,
                    partition: it.id.partition,
                    current_epoch: it.leader.1,
                }));
                let answers = match self.call(Some(address), async |connection| ask(connection, &queries).await).await {
                    Ok(answers) => answers,
                    Err(error) => {
                        first_error.get_or_insert(error);
                        break;
                    }
                };
                for (lookup, answer) in chunk.iter().zip(answers) {
                    match answer {
                        Ok(offset) => drop(found.insert(lookup.id, offset)),
                        Err(code) => {
                            first_error = first_error.or_else(|| check(code).context("its leader refuses").err())
                        }
                    }
                }
            }
        }
        (found, first_error)
    }
}
