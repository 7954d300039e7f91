//! Members of a KIP-848 group: they send ConsumerGroupHeartbeat and reconcile their assignment.
//!
//! A member owns a partition from the response that assigns it until the member acknowledges its revocation, leaves or
//! is fenced, or until its session may have expired.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use checker::Partition;
use engine_runtime::io::Io;
use wire::protocol::ErrorCode;
use wire::protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, RequestTopicPartitions,
};

use crate::clients::error;
use crate::members::{CONSUMER, Member, MembershipEnd};
use crate::shared::{Shared, is_transient, partition_key_of};

/// The value of `group.consumer.session.timeout.ms`.
pub(crate) const SESSION_MS: u64 = 1_500;
/// Rebalance timeout. It exceeds the session timeout, so a member learns of a revocation before it can be removed for
/// ignoring it.
const REBALANCE_MS: i32 = 6_000;
/// The member epoch that requests to join.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

/// Runs one group member after another until the workload stops.
pub(crate) async fn run_member(shared: Rc<Shared>, io: Io, number: u64) {
    let mut rng = shared.rng(0x800 + number);
    let topic = shared.topic(&io).await;
    while !shared.is_stopping() {
        let member_rng = shared.rng(0x80_0000 + shared.next_number());
        let mut member = Member::new(shared.clone(), io.clone(), member_rng, topic.clone(), CONSUMER);
        member.committer.member = format!("member-{}", shared.next_number());
        member.committer.generation = JOIN_EPOCH;
        let reason = member.run().await;
        tracing::debug!(member = member.committer.member, ?reason, "consumer group member stopped");
        shared.groups.borrow_mut().leaves(CONSUMER, &member.committer.member);
        if rng.one_in(2) {
            let epoch = member.committer.generation;
            member.spawn_zombie_commit(move |_| epoch);
        }
        member.connection.pause(rng.log_below(10)).await;
    }
}

impl Member {
    async fn run(&mut self) -> MembershipEnd {
        loop {
            if let Err(reason) = self.step().await {
                return reason;
            }
        }
    }

    async fn step(&mut self) -> Result<(), MembershipEnd> {
        let shared = self.connection.shared.clone();
        if shared.is_stopping() || self.rng.one_in(80) {
            shared.groups.borrow_mut().leaves(CONSUMER, &self.committer.member);
            self.heartbeat(LEAVE_EPOCH, None).await?;
            return Err(MembershipEnd::Removed);
        }
        let before = self.committer.generation;
        let owned: BTreeSet<i32> = self.positions.keys().copied().collect();
        let positions = self.positions.clone();
        let is_full_heartbeat = before == JOIN_EPOCH || self.rng.one_in(3);
        let assigned = self.heartbeat(before, is_full_heartbeat.then_some(&owned)).await?;
        if let Some(assigned) = assigned {
            self.reconcile(assigned).await?;
        }
        let epoch = self.committer.generation;
        // The older epoch stays valid for the partitions that the member has kept (KIP-1251), but not for the others.
        let revoked = positions.into_iter().find(|(at, _)| !self.positions.contains_key(at));
        if let Some((partition, (position, _))) = revoked.filter(|_| before < epoch) {
            self.commit_stale_at((partition, position), before, epoch).await?;
        }
        for _ in 0..self.rng.below(5) {
            match self.consume(epoch).await? {
                // The next heartbeat returns the new member epoch.
                ErrorCode::None | ErrorCode::StaleMemberEpoch => {}
                _ => return Err(MembershipEnd::Removed),
            }
        }
        match self.rng.below(100) {
            0 => Err(MembershipEnd::Removed), // without notifying the coordinator
            1 => {
                self.connection.pause(2 * SESSION_MS).await;
                Ok(())
            }
            _ => {
                self.connection.pause(self.rng.between(20, 400)).await;
                Ok(())
            }
        }
    }

