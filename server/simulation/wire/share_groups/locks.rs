//! Record limits (KIP-1206), lock renewal (KIP-1222) and the group configs that control locks (KIP-1240).

use engine_metadata::configs::broker_configs::Settings;
use wire::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};

use super::*;

const RECORD_LIMIT: i8 = 1;

impl Member {
    /// Joins as a member that uses version 2 of ShareFetch and ShareAcknowledge.
    async fn join_v2(io: &Io, address: SocketAddr, number: u8, topic: Uuid) -> Member {
        Member { version: 2, ..Member::join(io, address, number, topic).await }
    }

    async fn fetch_at_most(&mut self, partitions: &[i32], max_records: i32) -> Vec<AcquiredRange> {
        let request = self.fetch_request(partitions, 2_000);
        let request = ShareFetchRequest { max_records, share_acquire_mode: RECORD_LIMIT, ..request };
        self.send_fetch(request).await.expect("the share session is valid")
    }

    /// Builds a ShareFetch that renews the lock of offset 0 of partition 0.
    fn renewing_fetch(&self) -> ShareFetchRequest<'static> {
        let mut request = self.fetch_request(&[0], 0);
        request.topics[0].partitions[0].acknowledgement_batches =
            vec![share_fetch::AcknowledgementBatch { first_offset: 0, last_offset: 0, acknowledge_types: vec![RENEW] }];
        ShareFetchRequest { is_renew_ack: true, min_bytes: 0, max_bytes: 0, max_records: 0, ..request }
    }
}

#[test]
fn record_limit_divides_one_batch_among_members() {
    let (broker, topic) = broker(31, 1, 50, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut first = Member::join_v2(&io, address, 1, topic).await;
        let mut second = Member::join_v2(&io, address, 2, topic).await;
        assert_eq!(first.fetch_at_most(&[0], 5).await, [(0, 0, 4, 1)]);
        assert_eq!(second.fetch_at_most(&[0], 5).await, [(0, 5, 9, 1)]);
        assert_eq!(first.acknowledge(0, 0, 4, &[RELEASE]).await, E::None);
        assert_eq!(second.fetch_at_most(&[0], 2).await, [(0, 0, 0, 2), (0, 1, 1, 2)]);
        assert_eq!(second.acknowledge(0, 5, 9, &[ACCEPT]).await, E::None);
        let unknown_mode = ShareFetchRequest { share_acquire_mode: 2, ..first.fetch_request(&[], 0) };
        assert_eq!(first.send_fetch(unknown_mode).await, Err(E::InvalidRequest));
    });
    broker.lose_power();
    broker.run_client(move |io, address| async move {
        let mut member = Member::join_v2(&io, address, 3, topic).await;
        assert_eq!(member.fetch_at_most(&[0], 7).await, [(0, 0, 4, 2), (0, 10, 11, 1)]);
        let batch_optimized = ShareFetchRequest { max_records: 5, ..member.fetch_request(&[], 500) };
        assert_eq!(member.send_fetch(batch_optimized).await, Ok(vec![(0, 12, 49, 1)]));
    });
}

#[test]
fn record_limit_covers_all_partitions_of_a_request() {
    let (broker, topic) = broker(32, 4, 10, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join_v2(&io, address, 1, topic).await;
        // Load the share partitions, so that the next request finds records in all of them.
        assert_eq!(member.fetch_at_most(&[0, 1, 2, 3], 0).await, []);
        io.sleep(Duration::from_secs(1)).await;
        for expected in [25, 15] {
            let ranges = member.fetch_at_most(&[], 25).await;
            assert_eq!(ranges.iter().map(|(_, first, last, _)| last - first + 1).sum::<i64>(), expected);
        }
    });
}

#[test]
fn renewed_lock_outlasts_the_lock_duration() {
    let (broker, topic) = broker(33, 1, 3, &[EARLIEST, ("share.record.lock.duration.ms", "15000")]);
    broker.run_client(move |io, address| async move {
        let mut holder = Member::join_v2(&io, address, 1, topic).await;
        let mut other = Member::join_v2(&io, address, 2, topic).await;
        assert_eq!(holder.fetch_all(&[0], 3).await, [(0, 0, 2, 1)]);
        assert_eq!(other.fetch(&[0], 10_000).await, []);
        assert_eq!(other.acknowledge(0, 0, 0, &[RENEW]).await, E::InvalidRecordState);
        let reply = holder.client.call(&holder.acknowledge_request(0, 0, 1, &[RENEW, ACCEPT]), 2).await;
        holder.session += 1;
        assert_eq!((reply.responses[0].partitions[0].error_code, reply.acquisition_lock_timeout_ms), (0, 15_000));
        assert_eq!(other.fetch(&[], 10_000).await, [(0, 2, 2, 2)], "only the lock that was not renewed expires");
        assert_eq!(other.acknowledge(0, 2, 2, &[RELEASE]).await, E::None);

        assert_eq!(holder.send_fetch(holder.renewing_fetch()).await, Ok(vec![]), "a renewal acquires nothing");
        let renewed_at = io.now();
        assert_eq!(other.fetch(&[], 500).await, [(0, 2, 2, 3)]);
        assert_eq!(other.acknowledge(0, 2, 2, &[ACCEPT]).await, E::None);
        assert_eq!(other.fetch(&[], 20_000).await, [(0, 0, 0, 2)], "renewals are not deliveries");
        let held = io.now().since(renewed_at);
        assert!((14_900..16_000).contains(&held.as_millis()), "{held:?}");
        assert_eq!(holder.acknowledge(0, 0, 0, &[RENEW]).await, E::InvalidRecordState);
    });
}

