//! Tries each step of a round without changing anything, for a mirror that is about to be created.

use super::acls::{self, SourceAcls};
use super::brokers::SourceBrokers;
use super::offsets::GroupReader;
use super::topics::{MAX_TOPICS_PER_REQUEST, read_configs};
use crate::mirror::Mirroring;
use crate::mirror::api::MirrorSettings;
use crate::mirror::patterns::Patterns;
use crate::mirror::source::{Source, SourceMetadata, describe};

/// Returns a clause for each step that fails. It reads the configs of only the first topics.
pub(in crate::mirror) async fn run(
    mirroring: &Mirroring,
    source: Source,
    settings: &MirrorSettings,
    patterns: &mut Patterns,
    metadata: &SourceMetadata,
) -> Vec<String> {
    let mut brokers = SourceBrokers::new(source);
    if let Err(error) = brokers.refresh().await {
        return vec![describe(&error)];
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
    if settings.copies_acls {
        let read = async {
            acls::check_direction(mirroring, &mut brokers).await?;
            SourceAcls::read(mirroring, &mut brokers, true).await?.check_enforceable(mirroring)
        };
        problems.extend(read.await.err().as_ref().map(describe));
    }
    problems
}
