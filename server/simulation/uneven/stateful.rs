//! Well-behaved clients with state on the broker: group members, transactional producers and an admin that creates
//! small topics. Abusive clients must not disrupt them.

use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::Io;
use testkit::TestRng;
use wire::protocol::ErrorCode;

use super::{NO_ROLL_MS, Swarm};
use crate::scripted_client::{ScriptedClient, Step};
use crate::sole_member::SoleMember;

/// Runs the only member of a group and checks that every heartbeat succeeds promptly.
pub(super) async fn run_member(swarm: Rc<Swarm>, io: Io, mut rng: TestRng) {
    let mut client = ScriptedClient::new(&io, swarm.address);
    let member = SoleMember::join(&mut client, &format!("group-{}", rng.below(1 << 20))).await;
    while !swarm.stopping.get() {
        let began = io.now();
        match member.heartbeat(&mut client).await {
            Some(ErrorCode::None) => swarm.record_latency("a Heartbeat", io.now().since(began)),
            Some(other) => swarm.violations.borrow_mut().push(format!("Heartbeat returned {other:?}")),
            None => {}
        }
        io.sleep(Duration::from_millis(rng.log_below(6))).await;
    }
    member.leave(&mut client).await;
}

/// Runs transactions and offset commits until the load phase ends.
pub(super) async fn transact(swarm: Rc<Swarm>, io: Io, mut rng: TestRng) {
    let mut client = ScriptedClient::new(&io, swarm.address);
    while !swarm.stopping.get() {
        client.run_step(&swarm.acked, Step::Transaction("hot", rng.one_in(2))).await;
        client.run_step(&swarm.acked, Step::Commit("hot", 1)).await;
        io.sleep(Duration::from_millis(rng.log_below(9))).await;
    }
}

/// Repeatedly creates and deletes a small topic and measures the latency.
pub(super) async fn change_topics(swarm: Rc<Swarm>, io: Io, mut rng: TestRng) {
    let mut client = ScriptedClient::new(&io, swarm.address);
    while !swarm.stopping.get() {
        for step in [Step::Create("brief", 1, NO_ROLL_MS), Step::Delete("brief")] {
            let began = io.now();
            client.run_step(&swarm.acked, step).await;
            if !swarm.was_full.get() {
                swarm.record_latency("creating or deleting a small topic", io.now().since(began));
            }
        }
        io.sleep(Duration::from_millis(rng.log_below(9))).await;
    }
}