#[test]
fn invalid_and_disabled_renewals_are_rejected() {
    let (broker, topic) = broker(34, 1, 1, &[EARLIEST]);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        member.fetch_all(&[0], 1).await;
        assert_eq!(member.acknowledge(0, 0, 0, &[RENEW]).await, E::InvalidRequest, "version 1 has no renewal");
        member.version = 2;
        let unflagged =
            ShareAcknowledgeRequest { is_renew_ack: false, ..member.acknowledge_request(0, 0, 0, &[RENEW]) };
        assert_eq!(member.send_acknowledge(unflagged).await, E::InvalidRequest);
        for request in [
            ShareFetchRequest { max_wait_ms: 1, ..member.renewing_fetch() },
            ShareFetchRequest { min_bytes: 1, ..member.renewing_fetch() },
            ShareFetchRequest { max_bytes: 1, ..member.renewing_fetch() },
            ShareFetchRequest { max_records: 1, ..member.renewing_fetch() },
        ] {
            assert_eq!(member.send_fetch(request).await, Err(E::InvalidRequest));
        }
        assert_eq!(member.acknowledge(0, 0, 0, &[RENEW]).await, E::None);
        configure(&mut member.client, &[("share.renew.acknowledge.enable", "false")]).await;
        assert_eq!(member.acknowledge(0, 0, 0, &[RENEW]).await, E::InvalidRecordState);
        assert_eq!(member.acknowledge(0, 0, 0, &[ACCEPT]).await, E::None);
    });
}

#[test]
fn group_configs_override_the_delivery_and_lock_limits() {
    const LIMITS: &[(&str, &str)] =
        &[EARLIEST, ("share.delivery.count.limit", "2"), ("share.partition.max.record.locks", "100")];
    let (broker, topic) = broker(35, 1, 150, LIMITS);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join_v2(&io, address, 1, topic).await;
        for delivery in 1..=2 {
            assert_eq!(member.fetch_at_most(&[0], 500).await, [(0, 0, 99, delivery)]);
            assert_eq!(member.fetch_at_most(&[0], 500).await, []);
            assert_eq!(member.acknowledge(0, 0, 99, &[RELEASE]).await, E::None);
        }
        assert_eq!(member.fetch_at_most(&[0], 500).await, [(0, 100, 149, 1)]);
    });
}

#[test]
fn group_configs_have_defaults_and_broker_bounds() {
    const DELIVERIES: &str = "share.delivery.count.limit";
    const LOCKS: &str = "share.partition.max.record.locks";
    const RENEWAL: &str = "share.renew.acknowledge.enable";
    let bounds = [
        ("group.share.min.delivery.count.limit", "3"),
        ("group.share.delivery.count.limit", "7"),
        ("group.share.max.delivery.count.limit", "25"),
        ("group.share.min.partition.max.record.locks", "500"),
        ("group.share.partition.max.record.locks", "5000"),
        ("group.share.max.partition.max.record.locks", "10000"),
    ];
    for (configs, defaults, ranges) in [
        (&[][..], ["5", "2000", "true"], [(DELIVERIES, 2, 10), (LOCKS, 100, 4_000)]),
        (&bounds[..], ["7", "5000", "true"], [(DELIVERIES, 3, 25), (LOCKS, 500, 10_000)]),
    ] {
        TestBroker::new(36, configs).run_client(move |io, address| async move {
            let mut client = Connection::connect(&io, address, "c").await;
            let group =
                DescribeConfigsResource { resource_type: 32, resource_name: "g".into(), configuration_keys: None };
            let reply = client.call(&DescribeConfigsRequest { resources: vec![group], ..Default::default() }, 4).await;
            let value = |name| reply.results[0].configs.iter().find(|config| &*config.name == name)?.value.as_deref();
            assert_eq!([DELIVERIES, LOCKS, RENEWAL].map(value), defaults.map(Some));
            let invalid = E::InvalidConfig.code();
            for (name, min, max) in ranges {
                for (value, error) in [(min - 1, invalid), (min, 0), (max, 0), (max + 1, invalid)] {
                    assert_eq!(
                        try_configure(&mut client, &[(name, &value.to_string())]).await,
                        error,
                        "{name}={value}"
                    );
                }
            }
            assert_eq!(try_configure(&mut client, &[(RENEWAL, "sometimes")]).await, invalid);
        });
    }
    let beyond_bound = [("group.share.partition.max.record.locks".to_owned(), "5000".to_owned())];
    let reason = Settings::new(1, beyond_bound.into()).expect_err("the default must lie within the bounds");
    assert!(reason.starts_with("group.share.max.partition.max.record.locks must be"), "{reason}");
}
