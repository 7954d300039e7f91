//! Decides when the topics of a promotion can be sealed without the loss of a record (M19).
//!
//! All topics that are being promoted are sealed together, so a transaction over several of them stays whole.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use engine_client::metadata::{EARLIEST, LATEST};
use engine_control::controller::mirrors::{MirrorChange, Term};
use engine_metadata::MetadataImage;
use engine_metadata::mirrors::Phase;
use engine_runtime::io::Instant;
use engine_storage::log::PartitionId;
use engine_storage::shard::message::MirrorProgress;
use wire::protocol::Uuid;

use super::acls::SourceAcls;
use super::brokers::{Found, Lookup, SourceBrokers};
use super::survey::{Survey, Trust, has_deleted_records};
use super::topics::{self, CopiedTopics};
use super::{Runner, own_topic, refused};
use crate::mirror::admin::submit_one;
use crate::mirror::configs::SourceConfigs;
use crate::mirror::progress;
use crate::mirror::source::{SourceMetadata, describe};

/// How long the source must stay unchanged. Its brokers learn of a fence at different times.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// The remedy for a log that ends with a gap (M4), and the most missing offsets for which it is given.
const GAP_HINT: &str = "; if this lasts, its log ends with offsets that Fetch does not return, so end the open \
                        transactions there, or write one more record to that partition";
const MAX_HINTED_GAP: i64 = 16;

/// A state in which the source accepts no more records.
#[derive(PartialEq, Eq)]
struct Settled {
    /// The id of each topic's promotion.
    promotions: BTreeMap<Uuid, i64>,
    /// The leader epoch and the end offset of each partition on the source.
    ends: BTreeMap<PartitionId, (i32, i64)>,
}

/// The results of the round's earlier steps, on which a promotion depends.
pub(super) struct Prerequisites<'a> {
    pub metadata: &'a SourceMetadata,
    pub survey: &'a Survey,
    pub topics: &'a CopiedTopics,
    /// A clause that says why the source's ACLs are not all in force here.
    pub acl_problem: Option<String>,
}

#[derive(Default)]
pub(super) struct Promotion {
    /// The state that every round has found, and when the mirror first had all its records. A later change of a local
    /// leader delays the seal, but says nothing about the source, so it keeps that time.
    settled: Option<(Settled, Instant)>,
    /// The round in which that state had lasted for [`QUIET_TIME`].
    quiet_round: Option<(u32, u32)>,
}

impl Promotion {
    /// Takes the next step. Returns a clause that says what the promotion waits for, or `None` if there is none.
    pub(super) async fn advance(
        &mut self,
        runner: &Runner,
        brokers: &mut SourceBrokers,
        term: &Term,
        prerequisites: &Prerequisites<'_>,
    ) -> Option<String> {
        let mirroring = &runner.mirroring;
        let image = mirroring.image();
        let promotions = BTreeMap::from_iter(image.mirrors.topics_of(&runner.name).filter_map(|(topic_id, it)| {
            if let Phase::Promoting { id, .. } = it.phase { Some((topic_id, id)) } else { None }
        }));
        if promotions.is_empty() {
            *self = Promotion::default();
            return None;
        }
        let before = self.settled.take();
        if planted!(MirrorPromotesOnOldWatermark)
            && let Some((settled, since)) = before
        {
            return self.seal_when_due(runner, term, settled, since).await;
        }
        match inspect(runner, &image, brokers, prerequisites, promotions).await {
            Ok((settled, local_obstacle)) => {
                let since = before.filter(|(before, _)| *before == settled).map(|(_, since)| since);
                self.quiet_round.take_if(|_| since.is_none());
                if local_obstacle.is_some() {
                    self.settled = since.map(|since| (settled, since));
                    return local_obstacle;
                }
                self.seal_when_due(runner, term, settled, since.unwrap_or(mirroring.io().now())).await
            }
            Err(error) => {
                *self = Promotion::default();
                Some(describe(&error))
            }
        }
    }

