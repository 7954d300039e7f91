//! Detects that the metadata log of a Corelog source has stepped back, as after a restore (M26).
//!
//! Any broker passes DescribeQuorum to the active controller, which answers only after it has committed an entry in its
//! epoch. A later answer therefore never has a lower epoch or offset, whichever broker lags and whichever controller is
//! elected. The broker also delays the answer until its own metadata is as new, so the ACLs and configs that the round
//! then reads through that connection are current.
//!
//! The entries of a restart can bring a restored source beyond the stored offset. Its new epoch has then begun at an
//! offset that was committed before, which no election does.
//!
//! Invariant: the stored history is read before the source is asked, and the controller replaces only that value.

use std::time::Duration;

use anyhow::{Context, Result};
use engine_client::error::{check, code_of};
use engine_control::controller::mirrors::{MirrorChange, Term};
use engine_metadata::features;
use engine_metadata::mirrors::SourceHistory;
use engine_runtime::io::Instant;
use engine_runtime::version::Version;
use wire::protocol::ErrorCode;
use wire::protocol::messages::describe_quorum::{DescribeQuorumRequest, RequestPartitionData, RequestTopicData};

use super::brokers::SourceBrokers;
use super::{Runner, refused};
use crate::mirror::Mirroring;
use crate::mirror::admin::{ask_source, submit_one};
use crate::mirror::api::MirrorRequest;
use crate::mirror::source::{SourceConnection, describe};

/// The topic name by which DescribeQuorum refers to the metadata log.
const METADATA_TOPIC: &str = "__cluster_metadata";
/// How long a source that has denied the request is not asked again. Each denial is a line in its audit log.
const DENIAL_BACKOFF: Duration = Duration::from_mins(5);

/// The result of the comparison in one round.
pub(super) enum Verdict {
    /// Nothing shows a loss. That includes a source that has never reported its metadata log.
    Continues,
    SteppedBack,
    /// Holds a clause with the reason and the remedy.
    Unknown(String),
}

/// Returns the clause about a source that has stepped back, with the remedy.
pub(super) fn describe_step_back(mirror: &str) -> String {
    format!(
        "no ACLs, configs or group offsets are copied, because the source's metadata has returned to an older state, \
         as after a restore; keep this cluster's state with `failover` for all topics, or accept the source's with \
         `corelog mirror alter {mirror} --accept-source`"
    )
}

#[derive(Default)]
pub(super) struct HistoryChecker {
    /// When a source without a stored history last denied the request. `None` once it answers.
    denied_at: Option<Instant>,
}

impl HistoryChecker {
    /// Returns true if the mirror's user may not ask the source, so that no step back can be detected.
    pub(super) fn is_denied(&self) -> bool {
        self.denied_at.is_some()
    }

    /// Compares the source's controller with the stored history, and stores the result.
    pub(super) async fn check(&mut self, runner: &Runner, brokers: &mut SourceBrokers, term: &Term) -> Verdict {
        let mirroring = &runner.mirroring;
        // Unlike the shard's image, this one has every change that the controller has confirmed to the runner.
        let before = mirroring.core.image().mirrors.histories.get(&runner.name).copied();
        if before.is_some_and(|it| it.has_stepped_back) {
            return Verdict::SteppedBack;
        }
        let now = mirroring.io().now();
        if before.is_none() && self.denied_at.is_some_and(|at| now.since(at) < DENIAL_BACKOFF) {
            return Verdict::Continues;
        }
        self.denied_at = None;
        let answer = brokers.call(None, async |connection| {
            if before.is_none() && !connection.is_corelog() {
                return Ok(None);
            }
            let found = ask_history(mirroring, connection, before).await;
            // Another broker may still reach the controller.
            connection.is_usable &= found.as_ref().err().is_none_or(is_denial);
            found.map(Some)
        });
        let found = match answer.await {
            Ok(Some(found)) => found,
            Ok(None) => return Verdict::Continues,
            Err(error) if before.is_none() && is_denial(&error) => {
                self.denied_at = Some(now);
                return Verdict::Continues;
            }
            Err(error) => return unknown(&error.context("the source's active controller cannot be asked")),
        };
        if features::version(&mirroring.image()) < Version::V4 {
            return Verdict::Continues;
        }
        let after = before.map_or(found, |before| before.followed_by(found));
        let stored = submit_one(mirroring, &runner.name, MirrorChange::History(term.clone(), before, after)).await;
        match stored {
            _ if after.has_stepped_back => Verdict::SteppedBack,
            Ok(()) => Verdict::Continues,
            Err(error) => unknown(&refused(error).context("the source's metadata offset cannot be stored")),
        }
    }
}

fn is_denial(error: &anyhow::Error) -> bool {
    code_of(error) == Some(ErrorCode::ClusterAuthorizationFailed)
}

fn unknown(error: &anyhow::Error) -> Verdict {
    Verdict::Unknown(format!("ACLs, configs and group offsets wait, because {}", describe(error)))
}

/// Returns the source's current history. That has stepped back if a later epoch has replaced entries of `before`.
async fn ask_history(
    mirroring: &Mirroring,
    connection: &mut SourceConnection,
    before: Option<SourceHistory>,
) -> Result<SourceHistory> {
    let found = ask_controller(connection).await?;
    let Some(before) = before.filter(|before| found.epoch > before.epoch) else { return Ok(found) };
    let (epoch, start): (i64, i64) = match ask_source(mirroring, connection, &MirrorRequest::EpochStart).await {
        // The source can run a release that does not know the request.
        Err(error) if code_of(&error) == Some(ErrorCode::InvalidRequest) => return Ok(found),
        answer => answer?,
    };
    Ok(SourceHistory { has_stepped_back: epoch > before.epoch.into() && start < before.offset, ..found })
}

async fn ask_controller(connection: &mut SourceConnection) -> Result<SourceHistory> {
    let partitions = vec![RequestPartitionData { partition_index: 0 }];
    let topics = vec![RequestTopicData { topic_name: METADATA_TOPIC.into(), partitions }];
    let frame = connection.exchange(&DescribeQuorumRequest { topics }, 0).await?;
    connection.read::<DescribeQuorumRequest<'_>, _>(&frame, |response| {
        check(response.error_code)?;
        let quorum = response.topics.first().and_then(|topic| topic.partitions.first());
        let quorum = quorum.context("the response has no quorum")?;
        check(quorum.error_code)?;
        Ok(SourceHistory { epoch: quorum.leader_epoch, offset: quorum.high_watermark, has_stepped_back: false })
    })
}
