//! The metrics of topics and partitions, from the node's [`TopicTable`] and its metadata.
//!
//! Invariant: a family has at most `metrics.max.series` series, plus one whose labels are [`OTHER`].

use std::collections::BTreeMap;
use std::time::Duration;

use engine_metadata::configs::broker_configs::BrokerValues;
use engine_metadata::configs::effective::retention_ms;
use engine_metadata::image::MetadataImage;
use engine_metadata::is_internal;
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::Instant;
use engine_storage::shard::message::PartitionId;
use wire::protocol::Uuid;

use super::{Node, OTHER, Renderer, labels};
use crate::stats::report::Traffic;
use crate::stats::topics::{LeaderRow, TopicTable};

type TrafficOf = fn(&Traffic) -> u64;
type ValueOf = fn(&Led<'_>) -> Option<i64>;
type Combine = fn(i64, i64) -> i64;

/// A copy of the table, so that the cores can go on updating it during the rest of the scrape.
pub(super) struct TopicSnapshot {
    series: Vec<(Uuid, Traffic)>,
    other: Traffic,
    sizes: Vec<(Uuid, u64)>,
    leaders: Vec<(PartitionId, LeaderRow)>,
    open_transactions: BTreeMap<PartitionId, Duration>,
    pub(super) dir_bytes: BTreeMap<usize, u64>,
}

impl TopicSnapshot {
    pub(super) fn new(table: &TopicTable, now: Instant) -> TopicSnapshot {
        let (series, other) = table.series();
        TopicSnapshot {
            series,
            other,
            sizes: table.sizes().collect(),
            leaders: table.leaders().collect(),
            open_transactions: table.open_transactions(now),
            dir_bytes: table.dir_bytes(),
        }
    }
}

/// A partition that this broker leads.
struct Led<'a> {
    topic: &'a str,
    index: i32,
    row: &'a LeaderRow,
    /// `None` while the metadata can be out of date.
    state: Option<&'a PartitionState>,
    open_transaction: Duration,
}

pub(super) fn render(text: &mut Renderer<'_>, node: &Node) {
    let (snapshot, image, options) = (&node.topics, &*node.image, node.options);
    traffic(text, snapshot, image, &image.broker_values(&node.settings));
    sizes(text, snapshot, image, options.max_series);
    let help = "Longest time in seconds for which one open transaction has blocked read_committed consumers of a \
                partition led by this broker.";
    text.family("corelog_oldest_open_transaction_seconds", "gauge", help);
    let oldest = snapshot.open_transactions.values().max().copied().unwrap_or_default();
    text.sample("corelog_oldest_open_transaction_seconds", "", oldest.as_secs());

    let mut led = Vec::with_capacity(snapshot.leaders.len());
    for (id, row) in &snapshot.leaders {
        let Some(topic) = image.topics.get(&id.topic_id) else { continue };
        let Some(state) = topic.partitions.get(id.partition as usize) else { continue };
        let open_transaction = snapshot.open_transactions.get(id).copied().unwrap_or_default();
        led.push(Led { topic: &topic.name, index: id.partition, row, state: node.if_current(state), open_transaction });
    }
    let (named, rest) = led.split_at(options.max_series.min(led.len()));
    let label = |led: &Led<'_>| labels(&[("topic", led.topic), ("partition", &led.index.to_string())]);
    let named: Vec<_> = named.iter().map(|led| (label(led), led)).collect();
    match options.has_partitions {
        true => partitions(text, &named, rest),
        false => partitions(text, &[], &[]),
    }
    if options.has_exporter_names {
        exporter_names(text, &named, node);
    }
}

fn traffic(text: &mut Renderer<'_>, snapshot: &TopicSnapshot, image: &MetadataImage, values: &BrokerValues<'_>) {
    let named = snapshot.series.iter().filter_map(|(id, traffic)| Some((image.topics.get(id)?, traffic)));
    let named: Vec<_> = named.map(|(topic, traffic)| (labels(&[("topic", &topic.name)]), topic, traffic)).collect();
    let families: [(_, _, TrafficOf); 6] = [
        ("corelog_topic_records_in_total", "Records that producers appended on this broker.", |it| it.records_in),
        ("corelog_topic_bytes_in_total", "Record batch bytes that producers appended on this broker.", |it| {
            it.bytes_in
        }),
        ("corelog_topic_records_out_total", "Records that this broker sent to consumers.", |it| it.records_out),
        ("corelog_topic_bytes_out_total", "Record batch bytes that this broker sent to consumers.", |it| it.bytes_out),
        (
            "corelog_topic_produce_errors_total",
            "Produced batches that got an error. Unknown and unauthorized topics do not count.",
            |it| it.produce_errors,
        ),
        (
            "corelog_topic_fetch_errors_total",
            "Partitions that got an error in a fetch response. Unknown and unauthorized topics do not count.",
            |it| it.fetch_errors,
        ),
    ];
    for (name, help, select) in families {
        text.family(name, "counter", help);
        named.iter().for_each(|(labels, _, traffic)| text.sample(name, labels, select(traffic)));
        if snapshot.other != Traffic::default() || snapshot.sizes.len() > snapshot.series.len() {
            text.sample(name, &labels(&[("topic", OTHER)]), select(&snapshot.other));
        }
    }
    let name = "corelog_topic_retention_seconds";
    text.family(name, "gauge", "The topic's retention.ms in seconds. Absent if records are not deleted by age.");
    for (labels, topic, _) in named.iter().filter(|(_, topic, _)| !is_internal(&topic.name)) {
        retention_ms(&topic.configs, values).into_iter().for_each(|ms| text.sample(name, labels, ms as f64 / 1e3));
    }
}

