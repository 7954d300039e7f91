//! The connections of a mirror's rounds to the source's brokers.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Error, Result, bail};
use engine_client::error::check;
use engine_metadata::MetadataImage;
use engine_storage::log::PartitionId;
use wire::protocol::{ErrorCode, Uuid};

use crate::mirror::source::{Address, Answers, Leader, Query, Source, SourceConnection, SourceMetadata, TopicMetadata};

/// The most partitions in one request.
const MAX_PARTITIONS_PER_REQUEST: usize = 2_000;

/// A local partition, and its leader on the source.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub id: PartitionId,
    pub topic: &'a str,
    pub leader: Leader,
    /// The source epoch that [`SourceBrokers::epoch_ends`] asks about. It is the reported one unless it has been
    /// changed. An outdated epoch ends below the log end, so it does no harm there.
    pub epoch: i32,
}

impl<'a> Lookup<'a> {
    /// Returns the lookups for the partitions that both the local topic and `source` have.
    pub(super) fn all(image: &'a MetadataImage, topic_id: Uuid, source: &TopicMetadata) -> Vec<Lookup<'a>> {
        Lookup::of_source(image, topic_id, source).take(image.topics[&topic_id].partitions.len()).collect()
    }

    /// Returns the lookups for all partitions of `source`, whether or not the local topic has them.
    pub(super) fn of_source(
        image: &'a MetadataImage,
        topic_id: Uuid,
        source: &TopicMetadata,
    ) -> impl Iterator<Item = Lookup<'a>> {
        let topic = &*image.topics[&topic_id].name;
        let lookup = move |(partition, (&leader, &epoch)): (i32, (&Leader, &i32))| Lookup {
            id: PartitionId { topic_id, partition },
            topic,
            leader,
            epoch,
        };
        (0..).zip(source.leaders.iter().zip(&source.reported_epochs)).map(lookup)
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
    /// While true, a request for any broker fails instead of opening a new connection. The answers then come from the
    /// process whose history the round has checked (M26).
    pub is_pinned: bool,
}

impl SourceBrokers {
    pub(super) fn new(source: Source) -> SourceBrokers {
        SourceBrokers { source, addresses: BTreeMap::new(), connections: BTreeMap::new(), is_pinned: false }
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
                (None, None) if self.is_pinned => bail!("the connection to the source was lost during the round"),
                (None, None) => Box::pin(self.source.bootstrap()).await?,
            };
            match work(&mut connection).await {
                Ok(value) => {
                    self.connections.insert(key, connection);
                    return Ok(value);
                }
                Err(error) if self.is_pinned && connection.is_usable => {
                    self.connections.insert(key, connection);
                    return Err(error);
                }
                Err(error) if is_new || error.downcast_ref::<std::io::Error>().is_none() => return Err(error),
                Err(_) => {}
            }
        }
    }

    pub(super) fn set_addresses(&mut self, metadata: &SourceMetadata) {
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
        self.ask_leaders(lookups, async |it, queries, _| it.list_offsets(queries, timestamp, read_committed).await)
            .await
    }

    /// Returns for each partition the largest epoch up to [`Lookup::epoch`], and where it ends. Both are −1 where the
    /// source does not report them.
    pub(super) async fn epoch_ends(&mut self, lookups: &[Lookup<'_>]) -> Found<(i32, i64)> {
        self.ask_leaders(lookups, async |it, queries, epochs| it.epoch_ends(queries, epochs).await).await
    }

    /// Returns those of the topics `names` that no broker has. One broker's metadata can be out of date, and the list
    /// of all topics also leaves out those that the mirror's user may not see.
    pub(super) async fn confirm_deletions<'n>(&mut self, mut names: BTreeSet<&'n str>) -> BTreeSet<&'n str> {
        let unknown = Err(ErrorCode::UnknownTopicOrPartition.code());
        for address in self.addresses() {
            if !names.is_empty() {
                let found = self.call(Some(&address), async |connection| connection.metadata(&names).await).await;
                names.retain(|name| found.as_ref().is_ok_and(|found| found.topics.get(*name) == Some(&unknown)));
            }
        }
        if self.addresses.is_empty() { BTreeSet::new() } else { names }
    }

    async fn ask_leaders<T>(
        &mut self,
        lookups: &[Lookup<'_>],
        ask: impl AsyncFn(&mut SourceConnection, &[Query<'_>], &[i32]) -> Result<Answers<T>>,
    ) -> Found<T> {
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
                let epochs = Vec::from_iter(chunk.iter().map(|it| it.epoch));
                let answers = self.call(Some(address), async |connection| ask(connection, &queries, &epochs).await);
                let answers = match answers.await {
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
