//! Tests of dead-letter queues (KIP-1191).

use wire::record::{Scratch, batches};

use super::*;
use crate::wire::harness::topic;

const QUEUE: (&str, &str) = ("errors.deadletterqueue.topic.name", "dlq.t");
const COPY: (&str, &str) = ("errors.deadletterqueue.copy.record.enable", "true");
const ENABLE: &str = "errors.deadletterqueue.group.enable";

/// The headers of a dead letter as `name=value`, and its value.
type Letter = (Vec<String>, Option<String>);

fn letter(offset: i64, deliveries: i16, message: &str, value: Option<&str>) -> Letter {
    let headers = [
        "topic=t".to_owned(),
        "partition=0".to_owned(),
        format!("offset={offset}"),
        "group=g".to_owned(),
        format!("delivery.count={deliveries}"),
        format!("message={message}"),
    ];
    (headers.map(|header| format!("__dlq.errors.{header}")).into(), value.map(str::to_owned))
}

fn rejected(offset: i64, value: Option<&str>) -> Letter {
    letter(offset, 1, "Offset rejected by client.", value)
}

async fn enable_queue(client: &mut Client) {
    let configs = vec![AlterableConfig { name: ENABLE.into(), config_operation: 0, value: Some("true".into()) }];
    let resource = AlterConfigsResource { resource_type: 2, resource_name: QUEUE.1.into(), configs };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    assert_eq!(client.request(&request, 1).await.responses[0].error_code, 0);
}

async fn create_queue(client: &mut Client) {
    assert_eq!(client.request(&topic(QUEUE.1, 1), 7).await.topics[0].error_code, 0);
}

/// Waits until pending dead letters are written, and returns all of them.
async fn read_queue(member: &mut Member) -> Vec<Letter> {
    member.io.sleep(Duration::from_secs(5)).await;
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: QUEUE.1.into(), partitions, ..Default::default() }];
    let reply = member.client.request(&FetchRequest { topics, ..Default::default() }, 12).await;
    let data = &reply.responses[0].partitions[0];
    assert_eq!(data.error_code, 0);
    let bytes: Vec<u8> = data.records.iter().flat_map(Records::slices).collect::<Vec<_>>().concat();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut letters = Vec::new();
    for batch in batches(&bytes).map(Result::unwrap) {
        let mut scratch = Scratch::new();
        let mut plain = Vec::new();
        for record in batch.records(&mut scratch, &mut plain, 1 << 20).expect("the batch decodes").map(Result::unwrap) {
            let headers =
                record.headers().map(|(name, value)| format!("{}={}", text(name), text(value.unwrap_or_default())));
            letters.push((headers.collect(), record.value.map(text)));
        }
    }
    letters
}

#[test]
fn rejected_records_and_those_at_the_delivery_limit_get_dead_letters() {
    let (broker, topic) = broker(1, 1, 3, &[EARLIEST, QUEUE, COPY, ("share.delivery.count.limit", "2")]);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        create_queue(&mut member.client).await;
        enable_queue(&mut member.client).await;
        member.fetch_all(&[0], 3).await;
        assert_eq!(member.acknowledge(0, 0, 2, &[ACCEPT, REJECT, RELEASE]).await, E::None);
        assert_eq!(member.fetch_all(&[], 1).await, [(0, 2, 2, 2)]);
        assert_eq!(member.acknowledge(0, 2, 2, &[RELEASE]).await, E::None);
        let exhausted = letter(2, 2, "Offset delivery count exceeded the threshold.", Some("value"));
        assert_eq!(read_queue(&mut member).await, [rejected(1, Some("value")), exhausted]);
        assert_eq!(member.fetch(&[], 500).await, []);
    });
    assert_eq!(broker.metric(|core| core.dead_letters.written.get()), 2);
}

#[test]
fn dead_letters_wait_for_their_queue_across_a_power_loss() {
    let (broker, topic) = broker(2, 1, 2, &[EARLIEST, QUEUE]);
    let stalled = || broker.metric(|core| core.dead_letters.stalled_partitions.get() as u64);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        create_queue(&mut member.client).await;
        member.fetch_all(&[0], 2).await;
        assert_eq!(member.acknowledge(0, 0, 1, &[REJECT]).await, E::None);
        assert_eq!(read_queue(&mut member).await, [], "the topic has not consented");
    });
    broker.run_for(Duration::from_secs(25));
    assert_eq!(stalled(), 1);
    broker.lose_power();
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 2, topic).await;
        assert_eq!(member.fetch(&[0], 1_000).await, []);
        enable_queue(&mut member.client).await;
        assert_eq!(read_queue(&mut member).await, [rejected(0, None), rejected(1, None)]);
    });
    assert_eq!(stalled(), 0);
}

#[test]
fn the_broker_can_create_the_queue() {
    let creates = [("errors.deadletterqueue.auto.create.topics.enable", "true")];
    let (broker, topic) = broker_with(3, 1, 1, &[EARLIEST, QUEUE], &creates);
    broker.run_client(move |io, address| async move {
        let mut member = Member::join(&io, address, 1, topic).await;
        member.fetch_all(&[0], 1).await;
        assert_eq!(member.acknowledge(0, 0, 0, &[REJECT]).await, E::None);
        assert_eq!(read_queue(&mut member).await, [rejected(0, None)]);
    });
}
