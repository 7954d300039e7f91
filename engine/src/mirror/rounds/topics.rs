//! Copies the source's topics, partition counts and configs (M13).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Context, Result};
use engine_client::error::{check, check_with_message};
use engine_control::controller::mirrors::{MirrorChange, SourceTopic, Term};
use engine_control::controller::topics::MAX_PARTITIONS_PER_REQUEST;
use engine_metadata::metadata::MetadataImage;
use engine_metadata::metadata::configs::effective;
use engine_metadata::metadata::configs::topic_configs::{self, READ_ONLY};
use engine_metadata::metadata::mirrors::{Mirror, Phase, is_copied_config};
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult,
};

use super::brokers::SourceBrokers;
use super::{Runner, own_topic, refused};
use crate::mirror::Mirroring;
use crate::mirror::admin::submit;
use crate::mirror::source::{SourceMetadata, TopicMetadata, describe};

/// The most topics in one request to the source or to the controller.
const MAX_TOPICS_PER_REQUEST: usize = 100;
/// The most existing topics whose configs one round reads. The following rounds read the others.
const MAX_REFRESHED_TOPICS: usize = 1_000;
/// The longest value of a copied config, in bytes. All of them are numbers or words.
const MAX_COPIED_VALUE_BYTES: usize = 100;
/// Kafka's codes for a topic as a config resource, and for a topic's own config.
const TOPIC_RESOURCE: i8 = 2;
const DYNAMIC_TOPIC_CONFIG: i8 = 1;

/// The configs of a topic on the source.
pub(super) struct SourceConfigs {
    /// The overrides that give a local topic the same effective configs.
    overrides: BTreeMap<String, String>,
    pub is_read_only: bool,
}

fn convert(mirroring: &Mirroring, image: &MetadataImage, result: &DescribeConfigsResult<'_>) -> Result<SourceConfigs> {
    check_with_message(result.error_code, None).context("cannot read the configs of the source's topic")?;
    let defaults = image.broker_values(&mirroring.core.config().settings);
    let mut configs = SourceConfigs { overrides: BTreeMap::new(), is_read_only: false };
    // Confluent's validation can depend on name strategies and on a registry that this cluster does not have.
    let is_corelog = result.configs.iter().any(|config| config.name == topic_configs::REGISTRY_OWNER);
    for config in result.configs.iter().filter(|config| is_corelog || !config.name.starts_with("confluent.")) {
        let Some(value) = config.value.as_deref() else { continue };
        configs.is_read_only |= config.name == READ_ONLY && value.eq_ignore_ascii_case("true");
        let Some(def) = topic_configs::find(&config.name).filter(|_| is_copied_config(&config.name)) else { continue };
        if config.config_source != DYNAMIC_TOPIC_CONFIG && effective::resolve(def, &BTreeMap::new(), &defaults) == value
        {
            continue;
        }
        let entry = BTreeMap::from([(config.name.to_string(), value.to_owned())]);
        if value.len() <= MAX_COPIED_VALUE_BYTES && topic_configs::check_each(&entry).is_ok() {
            configs.overrides.extend(entry);
        } else if config.name.contains("retention") || config.name == "cleanup.policy" {
            // The local default could delete records.
            anyhow::bail!("the source's topic has a value of {} that this cluster does not accept", def.config.name);
        }
    }
    Ok(configs)
}

/// Returns the configs of those of the topics `names` that the source describes, or the reason for each other one.
pub(super) async fn read_configs(
    mirroring: &Mirroring,
    brokers: &mut SourceBrokers,
    names: &[&str],
) -> Result<Vec<Result<SourceConfigs>>> {
    let resource = |name: &&str| DescribeConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: (*name).to_owned().into(),
        configuration_keys: None,
    };
    let image = mirroring.image();
    let mut all = Vec::new();
    for names in names.chunks(MAX_TOPICS_PER_REQUEST) {
        let request = DescribeConfigsRequest { resources: names.iter().map(resource).collect(), ..Default::default() };
        let read = brokers.call(None, async |connection| {
            let read = connection.call(&request, i16::MAX, |response| {
                let configs = |name: &&str| {
                    let result = response.results.iter().find(|result| result.resource_name == *name);
                    convert(mirroring, &image, result.context("the source has not described the topic's configs")?)
                };
                Ok(Vec::from_iter(names.iter().map(configs)))
            });
            read.await
        });
        all.extend(read.await?);
    }
    Ok(all)
}

