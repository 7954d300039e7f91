//! Decides when the automatic balancer starts a rebalance.
//!
//! Three rules keep it from oscillating. A rebalance aims for half of the tolerance that triggers it. The skew must
//! persist for several checks. After a rebalance, the next one waits for a while.

use std::time::Duration;

use engine_metadata::operations::{Goal, OperationState};
use engine_metadata::{MetadataImage, Settings};

use super::View;
use super::planning::DescribedSkew;
use super::steps::{Move, Step};
use crate::controller::balancer::SkewKind;

/// The shortest interval between checks of the balance.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The number of consecutive checks that must find skew.
const MIN_CHECKS: u32 = 3;
/// The time between the end of a rebalance and the next automatic one.
const COOL_DOWN: Duration = Duration::from_mins(10);
/// The maximum number of nodes that the cause of a rebalance names.
const MAX_CAUSES: usize = 3;

/// Returns true if `auto.balancer.enable` is set.
pub(crate) fn is_enabled(image: &MetadataImage, settings: &Settings) -> bool {
    image.broker_values(settings).boolean("auto.balancer.enable")
}

/// Returns the reason why the automatic balancer may start no move now.
pub(super) async fn reason_to_pause(view: &View<'_>) -> Option<String> {
    if let Some(node) = view.down_nodes().first() {
        return Some(format!("Node {node} is down."));
    }
    if let Some(node) = view.degraded_nodes().first() {
        return Some(format!("Node {node} is degraded."));
    }
    if let Some(operation) = view.image.operations.running().find(|operation| operation.definition.cause.is_none()) {
        return Some(format!("The {} is running.", operation.definition.goal));
    }
    let count = view.other_reassignments().await;
    (count > 0).then(|| format!("{count} other reassignment(s) are running."))
}

/// Returns the reason why the automatic balancer may not start a rebalance now, although there may be `skew`.
pub(super) async fn reason_not_to_start(view: &View<'_>, skew: &[DescribedSkew]) -> Option<String> {
    if let Some(reason) = reason_to_pause(view).await {
        return Some(reason);
    }
    let last = view.image.operations.all.values().rfind(|operation| operation.definition.goal == Goal::Rebalance)?;
    // The wall clock may have been set back.
    let is_recent = u128::from(view.now_ms.abs_diff(last.progress.ended_ms)) < COOL_DOWN.as_millis();
    // Filling a new node cannot undo the last rebalance.
    let has_new_node = last.progress.state == OperationState::Done && skew.iter().any(|it| it.kind == SkewKind::Empty);
    (is_recent && !has_new_node)
        .then(|| format!("The last rebalance ended less than {} minutes ago.", COOL_DOWN.as_secs() / 60))
}

/// The soft state of the automatic balancer.
#[derive(Debug, Default)]
pub(crate) struct AutomaticBalancer {
    /// The number of consecutive checks that have found skew.
    skewed_checks: u32,
}

impl AutomaticBalancer {
    /// Checks the balance with recent load reports. Returns the step that starts a rebalance and its moves, if one is
    /// due.
    pub(crate) async fn check(&mut self, view: &View<'_>) -> Option<(Step, Vec<Move>)> {
        let checks = std::mem::take(&mut self.skewed_checks) + 1;
        if !is_enabled(view.image, view.settings) || view.image.operations.moving_data().is_some() {
            return None;
        }
        let skew = view.skew(true).await;
        if skew.is_empty() || reason_not_to_start(view, &skew).await.is_some() {
            return None;
        }
        if checks < MIN_CHECKS {
            self.skewed_checks = checks;
            return None;
        }
        let planned = view.plan(&Goal::Rebalance, true).await.ok().filter(|planned| !planned.moves.is_empty())?;
        let cause = Some(skew.iter().take(MAX_CAUSES).map(|it| it.sentence.as_str()).collect::<Vec<_>>().join(" "));
        let (throttle, queued) = (view.throttle(None), planned.work());
        Some((Step::Start { goal: Goal::Rebalance, cause, throttle, queued, now_ms: view.now_ms }, planned.moves))
    }
}
