//! Skips aborted records as a `read_committed` consumer does: by the list of aborted transactions in each response.

use std::collections::{BTreeMap, VecDeque};

use wire::protocol::messages::fetch::PartitionData;
use wire::record::batch::BatchView;
use wire::record::control::parse_marker;

/// The aborted transactions of one response that have not ended yet, as first offsets by producer id.
///
/// Only an abort marker ends a transaction, and it ends only one, as in librdkafka. A stale or repeated entry therefore
/// hides committed records here too.
pub(crate) struct Aborts(BTreeMap<i64, VecDeque<i64>>);

impl Aborts {
    pub(crate) fn of(data: &PartitionData<'_>) -> Aborts {
        let mut listed =
            Vec::from_iter(data.aborted_transactions.iter().flatten().map(|it| (it.first_offset, it.producer_id)));
        listed.sort_unstable();
        let mut aborts = Aborts(BTreeMap::new());
        listed.into_iter().for_each(|(first, id)| aborts.0.entry(id).or_default().push_back(first));
        aborts
    }

    /// Returns true if the consumer delivers the records of `batch`, the next one of the response.
    pub(crate) fn delivers(&mut self, batch: &BatchView<'_>) -> bool {
        let open = self.0.get_mut(&batch.producer_id());
        let open = open.filter(|firsts| firsts.front().is_some_and(|first| *first <= batch.last_offset()));
        if !batch.attributes().is_control() {
            return open.is_none() || !batch.attributes().is_transactional();
        }
        if let Some(firsts) = open.filter(|_| matches!(parse_marker(batch), Ok(Some(marker)) if !marker.committed)) {
            firsts.pop_front();
        }
        false
    }
}