/// Renders the sizes of the largest topics.
fn sizes(text: &mut Renderer<'_>, snapshot: &TopicSnapshot, image: &MetadataImage, max_series: usize) {
    let name = "corelog_topic_size_bytes";
    text.family(name, "gauge", "Record bytes in this broker's replicas, without the remote tier.");
    let mut sizes: Vec<_> = snapshot.sizes.iter().collect();
    sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    let (named, rest) = sizes.split_at(max_series.min(sizes.len()));
    for (topic, bytes) in named.iter().filter_map(|(id, bytes)| Some((image.topics.get(id)?, bytes))) {
        text.sample(name, &labels(&[("topic", &topic.name)]), bytes);
    }
    if !rest.is_empty() {
        text.sample(name, &labels(&[("topic", OTHER)]), rest.iter().map(|(_, bytes)| bytes).sum::<u64>());
    }
}

fn partitions(text: &mut Renderer<'_>, named: &[(String, &Led<'_>)], rest: &[Led<'_>]) {
    let sum: Combine = i64::saturating_add;
    let families: [(_, _, ValueOf, Combine); 6] = [
        ("corelog_partition_start_offset", "Log start offset", |led| Some(led.row.offsets.start), sum),
        ("corelog_partition_committed_offset", "High watermark", |led| Some(led.row.offsets.committed), sum),
        ("corelog_partition_end_offset", "Log end offset", |led| Some(led.row.offsets.end), sum),
        ("corelog_partition_size_bytes", "Local record bytes", |led| Some(led.row.size_bytes as i64), sum),
        ("corelog_partition_in_sync_replicas", "ISR size", |led| Some(led.state?.isr.len() as i64), i64::min),
        (
            "corelog_partition_oldest_open_transaction_seconds",
            "Seconds for which one open transaction has blocked the read_committed consumers",
            |led| Some(led.open_transaction.as_secs() as i64),
            i64::max,
        ),
    ];
    for (name, help, select, combine) in families {
        text.family(
            name,
            "gauge",
            &format!("{help} of each partition led by this broker. Needs metrics.partitions.enable."),
        );
        samples(text, name, named, select);
        if let Some(value) = rest.iter().filter_map(select).reduce(combine) {
            text.sample(name, &labels(&[("topic", OTHER), ("partition", OTHER)]), value);
        }
    }
}

fn samples(text: &mut Renderer<'_>, name: &str, named: &[(String, &Led<'_>)], select: ValueOf) {
    for (labels, value) in named.iter().filter_map(|(labels, led)| Some((labels, select(led)?))) {
        text.sample(name, labels, value);
    }
}

/// Renders the topic metrics of kafka_exporter. Each series comes from one broker, so that sums over the cluster equal
/// those of a single exporter. Series beyond the limit are omitted, because its dashboards know no [`OTHER`].
fn exporter_names(text: &mut Renderer<'_>, named: &[(String, &Led<'_>)], node: &Node) {
    let image = &*node.image;
    let families: [(_, _, ValueOf); 7] = [
        ("kafka_topic_partition_current_offset", "High watermark.", |led| Some(led.row.offsets.committed)),
        ("kafka_topic_partition_oldest_offset", "Log start offset.", |led| Some(led.row.offsets.start)),
        ("kafka_topic_partition_in_sync_replica", "ISR size.", |led| Some(led.state?.isr.len() as i64)),
        ("kafka_topic_partition_replicas", "Assigned replicas, without those being added.", |led| {
            Some(led.state?.replication_factor() as i64)
        }),
        ("kafka_topic_partition_leader", "Broker id of the leader.", |led| Some(led.state?.leader.into())),
        ("kafka_topic_partition_leader_is_preferred", "1 if the first replica leads, otherwise 0.", |led| {
            Some((led.state?.replicas.first() == Some(&led.state?.leader)).into())
        }),
        (
            "kafka_topic_partition_under_replicated_partition",
            "1 if a replica is outside the ISR and is not being added, otherwise 0.",
            |led| Some(led.state?.is_under_replicated().into()),
        ),
    ];
    for (name, help, select) in families {
        text.family(name, "gauge", help);
        samples(text, name, named, select);
    }
    text.family("kafka_topic_partitions", "gauge", "Partitions of the topic, reported by the leader of partition 0.");
    let first = named.iter().filter(|(_, led)| led.index == 0).filter_map(|(_, led)| image.topic(led.topic));
    for topic in first.filter(|_| node.has_current_metadata) {
        text.sample("kafka_topic_partitions", &labels(&[("topic", &topic.name)]), topic.partitions.len());
    }
    let brokers = image.brokers.keys().filter(|id| !image.is_fenced(**id)).count();
    text.metadata_value(node, "kafka_brokers", "Unfenced brokers in the cluster.", brokers);
}
