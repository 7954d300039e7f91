//! Behaviour shared by members of both group protocols: consuming assigned partitions and committing positions.
//!
//! A member starts a newly assigned partition at the group's committed offset and commits only increasing positions. It
//! stops after losing the response to a commit or heartbeat, so that request may still arrive but no later one follows.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine::io::Io;
use engine::protocol::ErrorCode;

use crate::chance::Chance;
use crate::clients::Topic;
use crate::connection::Lost;
use crate::offsets::{Committer, commit, committed};
use crate::readers::{draw_how, fetch};
use crate::shared::{Line, Shared, may_pass};

/// The group of the classic protocol.
pub(crate) const CLASSIC: &str = "classic";
/// The group of KIP-848.
pub(crate) const CONSUMER: &str = "consumer";

/// The reason a membership ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gone {
    /// The member left, or the coordinator removed it.
    Out,
    /// A response was lost, so the member's state at the coordinator is unknown.
    Lost,
}

impl From<Lost> for Gone {
    fn from(_: Lost) -> Gone {
        Gone::Lost
    }
}

/// A group member of either protocol.
pub(crate) struct Member {
    pub(crate) line: Line,
    pub(crate) chance: Chance,
    pub(crate) topic: Topic,
    pub(crate) committer: Committer,
    /// (position, readable end offset) for each assigned partition.
    pub(crate) positions: BTreeMap<i32, (i64, i64)>,
}

impl Member {
    pub(crate) fn new(shared: Rc<Shared>, io: Io, chance: Chance, topic: Topic, group: &'static str) -> Member {
        let committer = Committer { group, member: String::new(), generation: -1 };
        Member { line: Line::of_group(shared, io, group), chance, topic, committer, positions: BTreeMap::new() }
    }

    /// Starts newly assigned partitions at the group's committed offsets.
    pub(crate) async fn begin(&mut self, partitions: &[i32]) -> Result<(), Gone> {
        if partitions.is_empty() {
            return Ok(());
        }
        for _ in 0..20 {
            let (line, chance) = (&mut self.line, &mut self.chance);
            let told = committed(line, chance, &self.topic, self.committer.group, partitions).await?;
            if let Some(offsets) = told {
                let positions = partitions.iter().zip(offsets).map(|(at, offset)| (*at, (offset.max(0), 0)));
                self.positions.extend(positions);
                return Ok(());
            }
            self.line.pause(20).await;
        }
        Err(Gone::Lost)
    }

    /// Advances in one assigned partition and commits the position. For `newest`, see `checker::Groups::accepted`.
    pub(crate) async fn consume(&mut self, newest: i32) -> Result<ErrorCode, Gone> {
        let mine: Vec<i32> = self.positions.keys().copied().collect();
        if mine.is_empty() {
            return Ok(ErrorCode::None);
        }
        let partition = *self.chance.pick(&mine);
        let (position, mut end) = self.positions[&partition];
        if position >= end {
            let how = draw_how(&mut self.chance);
            end = match self.line.shared.is_of_cluster() {
                // In cluster workloads, other clients do the fetching.
                true => i64::MAX,
                false => fetch(&mut self.line, &self.topic, partition, position, how).await?.end,
            };
            self.positions.insert(partition, (position, end));
        }
        if position >= end {
            return Ok(ErrorCode::None);
        }
        let position = position + self.chance.between(1, 4).min((end - position) as u64) as i64;
        self.positions.insert(partition, (position, end));
        let told = commit(&mut self.line, &self.topic, &self.committer, (partition, position), newest).await?;
        Ok(if may_pass(told) { ErrorCode::None } else { told })
    }

    /// Commits an old offset under an old generation.
    pub(crate) async fn commit_late(&mut self, generation: i32, newest: i32) -> Result<(), Gone> {
        let Some((partition, (position, _))) = self.positions.first_key_value().map(|(at, found)| (*at, *found)) else {
            return Ok(());
        };
        let late = Committer { generation, ..self.committer.clone() };
        let offset = position.saturating_sub(self.chance.log_below(4) as i64).max(0);
        self.line.shared.count("stale commits");
        commit(&mut self.line, &self.topic, &late, (partition, offset), newest).await?;
        Ok(())
    }

    /// Spawns a task that sends one more commit, after a delay, in the name of this stopped member.
    pub(crate) fn haunt(&mut self, newest: impl Fn(&Shared) -> i32 + 'static) {
        let (shared, io) = (self.line.shared.clone(), self.line.io.clone());
        let Some((partition, (position, end))) = self.positions.pop_first() else { return };
        if position >= end {
            return;
        }
        let (topic, committer) = (self.topic.clone(), self.committer.clone());
        let mut line = Line::of_group(shared.clone(), io.clone(), committer.group);
        let late = self.chance.log_below(13);
        shared.count("zombies");
        shared.clone().run(&io, async move {
            line.pause(late).await;
            let newest = newest(&shared);
            let _ = commit(&mut line, &topic, &committer, (partition, position + 1), newest).await;
        });
    }
}