/// A topic that a round examines.
struct Candidate<'a> {
    name: &'a str,
    source: &'a TopicMetadata,
    /// True if the local topic is missing, or has too few partitions.
    is_incomplete: bool,
}

#[derive(Default)]
pub(super) struct TopicCopier {
    /// The last existing topic whose configs a round has read in its turn.
    last_refreshed: String,
}

impl TopicCopier {
    /// Returns true if every topic that the mirror should copy exists with all its partitions.
    pub(super) async fn copy(
        &mut self,
        runner: &Runner,
        brokers: &mut SourceBrokers,
        (mirror, term): (&Mirror, &Term),
        metadata: &SourceMetadata,
        problems: &mut Vec<String>,
    ) -> Result<bool> {
        let mut ignored = BTreeMap::new();
        let mut failures: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let (candidates, mut is_complete) = self.select(runner, mirror, metadata, &mut ignored, &mut failures).await;
        let mut rest = &candidates[..];
        while !rest.is_empty() {
            let mut partitions = 0;
            let fitting = rest.iter().take(MAX_TOPICS_PER_REQUEST).take_while(|it| {
                partitions += it.source.leaders.len();
                partitions <= MAX_PARTITIONS_PER_REQUEST / 4
            });
            let (chunk, later) = rest.split_at(fitting.count().max(1));
            rest = later;
            for (candidate, result) in chunk.iter().zip(update(runner, brokers, term, chunk).await?) {
                if let Err(error) = result {
                    is_complete &= !candidate.is_incomplete;
                    failures.entry(describe(&error)).or_default().push(candidate.name);
                }
            }
        }
        let image = runner.mirroring.image();
        // A large topic grows in several rounds.
        let count = |name: &str| image.topic(name).map_or(0, |topic| topic.partitions.len());
        is_complete &= candidates.iter().all(|it| count(it.name) >= it.source.leaders.len());
        for (reason, names) in failures {
            let others = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
            problems.push(format!("topic {}{others}: {reason}", names[0]));
            let reason: Rc<str> = reason.into();
            ignored.extend(names.iter().filter(|name| count(name) == 0).map(|name| (name.to_string(), reason.clone())));
        }
        if metadata.topics.is_empty() {
            problems.push(
                "the source shows no topic that matches --topics; check the pattern, and that the mirror's user has \
                 Read on the topics"
                    .to_owned(),
            );
        }
        runner.findings.borrow_mut().ignored_topics = ignored;
        Ok(is_complete)
    }

    /// Returns the topics to create or compare, and whether the source has described all that the mirror needs.
    async fn select<'a>(
        &mut self,
        runner: &Runner,
        mirror: &Mirror,
        metadata: &'a SourceMetadata,
        ignored: &mut BTreeMap<String, Rc<str>>,
        failures: &mut BTreeMap<String, Vec<&'a str>>,
    ) -> (Vec<Candidate<'a>>, bool) {
        let image = runner.mirroring.image();
        let yield_budget = YieldBudget::new(runner.mirroring.io());
        let taken: Rc<str> = "this cluster has a topic of that name".into();
        let late: Rc<str> = "the mirror did not have the topic when it was promoted or failed over".into();
        let previous = std::mem::take(&mut self.last_refreshed);
        let mut refreshed = 0;
        let mut candidates = Vec::new();
        let mut is_complete = true;
        for (name, source) in &metadata.topics {
            yield_budget.spend(1 + source.as_ref().map_or(0, |it| it.leaders.len() / 16)).await;
            let own = own_topic(&image, &runner.name, name);
            match (own, source) {
                (Some((id, mirrored)), Ok(_)) if mirrored.phase.is_sealed() && super::has_lost_source(&image, id) => {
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
                    is_complete = false;
                }
                (None, Ok(source)) => candidates.push(Candidate { name, source, is_incomplete: true }),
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
                        candidates.push(Candidate { name, source, is_incomplete });
                    }
                }
                // The partitions of a recreated topic stop by themselves.
                (Some(_), Ok(_)) => {}
            }
        }
        (candidates, is_complete)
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
    for (Candidate { name, source, is_incomplete }, configs) in candidates.iter().zip(all_configs) {
        let (configs, result) = match configs {
            Ok(configs) => (Some(configs.overrides), Ok(())),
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
