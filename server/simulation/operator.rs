//! An operator who ends transactions manually, always too late. The markers carry stale producer epochs, so every
//! partition must reject them.

use std::rc::Rc;

use checker::Rule;
use engine_runtime::io::Io;
use wire::protocol::ErrorCode;
use wire::protocol::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};

use crate::clients::error;
use crate::shared::{ReconnectingClient, Shared, is_transient, partition_key_of};

/// A coordinator epoch higher than any real one.
const COORDINATOR_EPOCH: i32 = 1_000;

/// Sends markers until the clients stop.
pub(crate) async fn send_stale_markers(shared: Rc<Shared>, io: Io) {
    let mut rng = shared.rng(0x500);
    let topic = shared.topic(&io).await;
    let mut connection = ReconnectingClient::new(shared.clone(), io);
    while !shared.is_stopping() {
        connection.pause(rng.between(1, 100)).await;
        let stale = shared.stale.borrow().clone();
        if stale.is_empty() {
            continue;
        }
        let stale = *rng.pick(&stale);
        let marker = WritableTxnMarker {
            producer_id: stale.producer_id,
            producer_epoch: stale.epoch,
            transaction_result: rng.one_in(2),
            topics: vec![WritableTxnMarkerTopic {
                name: topic.name.clone().into(),
                partition_indexes: vec![stale.partition],
            }],
            coordinator_epoch: COORDINATOR_EPOCH,
            ..Default::default()
        };
        let request = WriteTxnMarkersRequest { markers: vec![marker] };
        let Ok(reply) = connection.request(&request, 1).await else { continue };
        let response: WriteTxnMarkersResponse<'_> = reply.message();
        let reported = error(response.markers[0].topics[0].partitions[0].error_code);
        shared.count("stale markers");
        if reported != ErrorCode::InvalidProducerEpoch && !is_transient(reported) {
            let description = format!("a marker with a stale producer epoch returned {reported:?}: {stale:?}");
            let partition_id = partition_key_of(&topic, stale.partition);
            shared.transactions.borrow_mut().report_violation(Rule::Fenced, Some(partition_id), description);
        }
    }
}
