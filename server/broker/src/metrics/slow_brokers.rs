//! The metrics that name slow and degraded brokers, and this node's share of the evidence.

use std::collections::BTreeMap;

use engine_metadata::slow_nodes::Treatment;
use engine_runtime::stats::health::SlowCause;

use super::{Node, Renderer, label, labels};
use crate::stats::node::slow_nodes;

pub(super) fn render(text: &mut Renderer<'_>, node: &Node) {
    verdicts(text, node);
    let name = "corelog_replication_wait_seconds_total";
    let help = "Seconds in which a commit had waited over 50 ms for a broker, by broker id, summed over the shards. \
                This broker's id stands for its own disk and cores.";
    text.family(name, "counter", help);
    let mut waits = BTreeMap::from([(node.settings.node_id, text.sum(|core| &core.replication.own_wait_ns))]);
    for (broker, peer) in text.cores.iter().flat_map(|core| core.replication.peers()) {
        *waits.entry(broker).or_default() += peer.wait_ns.get();
    }
    for (broker, wait_ns) in waits {
        text.sample(name, &label("peer", &broker.to_string()), wait_ns as f64 / 1e9);
    }
    let help = "Seconds in which this broker of a cluster was paused, judged by the timers of its metadata core.";
    let paused_ns = text.sum(|core| &core.replication.paused_ns);
    text.one("corelog_paused_seconds_total", "counter", help, paused_ns as f64 / 1e9);
}

/// Every node reports all slow brokers, because a slow one may not answer scrapes. A node reports zeros only for
/// itself, so that the number of series does not grow with the square of the cluster's size.
fn verdicts(text: &mut Renderer<'_>, node: &Node) {
    let mut slow = BTreeMap::from(SlowCause::ALL.map(|cause| ((node.settings.node_id, cause.name()), 0)));
    let mut degraded = slow.clone();
    for it in slow_nodes(text.cores, &node.image, &node.settings) {
        let cause = it.cause.map(SlowCause::name);
        let degraded_for = match it.treatment {
            Treatment::Degraded => cause,
            Treatment::LeavesIsr => Some("operator"),
            _ => None,
        };
        slow.extend(cause.map(|cause| ((it.id, cause), 1)));
        degraded.extend(degraded_for.map(|cause| ((it.id, cause), 1)));
    }
    let slow_help = "1 for each broker of the cluster that the controller finds slow, by cause.";
    let degraded_help = "1 for each degraded broker of the cluster, by cause. The cause of a drain is operator.";
    let families = [("corelog_broker_slow", slow_help, slow), ("corelog_broker_degraded", degraded_help, degraded)];
    for (name, help, values) in families {
        text.metadata_family(name, help);
        for ((broker, cause), value) in node.if_current(values).unwrap_or_default() {
            text.sample(name, &labels(&[("broker", broker.to_string().as_str()), ("cause", cause)]), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use engine_metadata::degraded::BrokerCondition;
    use engine_runtime::stats::CoreStats;

    use super::*;
    use crate::metrics::example_node;

    #[test]
    fn the_metrics_name_the_broker_and_the_cause() {
        let cores = [Arc::new(CoreStats::default()), Arc::new(CoreStats::default())];
        cores.iter().for_each(|core| core.replication.peer(7).wait_ns.add(750_000_000));
        let mut node = example_node(&cores[0]);
        let conditions = [(7, BrokerCondition::Slow(SlowCause::Disk)), (8, BrokerCondition::LeavesIsr)];
        Arc::make_mut(&mut node.image).conditions.extend(conditions);
        let mut text = Renderer { out: String::new(), cores: &cores };
        render(&mut text, &node);
        let samples = text.out.lines().filter(|line| !line.starts_with('#') && !line.ends_with(" 0"));
        let expected = [
            r#"corelog_broker_slow{broker="7",cause="disk"} 1"#,
            r#"corelog_broker_degraded{broker="7",cause="disk"} 1"#,
            r#"corelog_broker_degraded{broker="8",cause="operator"} 1"#,
            r#"corelog_replication_wait_seconds_total{peer="7"} 1.5"#,
        ];
        assert_eq!(Vec::from_iter(samples), expected);
    }
}
