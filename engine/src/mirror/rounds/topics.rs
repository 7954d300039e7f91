//! Copies the source's topics, partition counts and configs (M13).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Context, Result};
use engine_client::error::check;
use engine_control::controller::mirrors::{MirrorChange, SourceTopic, Term};
use engine_control::controller::topics::MAX_PARTITIONS_PER_REQUEST;
use engine_metadata::mirrors::{Mirror, Phase, StopReason, is_copied_config};
use engine_runtime::io::YieldBudget;

use super::brokers::SourceBrokers;
use super::survey::{Survey, Trust, has_stop};
use super::{Runner, own_topic, refused};
use crate::mirror::Mirroring;
use crate::mirror::admin::submit;
use crate::mirror::configs::{self, SourceConfigs};
use crate::mirror::source::{SourceMetadata, TopicMetadata, describe};

/// The most topics in one request to the source or to the controller.
pub(super) const MAX_TOPICS_PER_REQUEST: usize = 100;
/// The most existing topics whose configs one round reads. The following rounds read the others.
const MAX_REFRESHED_TOPICS: usize = 1_000;
pub(super) const LOST_SOURCE: [StopReason; 2] = [StopReason::TopicDeleted, StopReason::TopicRecreated];

/// Returns for each of the topics `names` its configs, or the reason why they are unknown.
pub(super) async fn read_configs(
    mirroring: &Mirroring,
    brokers: &mut SourceBrokers,
    names: &[&str],
) -> Result<Vec<Result<SourceConfigs>>> {
    let mut all = Vec::new();
    for names in names.chunks(MAX_TOPICS_PER_REQUEST) {
        all.extend(brokers.call(None, async |connection| configs::read(mirroring, connection, names).await).await?);
    }
    Ok(all)
}

/// A topic that a round examines.
struct Candidate<'a> {
    name: &'a str,
    source: &'a TopicMetadata,
    /// True if the local topic is missing, or has too few partitions.
    is_incomplete: bool,
    /// False if the source's configs must not replace those of an existing copy (M26).
    takes_configs: bool,
}

/// The result of the step for the topics.
#[derive(Default)]
pub(super) struct CopiedTopics {
    /// The reason for each topic whose partitions or configs differ from the source's.
    pub failures: BTreeMap<String, Rc<str>>,
    /// The source's topics that match but have no copy, each with the reason.
    pub ignored: BTreeMap<String, Rc<str>>,
}

#[derive(Default)]
pub(super) struct TopicCopier {
    /// The last existing topic whose configs a round has read in its turn.
    last_refreshed: String,
}

impl TopicCopier {
    /// Creates and updates the local topics. A topic that fails does not stop the others.
    pub(super) async fn copy(
        &mut self,
        runner: &Runner,
        brokers: &mut SourceBrokers,
        (mirror, term): (&Mirror, &Term),
        (metadata, survey): (&SourceMetadata, &Survey),
        problems: &mut Vec<String>,
    ) -> CopiedTopics {
        let mut ignored = BTreeMap::new();
        let mut failures: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut candidates = self.select(runner, mirror, (metadata, survey), &mut ignored, &mut failures).await;
        if survey.trust == Trust::Nothing {
            let reason: Rc<str> = "the source has lost its history".into();
            ignored.extend(candidates.drain(..).map(|candidate| (candidate.name.to_owned(), reason.clone())));
        }
        let mut rest = &candidates[..];
        while !rest.is_empty() {
            let mut partitions = 0;
            let fitting = rest.iter().take(MAX_TOPICS_PER_REQUEST).take_while(|it| {
                partitions += it.source.leaders.len();
                partitions <= MAX_PARTITIONS_PER_REQUEST / 4
            });
            let (chunk, later) = rest.split_at(fitting.count().max(1));
            rest = later;
            match update(runner, brokers, term, chunk).await {
                Ok(results) => {
                    for (candidate, error) in
                        chunk.iter().zip(results).filter_map(|(it, result)| Some((it, result.err()?)))
                    {
                        failures.entry(describe(&error)).or_default().push(candidate.name);
                    }
                }
                Err(error) => {
                    let skipped = chunk.iter().chain(std::mem::take(&mut rest));
                    failures.entry(describe(&error)).or_default().extend(skipped.map(|candidate| candidate.name));
                }
            }
        }
        let image = runner.mirroring.image();
        let mut copied = CopiedTopics { failures: BTreeMap::new(), ignored };
        for (reason, names) in failures {
            let others = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
            problems.push(format!("topic {}{others}: {reason}", names[0]));
            let reason: Rc<str> = reason.into();
            for name in names {
                let has_copy = own_topic(&image, &runner.name, name).is_some();
                let list = if has_copy { &mut copied.failures } else { &mut copied.ignored };
                list.insert(name.to_owned(), reason.clone());
            }
        }
        if metadata.topics.is_empty() {
            problems.push(
                "the source shows no topic that matches --topics; check the pattern, and that the mirror's user has \
                 Read on the topics"
                    .to_owned(),
            );
        }
        copied
    }