    async fn seal_when_due(
        &mut self,
        runner: &Runner,
        term: &Term,
        settled: Settled,
        since: Instant,
    ) -> Option<String> {
        let io = runner.mirroring.io();
        let promotions = settled.promotions.clone();
        self.settled = Some((settled, since));
        if io.now().since(since) < QUIET_TIME {
            return Some(format!("the source must stay unchanged for {} seconds", QUIET_TIME.as_secs()));
        }
        let quiet_round = *self.quiet_round.get_or_insert(runner.findings.borrow().round);
        if runner.findings.borrow().offsets_round <= quiet_round {
            let cause = runner.findings.borrow().obstacle.as_ref().map(|clause| format!(", but {clause}"));
            return Some(format!("a last round must copy the group offsets{}", cause.unwrap_or_default()));
        }
        let change = MirrorChange::Seal(term.clone(), promotions, io.wall_clock_ms());
        submit_one(&runner.mirroring, &runner.name, change).await.err().map(|error| describe(&refused(error)))
    }
}

fn offset_of<T: Copy>((offsets, error): &Found<T>, lookup: &Lookup<'_>) -> Result<T> {
    offsets.get(&lookup.id).copied().with_context(|| {
        let reason = error.as_ref().map_or("it has no leader".to_owned(), describe);
        format!("cannot read the source's offsets of {}-{}: {reason}", lookup.topic, lookup.id.partition)
    })
}

/// Returns the state of the source, and a clause with the first reason why the copies are not known to be complete.
/// Fails with any other obstacle.
async fn inspect(
    runner: &Runner,
    image: &MetadataImage,
    brokers: &mut SourceBrokers,
    Prerequisites { metadata, survey, topics, acl_problem }: &Prerequisites<'_>,
    promotions: BTreeMap<Uuid, i64>,
) -> Result<(Settled, Option<String>)> {
    let is_paused = runner.mirror(image).is_some_and(|mirror| mirror.settings.is_paused);
    ensure!(!is_paused, "the mirror is paused; run `corelog mirror alter {} --resume`", runner.name);
    let is_final = runner.mirror(image).is_some_and(|mirror| mirror.is_final);
    if let Some(name) = metadata.topics.keys().find(|it| is_final && own_topic(image, &runner.name, it).is_none()) {
        bail!(
            "the source's topic {name} has no copy; cancel the promotion, and then let the mirror copy the topic, or \
             add it to --exclude-topics"
        );
    }
    let mut lookups = Vec::new();
    let mut to_fence = Vec::new();
    for id in promotions.keys() {
        let local = &image.topics[id];
        let name = local.name.as_str();
        let mirrored = &image.mirrors.topics[id];
        if let Some((id, _)) = image.mirrors.positions_of(*id).find(|(_, position)| position.stop.is_some()) {
            bail!("{name}-{} has stopped; use `failover` for its topic, or cancel and `resync`", id.partition);
        }
        let source =
            metadata.topics.get(name).and_then(|it| it.as_ref().ok()).filter(|it| it.is_topic(mirrored.source_id));
        let source = source.with_context(|| format!("the source does not have the topic {name}"))?;
        ensure!(source.leaders.len() == local.partitions.len(), "the topic {name} has other partitions on the source");
        if let Some(reason) = topics.failures.get(name) {
            bail!("the topic {name} has other configs than on the source: {reason}");
        }
        lookups.extend(Lookup::all(image, *id, source));
        to_fence.extend(matches!(mirrored.phase, Phase::Promoting { needs_fence: true, .. }).then_some(name));
    }
    if let Some(problem) = survey.damage.as_ref().or(acl_problem.as_ref()) {
        bail!("{problem}");
    }
    check_fences(runner, brokers, &to_fence).await?;
    let starts = brokers.list_offsets(&lookups, EARLIEST, false).await;
    let stable_ends = brokers.list_offsets(&lookups, LATEST, true).await;
    let high_watermarks = brokers.list_offsets(&lookups, LATEST, false).await;
    let log_ends = brokers.epoch_ends(&lookups).await;
    let progress = progress::ask(&runner.mirroring, image, lookups.iter().map(|it| it.id)).await;
    let mut ends = BTreeMap::new();
    let mut local_obstacle = None;
    for lookup in &lookups {
        let high_watermark = offset_of(&high_watermarks, lookup)?;
        // A source that is itself a copy reports no log end.
        let end = Some(offset_of(&log_ends, lookup)?.1).filter(|end| *end < i64::MAX).unwrap_or(-1).max(high_watermark);
        let stable_end = offset_of(&stable_ends, lookup)?;
        let start = offset_of(&starts, lookup)?;
        let local = progress.get(&lookup.id);
        // The start of an open transaction may be an offset that cannot be copied yet (M4).
        ensure!(
            stable_end >= end || local.is_some_and(|local| local.committed_end < stable_end),
            "{}-{} has an open transaction on the source",
            lookup.topic,
            lookup.id.partition
        );
        local_obstacle = local_obstacle.or_else(|| check_copy(image, lookup, local, start..end).err());
        ends.insert(lookup.id, (lookup.leader.1, end));
    }
    let mut local_obstacle = local_obstacle.as_ref().map(describe);
    if local_obstacle.is_none() && survey.trust != Trust::Everything {
        let clause = "the ACLs and configs wait until every partition has been compared with the source";
        local_obstacle = Some(survey.history_problem.as_deref().unwrap_or(clause).to_owned());
    }
    Ok((Settled { promotions, ends }, local_obstacle))
}

