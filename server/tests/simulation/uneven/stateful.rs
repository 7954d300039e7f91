//! Well-behaved clients with state on the broker: group members, transactional producers and an admin that creates
//! small topics. Abusive clients must not disrupt them.

use std::rc::Rc;
use std::time::Duration;

use engine::io::Io;
use engine::protocol::ErrorCode;

use super::{STILL, Swarm};
use crate::alone::Alone;
use crate::caller::{Caller, Step};
use crate::chance::Chance;

/// Runs the only member of a group and checks that every heartbeat succeeds promptly.
pub(super) async fn take_part(swarm: Rc<Swarm>, io: Io, mut chance: Chance) {
    let mut caller = Caller::new(&io, swarm.address);
    let member = Alone::join(&mut caller, &format!("group-{}", chance.below(1 << 20))).await;
    while !swarm.stopping.get() {
        let began = io.now();
        match member.beat(&mut caller).await {
            Some(ErrorCode::None) => swarm.note("a Heartbeat", io.now().since(began)),
            Some(other) => swarm.late.borrow_mut().push(format!("Heartbeat returned {other:?}")),
            None => {}
        }
        io.sleep(Duration::from_millis(chance.log_below(6))).await;
    }
    member.leave(&mut caller).await;
}

/// Runs transactions and offset commits until the load phase ends.
pub(super) async fn transact(swarm: Rc<Swarm>, io: Io, mut chance: Chance) {
    let mut caller = Caller::new(&io, swarm.address);
    while !swarm.stopping.get() {
        caller.act(&swarm.known, Step::Transaction("hot", chance.one_in(2))).await;
        caller.act(&swarm.known, Step::Commit("hot", 1)).await;
        io.sleep(Duration::from_millis(chance.log_below(9))).await;
    }
}

/// Repeatedly creates and deletes a small topic and measures the latency.
pub(super) async fn change_topics(swarm: Rc<Swarm>, io: Io, mut chance: Chance) {
    let mut caller = Caller::new(&io, swarm.address);
    while !swarm.stopping.get() {
        for step in [Step::Create("brief", 1, STILL), Step::Delete("brief")] {
            let began = io.now();
            caller.act(&swarm.known, step).await;
            if !swarm.was_full.get() {
                swarm.note("creating or deleting a small topic", io.now().since(began));
            }
        }
        io.sleep(Duration::from_millis(chance.log_below(9))).await;
    }
}
