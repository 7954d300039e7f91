//! Tries each step of a round without changing anything, for a mirror that is about to be created.

use super::acls::{self, SourceAcls};
use super::brokers::SourceBrokers;
use super::offsets::GroupReader;
use super::topics::{MAX_TOPICS_PER_REQUEST, read_configs};
use crate::mirror::Mirroring;
use crate::mirror::api::{MAX_LISTED, MirrorSettings};
use crate::mirror::patterns::Patterns;
use crate::mirror::source::{Source, SourceMetadata, describe};

/// See the fields of [`Created`](crate::mirror::api::Created).
#[derive(Default)]
pub(in crate::mirror) struct Trial {
    pub problems: Vec<String>,
    pub some_range_grants: Vec<String>,
}

/// Tries each step. It reads the configs of only the first topics.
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
    let mut problems = Vec::new();
    let names = Vec::from_iter(metadata.topics.keys().take(MAX_TOPICS_PER_REQUEST).map(String::as_str));
    problems.extend(match read_configs(mirroring, &mut brokers, &names).await {
        Ok(all) => names.iter().zip(all).find_map(|(name, it)| Some(format!("topic {name}: {}", describe(&it.err()?)))),
        Err(error) => Some(describe(&error)),
    });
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
    Trial { problems, some_range_grants }
}
