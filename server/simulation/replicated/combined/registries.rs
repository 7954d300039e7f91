//! The schema registries of the combined workload. [`crate::replicated::schemas`] has their requests and checks.

use std::rc::Rc;

use super::features::Feature;
use super::workload::{Phase, Workload};
use crate::replicated::schemas::Node;
use crate::replicated::{Router, ms};

/// Creates the topic while all brokers run, so that it has enough replicas to survive the loss of a disk.
pub(super) async fn set_up(_: Rc<Workload>, router: Router) {
    Node::new(router, 1).set_up().await;
}

/// Runs the registry of a random broker until the producers stop.
pub(super) async fn run(workload: Rc<Workload>, mut router: Router) {
    let io = router.io.clone();
    let broker = router.random_broker();
    let pause = ms(router.rng.between(200, 1_500));
    let node = Node::new(router, broker);
    let before = workload.schemas.borrow().registered;
    while !workload.has_reached(Phase::Stopping) {
        node.step(&workload.schemas).await;
        io.sleep(pause).await;
    }
    if workload.schemas.borrow().registered > before {
        workload.note(Feature::Schemas);
    }
}

pub(super) async fn audit(workload: Rc<Workload>, router: Router) {
    Node::new(router, 1).audit(&workload.schemas).await;
}
