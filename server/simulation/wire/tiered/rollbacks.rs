//! A single node that starts on an old copy of its disk, so that the store is newer than the metadata (TS25).

use engine::node::remote_admin::{ManifestChoice, RemoteAdmin, RemoteRequest};
use engine_runtime::io::sim::store::StoreMode;
use engine_runtime::io::store::StoreErrorKind;
use testkit::Produce;
use wire::protocol::{ErrorCode, Uuid};
use wire::record::BatchBuilder;

use super::{EVICTED, Tiered, fetch_request, secs};

impl Tiered {
    /// Returns a broker whose log ends at offset 1, and whose store ends at 5. The store has `mode` during the start.
    fn rolled_back(mode: StoreMode) -> (Tiered, Uuid) {
        let tiered = Tiered::new();
        let id = tiered.create("t", 1, EVICTED);
        tiered.produce("t", 0, &[1], 10);
        tiered.await_eviction("t", 1);
        tiered.broker.roll_back_after(|| {
            for end in [3, 5] {
                tiered.produce("t", 0, &[2; 2], 10);
                tiered.await_eviction("t", end);
            }
            tiered.store.set_mode(mode);
        });
        (tiered, id)
    }

    /// Sends one record. Returns the error code, the offset, and the seconds until the response.
    fn try_produce(&self) -> (i16, i64, u64) {
        let mut batch = BatchBuilder::new();
        batch.append(3, None, Some(b"x"), &[]);
        let mut request = Produce::topic("t").batch(0, batch.finish()).build();
        request.timeout_ms = 30_000;
        let (response, time) = self.request(request, 11);
        let partition = &response.responses[0].partition_responses[0];
        (partition.error_code, partition.base_offset, time.as_secs())
    }

    fn adopt(&self, id: Uuid) {
        self.broker.on_core(async move |core| {
            let sequence = core.image().remote.pointer(id, 0).sequence;
            let adopt = RemoteRequest::Adopt("t".into(), 0, ManifestChoice::Newest, sequence);
            RemoteAdmin::new(&core).serve(adopt).await.expect("the manifest is adopted");
        });
    }
}

#[test]
fn no_record_is_acknowledged_between_the_start_and_the_adoption() {
    let (tiered, id) = Tiered::rolled_back(StoreMode::Slow(secs(1)));
    // The first batch arrives before the broker has listed the partition.
    for _ in 0..2 {
        assert_eq!(tiered.try_produce().0, ErrorCode::KafkaStorageError.code());
    }
    tiered.store.set_mode(StoreMode::Healthy);
    tiered.adopt(id);
    tiered.broker.run_for(secs(5));
    assert_eq!(tiered.try_produce(), (0, 5, 0));
}

#[test]
fn a_hung_store_delays_producers_only_briefly_after_a_start() {
    let (tiered, _) = Tiered::rolled_back(StoreMode::Hung);
    let (error, _, seconds) = tiered.try_produce();
    assert!(error == 0 && seconds <= 10, "error {error} after {seconds} s");
    assert_eq!(tiered.try_produce(), (0, 2, 0));
}

/// The rolled-back log has the store's leader epoch, but one batch in place of the store's two.
#[test]
fn adopted_records_replace_the_local_ones_at_once() {
    let (tiered, id) = Tiered::rolled_back(StoreMode::Failing(StoreErrorKind::Unavailable));
    tiered.configure("t", "local.retention.ms", "-2");
    tiered.produce("t", 0, &[3; 6], 10);
    tiered.store.set_mode(StoreMode::Healthy);
    tiered.await_that(10, "the freeze", || tiered.broker.remote_status()["partitions"][0]["is_frozen"] == true);
    tiered.adopt(id);
    let ends = || [1, 3, 5].map(|offset| tiered.fetch(fetch_request(&[("t", 0, offset)])).0[0].end);
    assert_eq!(ends(), [3, 5, 7].map(Some));
    tiered.configure("t", "local.retention.ms", "500");
    tiered.await_eviction("t", 7);
    assert_eq!(ends(), [3, 5, 7].map(Some));
}