    /// Converges on the assignment `wanted`: starts new partitions, and revokes the others with an immediate heartbeat.
    async fn reconcile(&mut self, wanted: BTreeSet<i32>) -> Result<(), MembershipEnd> {
        let mut wanted = wanted;
        loop {
            let revoked: BTreeSet<i32> = self.positions.keys().copied().filter(|at| !wanted.contains(at)).collect();
            let new: Vec<i32> = wanted.iter().copied().filter(|at| !self.positions.contains_key(at)).collect();
            self.init_positions(&new).await?;
            if revoked.is_empty() {
                return Ok(());
            }
            // Sometimes finish pending work before revoking.
            if self.rng.one_in(2) {
                let epoch = self.committer.generation;
                self.consume(epoch).await?;
                self.connection.pause(self.rng.log_below(8)).await;
            }
            self.positions.retain(|at, _| !revoked.contains(at));
            let partition_ids: BTreeSet<Partition> =
                revoked.iter().map(|at| partition_key_of(&self.topic, *at)).collect();
            let shared = self.connection.shared.clone();
            shared.groups.borrow_mut().revokes(CONSUMER, &self.committer.member, |at| partition_ids.contains(&at));
            let owned = self.positions.keys().copied().collect();
            match self.heartbeat(self.committer.generation, Some(&owned)).await? {
                Some(assigned) => wanted = assigned,
                None => return Ok(()),
            }
        }
    }

    /// Sends a heartbeat, optionally with the owned partitions. Returns the new assignment, if the response has one.
    async fn heartbeat(
        &mut self,
        epoch: i32,
        owned: Option<&BTreeSet<i32>>,
    ) -> Result<Option<BTreeSet<i32>>, MembershipEnd> {
        let shared = self.connection.shared.clone();
        let of_topic = |owned: &BTreeSet<i32>| match owned.is_empty() {
            true => Vec::new(),
            false => {
                vec![RequestTopicPartitions { topic_id: self.topic.id, partitions: owned.iter().copied().collect() }]
            }
        };
        let request = ConsumerGroupHeartbeatRequest {
            group_id: CONSUMER.into(),
            member_id: self.committer.member.clone().into(),
            member_epoch: epoch,
            rebalance_timeout_ms: if epoch == JOIN_EPOCH || owned.is_some() { REBALANCE_MS } else { -1 },
            subscribed_topic_names: (epoch == JOIN_EPOCH || owned.is_some())
                .then(|| vec![self.topic.name.clone().into()]),
            topic_partitions: owned.map(of_topic),
            ..Default::default()
        };
        loop {
            let sent = self.connection.io.now();
            let reply = self.connection.request(&request, 1).await?;
            let response: ConsumerGroupHeartbeatResponse<'_> = reply.message();
            match error(response.error_code) {
                ErrorCode::None if epoch == LEAVE_EPOCH => return Ok(None),
                ErrorCode::None => {
                    self.committer.generation = response.member_epoch;
                    let assigned = response.assignment.as_ref().map(|assigned| {
                        assigned.topic_partitions.iter().flat_map(|topic| topic.partitions.iter().copied()).collect()
                    });
                    let now = self.connection.io.now();
                    let until = sent + Duration::from_millis(SESSION_MS);
                    let mut owned: BTreeSet<i32> = self.positions.keys().copied().collect();
                    owned.extend(assigned.iter().flatten());
                    tracing::debug!(
                        member = self.committer.member,
                        epoch = response.member_epoch,
                        ?assigned,
                        "heartbeat"
                    );
                    let owned = owned.into_iter().map(|at| partition_key_of(&self.topic, at)).collect();
                    shared.groups.borrow_mut().owns(CONSUMER, &self.committer.member, &owned, now.0, until.0);
                    return Ok(assigned);
                }
                other if is_transient(other) => self.connection.pause(20).await,
                other => {
                    tracing::debug!(member = self.committer.member, ?other, "heartbeat rejected");
                    return Err(MembershipEnd::Removed);
                }
            }
        }
    }
}
