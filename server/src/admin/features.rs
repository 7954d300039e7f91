//! The feature levels of a cluster (KIP-584).

use std::collections::BTreeMap;

use serde::Serialize;
use wire::protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};

use super::client::{AdminClient, Target};
use super::connection::api_versions_request;
use super::error::{AdminError, AdminResult, ErrorKind, check_error, did_you_mean};
use super::routing::in_parallel;

/// One feature, with the levels that all responding brokers support.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Feature {
    pub name: String,
    /// The finalized level. 0 means that the feature is disabled.
    pub level: i16,
    pub min_level: i16,
    pub max_level: i16,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct FeatureList {
    /// Sorted by name.
    pub features: Vec<Feature>,
    /// One sentence for each broker whose supported levels are unknown.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct FeatureChange {
    pub name: String,
    pub from: i16,
    pub to: i16,
}

impl FeatureList {
    /// Returns the changes that set the features to `levels`, without those that are at their level already.
    pub(crate) fn changes_to(&self, levels: &BTreeMap<String, i16>) -> AdminResult<Vec<FeatureChange>> {
        let mut changes = Vec::new();
        for (name, to) in levels {
            let feature = self.features.iter().find(|it| it.name == *name).ok_or_else(|| {
                let similar = did_you_mean(name, self.features.iter().map(|it| it.name.as_str()));
                let message = format!("The cluster has no feature {name}.{similar} See `corelog cluster features`");
                AdminError::new(ErrorKind::NotFound, message)
            })?;
            changes.extend((feature.level != *to).then(|| FeatureChange {
                name: name.clone(),
                from: feature.level,
                to: *to,
            }));
        }
        Ok(changes)
    }

    /// Returns the changes that raise every feature to its highest supported level.
    pub(crate) fn upgrades(&self) -> Vec<FeatureChange> {
        let behind = self.features.iter().filter(|it| it.level < it.max_level);
        behind.map(|it| FeatureChange { name: it.name.clone(), from: it.level, to: it.max_level }).collect()
    }
}

impl AdminClient {
    /// Lists the features. This needs no permission and no active controller.
    pub(crate) fn features(&self) -> AdminResult<FeatureList> {
        let brokers = self.cluster()?.brokers;
        let mut list = FeatureList { features: self.features_of(Target::Any)?, warnings: Vec::new() };
        for (id, result) in in_parallel(brokers.iter().map(|it| it.id), |id| self.features_of(Target::Broker(*id))) {
            let supported = match result {
                Ok(supported) => supported,
                Err(error) => {
                    list.warnings.push(format!("The levels that node {id} supports are unknown: {error}"));
                    continue;
                }
            };
            for feature in &mut list.features {
                let own = supported.iter().find(|it| it.name == feature.name);
                let (min, max) = own.map_or((0, 0), |it| (it.min_level, it.max_level));
                (feature.min_level, feature.max_level) = (feature.min_level.max(min), feature.max_level.min(max));
            }
        }
        list.features.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(list)
    }

    fn features_of(&self, target: Target<'_>) -> AdminResult<Vec<Feature>> {
        // Version 3 omits the features that can be disabled.
        self.read(target, &api_versions_request(), 3..=4, |response| {
            check_error(response.error_code, None)?;
            let features = response.supported_features.iter().map(|it| {
                let finalized = response.finalized_features.iter().find(|other| *other.name == *it.name);
                let level = finalized.map_or(0, |it| it.max_version_level);
                Feature { name: it.name.to_string(), level, min_level: it.min_version, max_level: it.max_version }
            });
            Ok(features.collect())
        })
    }

    /// Makes all `changes` or none. The controller refuses a downgrade that would lose metadata.
    pub(crate) fn update_features(&self, changes: &[FeatureChange], validate_only: bool) -> AdminResult<()> {
        const UPGRADE: i8 = 1;
        const SAFE_DOWNGRADE: i8 = 2;
        let updates = changes.iter().map(|it| FeatureUpdateKey {
            feature: it.name.as_str().into(),
            max_version_level: it.to,
            upgrade_type: if it.to < it.from { SAFE_DOWNGRADE } else { UPGRADE },
            ..Default::default()
        });
        let request =
            UpdateFeaturesRequest { timeout_ms: self.timeout_ms(), feature_updates: updates.collect(), validate_only };
        self.change_idempotent(Target::Any, &request, 1..=2, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            response.results.iter().try_for_each(|it| check_error(it.error_code, it.error_message.as_deref()))
        })
    }
}
