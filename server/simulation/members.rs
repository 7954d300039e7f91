//! Behaviour shared by members of both group protocols: consuming assigned partitions and committing positions.
//!
//! A member starts a newly assigned partition at the group's committed offset and commits only increasing positions. It
//! stops after losing the response to a commit or heartbeat, so that request may still arrive but no later one follows.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_runtime::io::Io;
use testkit::TestRng;
use wire::protocol::ErrorCode;

use crate::clients::Topic;
use crate::connection::ConnectionLost;
use crate::offsets::{Committer, commit, committed};
use crate::readers::{fetch, random_fetch_options};
use crate::shared::{ReconnectingClient, Shared, is_transient};

/// The group of the classic protocol.
pub(crate) const CLASSIC: &str = "classic";
/// The group of KIP-848.
pub(crate) const CONSUMER: &str = "consumer";

/// The reason a membership ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MembershipEnd {
    /// The member left, or the coordinator removed it.
    Removed,
    /// A response was lost, so the member's state at the coordinator is unknown.
    Lost,
}

impl From<ConnectionLost> for MembershipEnd {
    fn from(_: ConnectionLost) -> MembershipEnd {
        MembershipEnd::Lost
    }
}

/// A group member of either protocol.
pub(crate) struct Member {
    pub(crate) connection: ReconnectingClient,
    pub(crate) rng: TestRng,
    pub(crate) topic: Topic,
    pub(crate) committer: Committer,
    /// (position, readable end offset) for each assigned partition.
    pub(crate) positions: BTreeMap<i32, (i64, i64)>,
}

impl Member {
    pub(crate) fn new(shared: Rc<Shared>, io: Io, rng: TestRng, topic: Topic, group: &'static str) -> Member {
        let committer = Committer { group, member: String::new(), generation: -1 };
        Member {
            connection: ReconnectingClient::for_group(shared, io, group),
            rng,
            topic,
            committer,
            positions: BTreeMap::new(),
        }
    }

    /// Starts newly assigned partitions at the group's committed offsets.
    pub(crate) async fn init_positions(&mut self, partitions: &[i32]) -> Result<(), MembershipEnd> {
        if partitions.is_empty() {
            return Ok(());
        }
        for _ in 0..20 {
            let (connection, rng) = (&mut self.connection, &mut self.rng);
            let reported = committed(connection, rng, &self.topic, self.committer.group, partitions).await?;
            if let Some(offsets) = reported {
                let positions = partitions.iter().zip(offsets).map(|(at, offset)| (*at, (offset.max(0), 0)));
                self.positions.extend(positions);
                return Ok(());
            }
            self.connection.pause(20).await;
        }
        Err(MembershipEnd::Lost)
    }

    /// Advances in one assigned partition and commits the position. For `newest`, see `checker::Groups::accepted`.
    pub(crate) async fn consume(&mut self, newest: i32) -> Result<ErrorCode, MembershipEnd> {
        let owned: Vec<i32> = self.positions.keys().copied().collect();
        if owned.is_empty() {
            return Ok(ErrorCode::None);
        }
        let partition = *self.rng.pick(&owned);
        let (position, mut end) = self.positions[&partition];
        if position >= end {
            let options = random_fetch_options(&mut self.rng);
            end = match self.connection.shared.is_cluster() {
                // In cluster workloads, other clients do the fetching.
                true => i64::MAX,
                false => fetch(&mut self.connection, &self.topic, partition, position, options).await?.end,
            };
            self.positions.insert(partition, (position, end));
        }
        if position >= end {
            return Ok(ErrorCode::None);
        }
        let position = position + self.rng.between(1, 4).min((end - position) as u64) as i64;
        self.positions.insert(partition, (position, end));
        let reported =
            commit(&mut self.connection, &self.topic, &self.committer, (partition, position), newest).await?;
        Ok(if is_transient(reported) { ErrorCode::None } else { reported })
    }

    /// Commits an old offset under an old generation.
    pub(crate) async fn commit_stale(&mut self, generation: i32, newest: i32) -> Result<(), MembershipEnd> {
        let Some((partition, (position, _))) = self.positions.first_key_value().map(|(at, found)| (*at, *found)) else {
            return Ok(());
        };
        self.commit_stale_at((partition, position), generation, newest).await
    }

    /// Commits an offset at or below `position` under an old generation. The broker must reject it.
    pub(crate) async fn commit_stale_at(
        &mut self,
        (partition, position): (i32, i64),
        generation: i32,
        newest: i32,
    ) -> Result<(), MembershipEnd> {
        let stale = Committer { generation, ..self.committer.clone() };
        let offset = position.saturating_sub(self.rng.log_below(4) as i64).max(0);
        self.connection.shared.count("stale commits");
        commit(&mut self.connection, &self.topic, &stale, (partition, offset), newest).await?;
        Ok(())
    }

    /// Spawns a task that sends one more commit, after a delay, in the name of this stopped member.
    pub(crate) fn spawn_zombie_commit(&mut self, newest: impl Fn(&Shared) -> i32 + 'static) {
        let (shared, io) = (self.connection.shared.clone(), self.connection.io.clone());
        let Some((partition, (position, end))) = self.positions.pop_first() else { return };
        if position >= end {
            return;
        }
        let (topic, committer) = (self.topic.clone(), self.committer.clone());
        let mut connection = ReconnectingClient::for_group(shared.clone(), io.clone(), committer.group);
        let delay_ms = self.rng.log_below(13);
        shared.count("zombies");
        shared.clone().run(&io, async move {
            connection.pause(delay_ms).await;
            let newest = newest(&shared);
            let _ = commit(&mut connection, &topic, &committer, (partition, position + 1), newest).await;
        });
    }
}
