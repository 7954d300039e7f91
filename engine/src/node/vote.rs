//! Notices that this node should vote in the controller quorum but cannot, and restores the vote or tells the operator
//! how to.
//!
//! A vote belongs to a data directory, because an empty disk has forgotten the entries that the node acknowledged.
//! Restoring a vote takes two changes of the voters: the old directory is removed, then the new one is added. In
//! between, the metadata does not show that the node should vote. The node therefore expects a vote in either case:
//!
//! - This process has seen another directory hold the node's vote.
//! - The node is an initial voter or joins automatically, and its disk has never stored a Raft entry.
//!
//! A voter that an operator has removed meets neither condition, so it stays without a vote.

use std::cell::Cell;
use std::time::Duration;

use engine_control::controller::voters::AUTO_REPLACE_DISK;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_control::quorum::member::Member;
use engine_metadata::brokers::Voter;
use engine_runtime::io::WarningThrottle;
use wire::protocol::Uuid;

use super::core::Core;

/// Interval between checks of the vote, and between requests to restore it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between warnings about a missing vote.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// How long the automatic restoration may take before the first warning.
const AUTOMATIC_WARNING_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VoteState {
    /// The node votes, or is not meant to.
    Settled,
    /// The node became a voter at this metadata offset, but has not stored the Raft log up to there.
    Storing(i64),
    /// Another data directory holds the node's vote.
    LostDisk,
    /// The node should vote, but is not among the voters.
    NotAdded,
}

/// Tracks whether this node has the vote that it should have.
pub(super) struct Vote<'a> {
    core: &'a Core,
    member: &'a Member,
    /// The node's directory id and its address for other nodes.
    own: Voter,
    state: Cell<VoteState>,
}

impl<'a> Vote<'a> {
    /// Creates the tracker. The node must have caught up with the metadata, because older images may show old voters.
    pub(super) fn new(core: &'a Core, member: &'a Member, directory_id: Uuid, address: String) -> Vote<'a> {
        let config = core.config();
        let is_listed =
            config.cluster.as_ref().is_some_and(|it| it.joins_voters || it.controllers.contains_key(&config.node_id));
        let state = if is_listed && member.stored_index() == 0 { VoteState::NotAdded } else { VoteState::Settled };
        Vote { core, member, own: Voter { directory_id, address }, state: Cell::new(state) }
    }

    /// Returns true if the quorum cannot count on a vote that this node should have.
    pub(super) fn is_missing(&self) -> bool {
        self.update() != VoteState::Settled
    }

    fn joins_voters(&self) -> bool {
        self.core.config().cluster.as_ref().is_some_and(|cluster| cluster.joins_voters)
    }

    fn update(&self) -> VoteState {
        let image = self.member.image();
        let holder = image.voters.get(&self.core.config().node_id).map(|voter| voter.directory_id);
        let state = match (holder, self.state.get()) {
            (Some(holder), _) if holder != self.own.directory_id => VoteState::LostDisk,
            (Some(_), VoteState::LostDisk | VoteState::NotAdded) => VoteState::Storing(image.offset),
            (Some(_), unchanged) => unchanged,
            (None, VoteState::LostDisk | VoteState::NotAdded) => VoteState::NotAdded,
            (None, VoteState::Settled | VoteState::Storing(_)) => VoteState::Settled,
        };
        let is_stored = matches!(state, VoteState::Storing(offset) if self.member.stored_index() as i64 >= offset);
        self.state.set(if is_stored { VoteState::Settled } else { state });
        self.state.get()
    }

    /// Task that restores a missing vote if `controller.auto.replace.disk` is set, and otherwise logs the command.
    pub(super) async fn maintain(&self) {
        let (io, config) = (self.core.io(), self.core.config());
        let id = config.node_id;
        let is_automatic =
            self.joins_voters() || self.member.image().broker_values(&config.settings).boolean(AUTO_REPLACE_DISK);
        let mut warnings = None;
        loop {
            let (problem, remedy) = match self.update() {
                VoteState::LostDisk => {
                    ("its vote belongs to a previous disk", format!("`corelog cluster replace-disk {id}`"))
                }
                VoteState::NotAdded => (
                    "it is not one of the voters",
                    format!(
                        "`corelog cluster add-controller {id}`, or restart the node without its entry in --controllers"
                    ),
                ),
                VoteState::Settled | VoteState::Storing(_) => {
                    warnings = None;
                    io.sleep(CHECK_INTERVAL).await;
                    continue;
                }
            };
            let obstacle = if is_automatic { self.request_restoration().await.err() } else { Some(String::new()) };
            let delay = if is_automatic { AUTOMATIC_WARNING_DELAY } else { Duration::ZERO };
            let Some(obstacle) = obstacle else { continue };
            let warnings = warnings.get_or_insert_with(|| {
                let warnings = WarningThrottle::new(WARNING_INTERVAL);
                warnings.postpone(io.now() + delay);
                warnings
            });
            if warnings.admit(io.now()).is_some() {
                tracing::warn!(
                    "this node cannot vote in the controller quorum because {problem}, so do not stop another \
                     controller. {obstacle}To restore the vote, run {remedy}"
                );
            }
            io.sleep(CHECK_INTERVAL).await;
        }
    }

    /// Asks the active controller for the next step of the restoration, and waits until this node's metadata shows it.
    ///
    /// # Errors
    /// Sentences that explain why the step is not possible now.
    async fn request_restoration(&self) -> Result<(), String> {
        let before = self.member.image();
        let id = self.core.config().node_id;
        let request = match self.joins_voters() && !before.voters.contains_key(&id) {
            true => ControllerRequest::AddVoter(id, self.own.clone()),
            false => ControllerRequest::RestoreVote(id, self.own.clone()),
        };
        match self.member.request(self.core.io(), request).await {
            Some(ControllerReply::Done(Ok(()))) if self.member.image().voters != before.voters => Ok(()),
            Some(ControllerReply::Done(Err(error))) => {
                Err(format!("The automatic restoration is waiting: {} ", error.message.unwrap_or_default()))
            }
            _ => Err("The automatic restoration is waiting for the active controller. ".to_owned()),
        }
    }
}