/// Checks that the `local` leader has committed exactly the offsets that the `source` has.
fn check_copy(
    image: &MetadataImage,
    lookup: &Lookup<'_>,
    local: Option<&MirrorProgress>,
    source: Range<i64>,
) -> Result<()> {
    let name = || format!("{}-{}", lookup.topic, lookup.id.partition);
    let local = local.with_context(|| format!("{} has no local leader", name()))?;
    let missing = source.end.saturating_sub(local.end);
    ensure!(
        missing <= 0,
        "the source has records of {} that are not copied yet{}",
        name(),
        if missing <= MAX_HINTED_GAP { GAP_HINT } else { "" }
    );
    ensure!(local.committed_end >= source.end, "the local replicas have not committed the last records of {}", name());
    ensure!(
        local.checked_epoch.is_some(),
        "the local leader of {} has not compared its log with the source yet",
        name()
    );
    let is_checked = local.checked_epoch == Some(lookup.leader.1) && local.end == source.end;
    ensure!(is_checked, "{} has not been compared with its new leader on the source yet", name());
    ensure!(
        !has_deleted_records(image, lookup.id, local.start, source.start),
        "this cluster has deleted records of {} that the source still has; raise --max-disk and `resync`",
        name()
    );
    // A sealed partition no longer follows the source's start, so deleted records would stay.
    ensure!(local.start >= source.start, "{} still has records that the source has deleted", name());
    Ok(())
}

async fn check_fences(runner: &Runner, brokers: &mut SourceBrokers, names: &[&str]) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let acls = SourceAcls::read(&runner.mirroring, brokers, false).await;
    let has_acl = |name: &&str| acls.as_ref().is_ok_and(|acls| acls.has_fence_for(name));
    let others = Vec::from_iter(names.iter().copied().filter(|name| !has_acl(name)));
    let configs = topics::read_configs(&runner.mirroring, brokers, &others).await?;
    let is_open = |(_, configs): &(&&str, Result<SourceConfigs>)| !configs.as_ref().is_ok_and(|it| it.is_read_only);
    let Some((name, _)) = others.iter().zip(configs).find(is_open) else { return Ok(()) };
    let hint = acls.err().map_or(String::new(), |error| format!(" ({error:#})"));
    bail!(
        "the source still accepts producers for the topic {name}; there, deny Write to User:* or set read.only=true, or \
         stop the producers and promote with --unfenced{hint}"
    )
}
