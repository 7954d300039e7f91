//! Combines the controller's verdict with the metadata, for the logs, metrics and reports about slow brokers.
//!
//! The verdict and the metadata reach a node separately, so either one can name a broker that the other omits.

use std::collections::BTreeSet;

use engine_runtime::stats::health::{NEGLIGIBLE_DELAY, SlowBroker, SlowCause};

use crate::configs::broker_configs::Settings;
use crate::degraded::{AUTO_DEGRADE, BrokerCondition};
use crate::image::MetadataImage;

/// Whether a broker is degraded, and otherwise why it is only named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    /// The controller has degraded the broker.
    Degraded,
    /// An operator has degraded the broker.
    LeavesIsr,
    /// [`AUTO_DEGRADE`] is false.
    SwitchedOff,
    /// The broker with this id is degraded already.
    OtherDegraded(i32),
    /// The metadata shows no obstacle.
    Pending,
}

impl Treatment {
    /// Returns true if the broker stays out of the ISRs that can spare it.
    pub fn is_degraded(self) -> bool {
        matches!(self, Treatment::Degraded | Treatment::LeavesIsr)
    }

    /// Returns a clause whose subject "it" is the broker.
    pub fn clause(self) -> String {
        let effect = "so it hands over its leaderships and leaves every ISR that can spare it";
        match self {
            Treatment::Degraded => format!("it is degraded, {effect}"),
            Treatment::LeavesIsr => format!("it is drained with --leave-isr, {effect}"),
            Treatment::SwitchedOff => format!("it is not degraded, because {AUTO_DEGRADE} is false"),
            Treatment::OtherDegraded(other) => format!("it is not degraded, because node {other} is degraded already"),
            Treatment::Pending => "it is not degraded yet".to_owned(),
        }
    }
}

/// A broker that is named as slow, is degraded, or both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowNode {
    /// The broker id.
    pub id: i32,
    /// `None` if an operator has degraded a broker that the controller does not find slow.
    pub cause: Option<SlowCause>,
    /// The measurements, if this node has a recent verdict on the broker.
    pub verdict: Option<SlowBroker>,
    /// Whether the broker is degraded.
    pub treatment: Treatment,
}

impl SlowNode {
    /// Returns the registered brokers that `verdicts` names or that are degraded, sorted by id.
    pub fn all(image: &MetadataImage, settings: &Settings, verdicts: &[SlowBroker]) -> Vec<SlowNode> {
        let degraded = || image.conditions.keys().copied().filter(|id| image.is_degraded(*id));
        let named = verdicts.iter().map(|it| it.id).filter(|id| image.brokers.contains_key(id));
        let describe = |id: i32| {
            let (treatment, recorded_cause) = match image.conditions.get(&id) {
                Some(BrokerCondition::Slow(cause)) => (Treatment::Degraded, Some(*cause)),
                Some(BrokerCondition::LeavesIsr) => (Treatment::LeavesIsr, None),
                _ if !image.broker_values(settings).boolean(AUTO_DEGRADE) => (Treatment::SwitchedOff, None),
                _ => (degraded().next().map_or(Treatment::Pending, Treatment::OtherDegraded), None),
            };
            let verdict = verdicts.iter().find(|it| it.id == id);
            SlowNode { id, cause: verdict.map(|it| it.cause).or(recorded_cause), verdict: verdict.cloned(), treatment }
        };
        BTreeSet::from_iter(named.chain(degraded())).into_iter().map(describe).collect()
    }

    /// Returns a clause for each measurement. "It" is the broker.
    pub fn evidence(&self) -> Vec<String> {
        let Some(SlowBroker { cause, delay_percent, peers, fencings, .. }) = &self.verdict else { return Vec::new() };
        let symptom = match (cause, &peers[..]) {
            (SlowCause::Pauses, _) => "its process was paused".to_owned(),
            (SlowCause::Disk, _) => format!("a write to its disk was older than {} ms", NEGLIGIBLE_DELAY.as_millis()),
            (SlowCause::Network, []) => "probes on its links were overdue".to_owned(),
            (SlowCause::Network, [peer]) => format!("probes on its link to node {peer} were overdue"),
            (SlowCause::Network, _) => format!("probes on its links to nodes {peers:?} were overdue"),
        };
        let mut clauses = Vec::new();
        if *delay_percent > 0 {
            clauses.push(format!("{symptom} for {delay_percent} % of the last 20 seconds"));
        }
        if let (SlowCause::Network, [peer]) = (cause, &peers[..]) {
            clauses.push(format!("only one link is slow, so the fault can also be at node {peer}"));
        }
        if *fencings > 1 {
            clauses.push(format!("it was fenced {fencings} times in ten minutes for missed heartbeats"));
        }
        clauses
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    fn verdict(id: i32, peers: Vec<i32>) -> SlowBroker {
        SlowBroker { id, cause: SlowCause::Network, delay_percent: 40, peers, fencings: 2, recovers_in: Duration::ZERO }
    }

    #[test]
    fn a_named_broker_has_a_reason_why_it_is_not_degraded() {
        let settings = Settings::new(1, BTreeMap::new()).unwrap();
        let treatments = |image: &MetadataImage| {
            let nodes = SlowNode::all(image, &settings, &[verdict(2, Vec::new()), verdict(9, Vec::new())]);
            Vec::from_iter(nodes.into_iter().map(|it| (it.id, it.treatment)))
        };
        let mut image = MetadataImage::default();
        image.brokers.extend((1..=3).map(|id| (id, Arc::default())));
        image.conditions.insert(1, BrokerCondition::Stopping);
        assert_eq!(treatments(&image), [(2, Treatment::Pending)]);
        image.conditions.insert(3, BrokerCondition::Slow(SlowCause::Disk));
        assert_eq!(treatments(&image), [(2, Treatment::OtherDegraded(3)), (3, Treatment::Degraded)]);
        image.cluster_configs.insert(AUTO_DEGRADE.to_owned(), "false".to_owned());
        assert_eq!(treatments(&image)[0], (2, Treatment::SwitchedOff));
    }

    #[test]
    fn the_evidence_of_a_single_link_names_both_ends() {
        let node = SlowNode { id: 2, cause: None, verdict: Some(verdict(2, vec![1])), treatment: Treatment::Pending };
        let expected = [
            "probes on its link to node 1 were overdue for 40 % of the last 20 seconds",
            "only one link is slow, so the fault can also be at node 1",
            "it was fenced 2 times in ten minutes for missed heartbeats",
        ];
        assert_eq!(node.evidence(), expected);
    }
}