    /// Returns the topics to create or compare.
    async fn select<'a>(
        &mut self,
        runner: &Runner,
        mirror: &Mirror,
        (metadata, survey): (&'a SourceMetadata, &Survey),
        ignored: &mut BTreeMap<String, Rc<str>>,
        failures: &mut BTreeMap<String, Vec<&'a str>>,
    ) -> Vec<Candidate<'a>> {
        let image = runner.mirroring.image();
        let yield_budget = YieldBudget::new(runner.mirroring.io());
        let taken: Rc<str> = "this cluster has a topic of that name".into();
        let late: Rc<str> = "the mirror did not have the topic when it was promoted or failed over".into();
        let previous = std::mem::take(&mut self.last_refreshed);
        let mut refreshed = 0;
        let mut candidates = Vec::new();
        for (name, source) in &metadata.topics {
            yield_budget.spend(1 + source.as_ref().map_or(0, |it| it.leaders.len() / 16)).await;
            let own = own_topic(&image, &runner.name, name);
            match (own, source) {
                (Some((id, mirrored)), Ok(_)) if mirrored.phase.is_sealed() && has_stop(&image, id, &LOST_SOURCE) => {
                    let reason = "the source has created the topic again, and its new records are not copied; save \
                                  them with a consumer, and then delete the topic there";
                    failures.entry(reason.to_owned()).or_default().push(name);
                }
                (Some((_, mirrored)), _) if mirrored.phase.is_sealed() => {}
                (None, _) if image.topic(name).is_some() => drop(ignored.insert(name.clone(), taken.clone())),
                (None, _) if mirror.is_final => drop(ignored.insert(name.clone(), late.clone())),
                (_, Err(code)) => {
                    let error = check(*code).context("the source does not describe the topic");
                    failures.entry(describe(&error.expect_err("the code is an error"))).or_default().push(name);
                }
                (None, Ok(source)) => {
                    candidates.push(Candidate { name, source, is_incomplete: true, takes_configs: true })
                }
                (Some((id, mirrored)), Ok(source)) if source.is_topic(mirrored.source_id) => {
                    let states = &image.topics[&id].partitions;
                    let is_incomplete = states.len() < source.leaders.len();
                    let needs_epoch = states.iter().zip(&source.leaders).any(|(own, it)| it.1 >= own.leader_epoch);
                    let has_turn = *name > previous && refreshed < MAX_REFRESHED_TOPICS;
                    refreshed += usize::from(has_turn);
                    if has_turn && refreshed == MAX_REFRESHED_TOPICS {
                        self.last_refreshed = name.clone();
                    }
                    if has_turn || is_incomplete || needs_epoch || matches!(mirrored.phase, Phase::Promoting { .. }) {
                        let is_trusted = survey.trust == Trust::Everything && !survey.diverged.contains(&id);
                        // A refused config would fail the new partitions too (M28), so a later round copies it.
                        let takes_configs = is_trusted && !is_incomplete;
                        candidates.push(Candidate { name, source, is_incomplete, takes_configs });
                    }
                }
                // The partitions of a recreated topic stop by themselves.
                (Some(_), Ok(_)) => {}
            }
        }
        candidates
    }
}

/// Reads the configs of some topics, and asks the controller for the changes that they need. Returns one result each.
async fn update(
    runner: &Runner,
    brokers: &mut SourceBrokers,
    term: &Term,
    candidates: &[Candidate<'_>],
) -> Result<Vec<Result<()>>> {
    let mirroring = &runner.mirroring;
    let names = Vec::from_iter(candidates.iter().map(|it| it.name));
    let all_configs = read_configs(mirroring, brokers, &names).await?;
    let image = mirroring.image();
    let mut results = Vec::new();
    let mut changes = Vec::new();
    let mut changed = BTreeSet::new();
    for (Candidate { name, source, is_incomplete, takes_configs }, configs) in candidates.iter().zip(all_configs) {
        let (configs, result) = match configs {
            Ok(configs) => ((*takes_configs).then_some(configs.overrides), Ok(())),
            Err(error) => (None, Err(error)),
        };
        let own = own_topic(&image, &runner.name, name);
        let local = own.map(|(id, _)| &image.topics[&id]);
        let needs_change = local.map_or(configs.is_some(), |local| {
            let copied = local.configs.iter().filter(|(name, _)| is_copied_config(name));
            *is_incomplete
                || configs.as_ref().is_some_and(|configs| !copied.eq(configs))
                || local.partitions.iter().zip(&source.leaders).any(|(own, it)| it.1 >= own.leader_epoch)
        });
        if needs_change {
            let max_partitions = local.map_or(0, |local| local.partitions.len()) + MAX_PARTITIONS_PER_REQUEST;
            changed.insert(results.len());
            changes.push(SourceTopic {
                name: (*name).to_owned(),
                id: own.map_or(source.id, |(_, mirrored)| mirrored.source_id),
                leader_epochs: source.leaders.iter().take(max_partitions).map(|(_, epoch)| *epoch).collect(),
                replication_factor: source.replication_factor,
                configs,
                now_ms: mirroring.io().wall_clock_ms(),
            });
        }
        results.push(result);
    }
    if !changes.is_empty() {
        let outcomes = submit(mirroring, &runner.name, MirrorChange::Topics(term.clone(), changes)).await;
        // A request that fails as a whole has one result.
        for (index, outcome) in changed.into_iter().zip(outcomes.iter().cycle()) {
            if let Err(error) = outcome {
                results[index] = Err(refused(error.clone()).context("the controller has refused the copy"));
            }
        }
    }
    Ok(results)
}
