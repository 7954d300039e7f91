//! Finds a cluster through `controller.quorum.bootstrap.servers` (KIP-853), which lists addresses without node ids.
//!
//! [`Discovery`] learns the ids, which then serve as address hints (rule F9). [`Witnesses`] keeps the initial voters
//! from forming a second cluster beside one that those servers have, or could form (rule F10). The rules are specified
//! in `engine/model/src/dynamic_quorum.rs`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use engine_runtime::io::Io;
use engine_runtime::link::frame::Sender;
use engine_runtime::link::peers::Peers;
use wire::protocol::Uuid;

use super::bootstrap::{Hello, Identity};
use super::message::Message;

/// The pause between two attempts to identify one server.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The nodes at the bootstrap servers.
#[derive(Default)]
pub(super) struct Discovery {
    /// The other processes that last responded at each server, with their addresses.
    found: RefCell<BTreeMap<String, Vec<(Sender, String)>>>,
    has_changed: Cell<bool>,
}

impl Discovery {
    /// Task that identifies the nodes at `server` whenever `is_needed` returns true. Never returns.
    pub(super) async fn probe(&self, io: &Io, peers: &Peers<Message>, server: &str, is_needed: impl Fn() -> bool) {
        loop {
            if is_needed()
                && let Ok(mut nodes) = peers.identify(server).await
            {
                nodes.retain(|(node, _)| node.incarnation != peers.identity().incarnation);
                let before = self.found.borrow_mut().insert(server.to_owned(), nodes.clone());
                self.has_changed.update(|has_changed| has_changed || before != Some(nodes));
            }
            io.sleep(PROBE_INTERVAL).await;
        }
    }

    /// Returns true if [`Discovery::nodes`] may have changed since the last call.
    pub(super) fn take_change(&self) -> bool {
        self.has_changed.take()
    }

    /// Returns the id and the address of each node.
    pub(super) fn nodes(&self) -> Vec<(i32, String)> {
        self.found.borrow().values().flatten().map(|(node, address)| (node.node_id, address.clone())).collect()
    }

    /// Returns the ids of the nodes at all `servers`.
    ///
    /// # Errors
    /// The first server that has never responded.
    pub(super) fn all_ids<'s>(&self, servers: &'s [String]) -> Result<Vec<i32>, &'s str> {
        if planted!(BootstrapWithoutWitnesses) {
            return Ok(Vec::new());
        }
        match servers.iter().find(|server| !self.found.borrow().contains_key(*server)) {
            Some(silent) => Err(silent),
            None => Ok(self.nodes().into_iter().map(|(id, _)| id).collect()),
        }
    }
}

/// Collects the confirmations that the initiator needs before it begins to form a cluster.
///
/// A *witness* is a bootstrap server that is not an initial voter. Each must confirm in two consecutive rounds, with
/// the same directory, that it has no cluster and will not form one. All were then empty at the same time.
pub(super) struct Witnesses {
    round: u64,
    /// The directory ids in the previous round and in this one.
    previous: Option<BTreeMap<i32, Uuid>>,
    current: BTreeMap<i32, Uuid>,
    /// A witness that is an initial voter according to its own list.
    rival: Option<i32>,
}

impl Witnesses {
    pub(super) fn new(round: u64) -> Witnesses {
        Witnesses { round, previous: None, current: BTreeMap::new(), rival: None }
    }

    /// Returns the id that the initiator's hellos to the witnesses carry.
    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Returns the round that the empty node `own` must confirm in reply to `hello`, if it is that sender's witness.
    pub(super) fn round_to_confirm(hello: &Hello, own: &Identity) -> Option<u64> {
        hello.round.filter(|_| hello.bootstrap.is_none() && !hello.identity.controllers.contains(&own.node_id))
    }

    pub(super) fn on_hello(&mut self, hello: &Hello) {
        let Identity { node_id, directory_id, controllers } = &hello.identity;
        if hello.echo != Some(self.round) || hello.bootstrap.is_some() {
            return;
        }
        if controllers.contains(node_id) {
            self.rival = Some(*node_id);
        } else {
            self.rival.take_if(|rival| rival == node_id);
            self.current.insert(*node_id, *directory_id);
        }
    }

    /// Returns true once the nodes `ids` have confirmed twice. Begins a round with the id `next_round` when one ends.
    pub(super) fn have_confirmed(&mut self, ids: &[i32], next_round: impl FnOnce() -> u64) -> bool {
        if ids.is_empty() {
            return true;
        }
        if !ids.iter().all(|id| self.current.contains_key(id)) {
            return false;
        }
        let current = std::mem::take(&mut self.current);
        self.round = next_round();
        self.previous.replace(current.clone()) == Some(current)
    }

    /// Describes why the nodes `ids` have not confirmed.
    pub(super) fn wait_reason(&self, ids: &[i32]) -> String {
        match self.rival {
            Some(node) => format!(
                "cluster bootstrap is blocked, because node {node} is also set up to form a cluster. Format only one \
                 node with --standalone and the others with --no-initial-controllers, or all with the same \
                 --initial-controllers"
            ),
            None => format!("cluster bootstrap is waiting for the nodes {ids:?} to confirm that they have no cluster"),
        }
    }
}
