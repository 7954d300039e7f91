//! The check that each record whose rejection was acknowledged has a dead letter (KIP-1191), and that an offset
//! without a record has none.

use std::collections::{BTreeMap, BTreeSet};

use engine_storage::shard::message::PartitionId;
use testkit::Fetch;
use wire::protocol::Records;
use wire::protocol::messages::fetch::FetchResponse;
use wire::record::{Scratch, batches};

use super::features::Feature;
use super::topics::QUEUE;
use super::workload::{Workload, require};
use crate::connection::ConnectionLost;
use crate::replicated::Router;

#[derive(Default)]
pub(super) struct DeadLetters {
    rejected: BTreeSet<(PartitionId, i64)>,
    /// The topic, partition and offset in the headers of each dead letter that has been read.
    found: BTreeSet<(String, i32, i64)>,
    /// The next offset to read in each partition of the queue.
    positions: BTreeMap<i32, i64>,
}

impl DeadLetters {
    pub(super) fn expect(&mut self, id: PartitionId, offset: i64) {
        self.rejected.insert((id, offset));
    }

    /// Describes a rejected record that still exists and has no dead letter, or returns `None` if there is none.
    pub(super) fn first_missing(&self, workload: &Workload) -> Option<String> {
        let history = workload.history.borrow();
        let exists = |(id, offset): &&(PartitionId, i64)| {
            history.exists(*id) && *offset >= history.offsets(*id).start && !history.may_be_compacted_at(*id, *offset)
        };
        let (id, offset) =
            self.rejected.iter().filter(exists).find(|(id, offset)| {
                !self.found.contains(&(history.topic_name(*id).to_owned(), id.partition, *offset))
            })?;
        Some(format!("no dead letter for offset {offset} of {}", history.name(*id)))
    }

    /// Describes a dead letter for an offset without a deliverable record, or returns `None` if there is none. A later
    /// read can still reveal the record, or that the offset is deleted.
    pub(super) fn first_unexpected(&self, workload: &Workload) -> Option<String> {
        let history = workload.history.borrow();
        // The history forgets the records that were lost with an earlier cluster.
        let mut checked = self.found.iter().filter(|_| workload.generation == 0);
        let (topic, partition, offset) = checked.find(|(topic, partition, offset)| {
            !history.may_deliver(topic, *partition, *offset, workload.layout.shares_committed)
        })?;
        Some(format!("a dead letter without a record, for offset {offset} of {topic}-{partition}"))
    }

    /// Fetches once from each partition of the queue.
    pub(super) async fn read(&mut self, workload: &Workload, router: &mut Router) -> Result<(), ConnectionLost> {
        let views = Vec::from_iter(router.metadata.clone().into_iter().filter(|((topic, _), _)| topic == QUEUE));
        for ((_, partition), view) in views {
            let position = self.positions.entry(partition).or_default();
            let request =
                Fetch::topic_id(view.topic_id).partition(partition, *position).leader_epoch(view.epoch).build();
            let reply = router.request(view.leader, request, 17).await?;
            let response: FetchResponse<'_> = reply.message();
            let data = response.responses.first().and_then(|topic| topic.partitions.first()).ok_or(ConnectionLost)?;
            require(data.error_code == 0)?;
            let bytes: Vec<u8> = data.records.iter().flat_map(Records::slices).collect::<Vec<_>>().concat();
            for batch in batches(&bytes).map(|batch| batch.expect("the batch is complete")) {
                *position = batch.last_offset() + 1;
                let mut scratch = Scratch::new();
                let mut plain = Vec::new();
                for record in batch.records(&mut scratch, &mut plain, 1 << 20).expect("the batch decodes") {
                    let record = record.expect("the record decodes");
                    let texts = record.headers().map(|(_, text)| String::from_utf8_lossy(text.unwrap_or_default()));
                    let texts = Vec::from_iter(texts);
                    let source_partition = texts[1].parse().expect("the second header is a partition");
                    let offset = texts[2].parse().expect("the third header is an offset");
                    self.found.insert((texts[0].to_string(), source_partition, offset));
                    workload.note(Feature::DeadLetters);
                }
            }
        }
        Ok(())
    }
}
