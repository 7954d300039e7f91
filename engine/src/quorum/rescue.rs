//! Ways out of a quorum that has no majority for good. An operator takes them on the metadata log of a node that is stopped.

use std::io;
use std::path::Path;

use super::founding::{Founding, Identity};
use super::storage::raft_log::{Note, RaftLog};
use crate::io::Io;
use crate::metadata::brokers::{Broker, Fence, Standing, Voter};
use crate::metadata::partitions::{EPOCH_LEAP, NO_LEADER, PartitionState};
use crate::metadata::{MetadataImage, MetadataRecord, random_id};
use crate::protocol::Uuid;

/// Added to producer ids, as [`EPOCH_LEAP`] is to epochs, to the term and to the offset.
const PRODUCER_ID_LEAP: i64 = 1 << 32;

/// A voter that could go on alone; or one that was marked as restored, and has got no vote again.
pub struct Survivor {
    log: RaftLog,
    identity: Identity,
    image: MetadataImage,
}

impl Survivor {
    /// Reads the metadata log in `directory`.
    ///
    /// # Errors
    /// A sentence for the operator.
    pub async fn open(io: &Io, directory: &Path) -> io::Result<Survivor> {
        let (mut log, identity) = open(io, directory).await?;
        let Some(image) = take_image_of_voter(&mut log, &identity)? else {
            return Err(io::Error::other("this node has no vote, and so not all of the metadata; take one that has"));
        };
        Ok(Survivor { log, identity, image })
    }

    /// Its id.
    pub fn node_id(&self) -> i32 {
        self.identity.node_id
    }

    /// What its entries make, committed or not: a majority may have had any of them.
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Makes it the one voter, in a new cluster epoch. Nodes that hear of that give up their metadata. A crash leaves it done or not.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub async fn force_standalone(mut self, io: &Io) -> io::Result<()> {
        for record in self.records() {
            self.image.apply(&record).map_err(io::Error::other)?;
        }
        self.image.offset += i64::from(EPOCH_LEAP);
        let kept = self.log.kept();
        let cluster_id = kept.founding.as_ref().expect("a voter has a cluster").cluster_id;
        let founding = Founding { cluster_id, voters: [(self.identity.node_id, self.identity.directory_id)].into() };
        // Drawn, so that two survivors that are both forced know that they are two.
        let epochs = [&kept.cluster_epochs[..], &[(io.random_u64() as u32).max(1)]].concat();
        self.log.go_on_alone(founding, epochs, &self.image, EPOCH_LEAP as u64).await
    }

    fn records(&self) -> Vec<MetadataRecord> {
        let others = self.image.voters.keys().filter(|id| **id != self.identity.node_id);
        let mut records: Vec<_> = others.map(|id| MetadataRecord::Voter { id: *id, voter: None }).collect();
        let Identity { node_id, directory_id, .. } = self.identity;
        let own = Voter { directory_id, ..self.image.voters[&node_id].clone() };
        records.push(MetadataRecord::Voter { id: node_id, voter: Some(own) });
        records.push(MetadataRecord::ProducerIds { next: self.image.next_producer_id + PRODUCER_ID_LEAP });
        for broker in self.image.brokers.values() {
            // It may have started again since, and then does not know this process any more.
            let standing = Standing { fence: Some(Fence::Restarted), outlived_refusal: false };
            let forgotten = Broker { incarnation: Uuid::ZERO, standing, ..Broker::clone(broker) };
            records.push(MetadataRecord::RegisterBroker(forgotten));
        }
        for topic in self.image.topics.values() {
            for (partition, before) in (0..).zip(&topic.partitions) {
                let state = PartitionState {
                    leader: NO_LEADER,
                    leader_epoch: before.leader_epoch + EPOCH_LEAP,
                    partition_epoch: before.partition_epoch + EPOCH_LEAP,
                    // R22: who has a seat here may have lost it in an entry that is gone.
                    unclean_epoch: before.leader_epoch + EPOCH_LEAP + 1,
                    ..before.clone()
                };
                records.push(MetadataRecord::Partition { topic_id: topic.id, partition, state });
            }
        }
        records
    }
}

/// Makes a node blank again whose founding can never have a majority (rule F6 of the model `founding`).
///
/// # Errors
/// A sentence for the operator: also if the node has not seen that proved.
pub async fn abandon_founding(io: &Io, directory: &Path) -> io::Result<()> {
    let (mut log, identity) = open(io, directory).await?;
    let mut has_entries = log.kept().last_index() > 0;
    if planted!(AbandonWithEntry) {
        has_entries = false;
    }
    let refusal = match log.kept() {
        kept if kept.founding.is_none() => "this node holds no founding",
        _ if has_entries => {
            "this node's cluster has been at work; if its quorum is lost, see `corelog metadata force-standalone`"
        }
        kept if !kept.is_doomed => {
            "this node's founding may still succeed; start all listed nodes, and it says in its log if it cannot"
        }
        _ => {
            if planted!(AbandonKeepsDirectory) {
                return log.begin_anew(vec![Note::Identity(identity)]).await;
            }
            let directory_id = random_id(&mut || io.random_u64());
            return log.begin_anew(vec![Note::Identity(Identity { directory_id, ..identity })]).await;
        }
    };
    Err(io::Error::other(refusal))
}

/// Has a copy of a disk count as another one, without a vote and without seats: it cannot tell by itself what it has promised since.
/// A voter's metadata is set aside: if most voters are marked, nobody else has any. Gives the node's id.
///
/// # Errors
/// A sentence for the operator.
pub async fn mark_restored(io: &Io, directory: &Path) -> io::Result<i32> {
    let (mut log, identity) = open(io, directory).await?;
    let image = take_image_of_voter(&mut log, &identity)?;
    if image.as_ref().is_some_and(|image| image.voters.len() == 1) {
        return Err(io::Error::other("this is the only voter, and nobody else has the metadata: start it as it is"));
    }
    log.become_other(random_id(&mut || io.random_u64()), image.as_ref()).await.map(|()| identity.node_id)
}

/// The metadata that it has as a voter, or has had as one when it was marked.
fn take_image_of_voter(log: &mut RaftLog, identity: &Identity) -> io::Result<Option<MetadataImage>> {
    let has_vote = |image: &MetadataImage| {
        image.voters.get(&identity.node_id).is_some_and(|voter| voter.directory_id == identity.directory_id)
    };
    Ok(log.take_last_image()?.filter(has_vote).or(log.take_image_set_aside()?))
}

async fn open(io: &Io, directory: &Path) -> io::Result<(RaftLog, Identity)> {
    let (log, _) = RaftLog::open(io, directory).await?;
    let identity = log.kept().identity.clone().ok_or(io::Error::other("this is no node of a cluster"))?;
    Ok((log, identity))
}
