//! Tries each step of a round without changing anything, for a mirror that is about to be created.

use std::time::Duration;

use super::acls::{self, SourceAcls};
use super::brokers::SourceBrokers;
use super::offsets::GroupReader;
use super::topics::{MAX_TOPICS_PER_REQUEST, read_configs};
use crate::mirror::Mirroring;
use crate::mirror::api::{MAX_LISTED, MirrorSettings};
use crate::mirror::patterns::Patterns;
use crate::mirror::source::{Source, SourceMetadata, describe};

/// The time after which the configs of further topics are not read, because the operator's request waits.
const MAX_CONFIGS_TIME: Duration = Duration::from_secs(3);

/// See the fields of [`Created`](crate::mirror::api::Created).
#[derive(Default)]
pub(in crate::mirror) struct Trial {
    pub problems: Vec<String>,
    pub some_range_grants: Vec<String>,
    pub some_tiered_topics: Vec<String>,
}

/// Tries each step.
pub(in crate::mirror) async fn run(
    mirroring: &Mirroring,
    source: Source,
    settings: &MirrorSettings,
    patterns: &mut Patterns,
    metadata: &SourceMetadata,
) -> Trial {
    let mut brokers = SourceBrokers::new(source);
    if let Err(error) = brokers.refresh().await {
        return Trial { problems: vec![describe(&error)], ..Trial::default() };
    }
    let mut problems: Vec<String> = Vec::new();
    let mut some_tiered_topics: Vec<String> = Vec::new();
    let deadline = mirroring.io().now() + MAX_CONFIGS_TIME;
    for names in Vec::from_iter(metadata.topics.keys().map(String::as_str)).chunks(MAX_TOPICS_PER_REQUEST) {
        let read = read_configs(mirroring, &mut brokers, names).await;
        for (name, configs) in names.iter().zip(read.iter().flatten()) {
            match configs {
                Ok(it) if it.is_tiered && some_tiered_topics.len() < MAX_LISTED => {
                    some_tiered_topics.push((*name).to_owned());
                }
                Err(error) if problems.is_empty() => problems.push(format!("topic {name}: {}", describe(error))),
                _ => {}
            }
        }
        problems.extend(read.as_ref().err().map(describe));
        if read.is_err() || mirroring.io().now() >= deadline {
            break;
        }
    }
    if let Some(groups) = &mut patterns.groups {
        let mut reader = GroupReader::default();
        let read = reader.read(mirroring, &mut brokers, groups, &mut |_| false).await;
        problems.extend(read.as_ref().err().map(describe));
        problems.extend(reader.problems());
    }
    let mut some_range_grants = Vec::new();
    if settings.copies_acls {
        let read = async {
            acls::check_direction(mirroring, &mut brokers).await?;
            let acls = SourceAcls::read(mirroring, &mut brokers, true).await?;
            some_range_grants.extend(acls.range_grants().take(MAX_LISTED).map(ToString::to_string));
            acls.check_enforceable(mirroring)
        };
        problems.extend(read.await.err().as_ref().map(describe));
    }
    Trial { problems, some_range_grants, some_tiered_topics }
}
