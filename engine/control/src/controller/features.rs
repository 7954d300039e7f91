//! Validates UpdateFeatures requests (KIP-584) and turns them into metadata records.
//!
//! Error messages match Kafka's `FeatureControlManager`.

use std::collections::BTreeSet;

use engine_metadata::configs::broker_configs::MIN_INSYNC_REPLICAS;
use engine_metadata::features::{
    CORELOG_VERSION, ELIGIBLE_LEADER_REPLICAS_VERSION, KRAFT_VERSION, METADATA_VERSION, find, level, max_version_of,
    version,
};
use engine_metadata::image::MetadataImage;
use engine_metadata::records::MetadataRecord;
use engine_runtime::version::Version;
use wire::protocol::{ApiError, ErrorCode};

use super::Context;
use super::request::truncate_name;

/// A requested change of a feature's finalized level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeatureUpdate {
    /// The feature name.
    pub name: String,
    /// The new level. 0 disables the feature.
    pub level: i16,
    /// `FeatureUpdate.UpgradeType`: 1 upgrade, 2 safe downgrade, 3 unsafe downgrade.
    pub upgrade_type: i8,
}

const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;

/// Finalizes the requested feature levels atomically.
pub(super) async fn update(
    context: &mut Context<'_>,
    updates: &[FeatureUpdate],
    validate_only: bool,
) -> Result<(), ApiError> {
    let mut records = Vec::new();
    let mut named = BTreeSet::new();
    for update in updates {
        context.yield_budget.spend(1).await;
        let current = if update.name == CORELOG_VERSION {
            check_corelog_version(update, context)?;
            version(context.image).level()
        } else {
            let current = level(context.image, &update.name);
            check(update, current, context.settings.node_id)?;
            check_nodes(update, context.image)?;
            current
        };
        if !named.insert(&update.name) {
            return Err(ApiError::new(ErrorCode::InvalidRequest, "Each feature must appear at most once."));
        }
        if update.level != current {
            records.push(MetadataRecord::Feature { name: update.name.clone(), level: update.level });
            if update.name == ELIGIBLE_LEADER_REPLICAS_VERSION && current == 0 {
                records.extend(clear_per_broker_min_isr(context.image));
            }
        }
    }
    if !validate_only {
        context.records.extend(records);
    }
    Ok(())
}

/// Checks a change of [`CORELOG_VERSION`]. The level never decreases, because files of the newer version may exist.
/// Every voter and registered broker must have reported support for the level, including those that are stopped.
fn check_corelog_version(
    update: &FeatureUpdate,
    Context { image, settings, .. }: &Context<'_>,
) -> Result<(), ApiError> {
    let (level, current) = (update.level, version(image).level());
    let invalid = |reason: String| {
        let reason = format!("Cannot set {CORELOG_VERSION} to {level}. {reason}");
        Err(ApiError::new(ErrorCode::InvalidUpdateVersion, reason))
    };
    if level < current {
        return invalid(format!("The cluster is at level {current}, and this feature cannot be downgraded."));
    }
    if level == current {
        return Ok(());
    }
    let mut nodes = reporting_nodes(image);
    nodes.insert(settings.node_id);
    let too_old =
        |id: i32| match if id == settings.node_id { Some(settings.max_version()) } else { max_version_of(image, id) } {
            Some(max) => (max.level() < level).then(|| format!("node {id} supports levels up to {max}")),
            None => Some(format!("node {id} has not reported its version")),
        };
    let old: Vec<(i32, String)> = nodes.into_iter().filter_map(|id| Some((id, too_old(id)?))).collect();
    if old.is_empty() {
        return Ok(());
    }
    let reasons = old.iter().map(|(_, reason)| reason.as_str()).collect::<Vec<_>>().join(", ");
    let down = old.iter().map(|(id, _)| *id).filter(|id| *id != settings.node_id && image.is_fenced(*id));
    let removals = down.map(|id| {
        let vote = image.voters.contains_key(&id).then(|| format!("`corelog cluster remove-controller {id}`"));
        let broker = image.brokers.contains_key(&id).then(|| format!("`corelog node unregister {id}`"));
        let commands = vote.into_iter().chain(broker).collect::<Vec<_>>().join(" and ");
        format!(" If node {id} is permanently gone, run {commands}.")
    });
    invalid(format!(
        "Not every node supports that level: {reasons}. Start those nodes with a newer release, and without a \
         lower corelog.version.max.{}",
        String::from_iter(removals)
    ))
}

/// Returns the voters and the registered brokers. A single node has no voters, and reports nothing about itself.
pub(super) fn reporting_nodes(image: &MetadataImage) -> BTreeSet<i32> {
    if image.voters.is_empty() {
        return BTreeSet::new();
    }
    image.brokers.keys().chain(image.voters.keys()).copied().collect()
}

/// Returns the record that finalizes `version`.
pub(super) fn version_record(version: Version) -> MetadataRecord {
    MetadataRecord::Feature { name: CORELOG_VERSION.to_owned(), level: version.level() }
}

/// Removes per-broker values of `min.insync.replicas`, as Kafka does when ELR is enabled.
fn clear_per_broker_min_isr(image: &MetadataImage) -> impl Iterator<Item = MetadataRecord> {
    let own = image.broker_configs.iter().filter(|(_, configs)| configs.contains_key(MIN_INSYNC_REPLICAS));
    own.map(|(id, _)| MetadataRecord::BrokerConfig { broker: Some(*id), name: MIN_INSYNC_REPLICAS.into(), value: None })
}

fn check(update: &FeatureUpdate, current: i16, node_id: i32) -> Result<(), ApiError> {
    let FeatureUpdate { name, level, upgrade_type } = update;
    let invalid = |reason: &str| {
        let reason = format!("Invalid update version {level} for feature {}. {reason}", truncate_name(name));
        Err(ApiError::new(ErrorCode::InvalidUpdateVersion, reason))
    };
    let Some(feature) = find(name) else {
        return invalid(&format!("Local controller {node_id} does not support this feature."));
    };
    if !matches!(*upgrade_type, UPGRADE | SAFE_DOWNGRADE | UNSAFE_DOWNGRADE) {
        return invalid("The controller does not support the given upgrade type.");
    }
    if *level < 0 {
        return invalid("A feature version cannot be less than 0.");
    }
    if *level != 0 && !(feature.min..=feature.max).contains(level) || *level == 0 && name == METADATA_VERSION {
        let supported = format!("{}-{}", feature.min, feature.max);
        return invalid(&format!("Local controller {node_id} only supports versions {supported}"));
    }
    if *level < current {
        if *upgrade_type == UPGRADE {
            return invalid(
                "Can't downgrade the version of this feature without setting the upgrade type to either safe or \
                 unsafe downgrade.",
            );
        }
        if name == KRAFT_VERSION {
            return invalid("Can't downgrade the version of this feature.");
        }
        if name == ELIGIBLE_LEADER_REPLICAS_VERSION {
            return invalid(
                "Can't downgrade the version of this feature: eligible leader replicas are always enabled.",
            );
        }
        if name == METADATA_VERSION && METADATA_CHANGES.iter().any(|changed| (level + 1..=current).contains(changed)) {
            return Err(metadata_downgrade_error(*level, *upgrade_type));
        }
    }
    if *level > current && *upgrade_type != UPGRADE {
        return invalid("Can't downgrade to a newer version.");
    }
    Ok(())
}

/// Checks that every node of the cluster supports the requested feature level. Stopped nodes are checked too, because a
/// node cannot rejoin a cluster whose feature level it does not support.
fn check_nodes(FeatureUpdate { name, level, .. }: &FeatureUpdate, image: &MetadataImage) -> Result<(), ApiError> {
    let Some((id, node_info)) = image.node_infos.iter().find(|(_, node_info)| !node_info.supports(name, *level)) else {
        return Ok(());
    };
    let role = if image.brokers.contains_key(id) { "Broker" } else { "Controller" };
    let supports = match node_info.features.get(name) {
        Some(levels) => format!("only supports versions {}-{}", levels.start(), levels.end()),
        None => "does not support this feature.".to_owned(),
    };
    let reason = format!("Invalid update version {level} for feature {name}. {role} {id} {supports}");
    Err(ApiError::new(ErrorCode::InvalidUpdateVersion, reason))
}

/// The `metadata.version` levels that changed the metadata format (Kafka's `MetadataVersion.didMetadataChange`).
const METADATA_CHANGES: &[i16] = &[7, 8, 11, 13, 14, 15, 17, 23, 30, 32, 33];

/// Returns the error for a `metadata.version` downgrade that could lose records of a newer format.
fn metadata_downgrade_error(level: i16, upgrade_type: i8) -> ApiError {
    let reason = match upgrade_type {
        UNSAFE_DOWNGRADE => "Unsafe metadata downgrade is not supported in this version.",
        _ => "Refusing to perform the requested downgrade because it might delete metadata information.",
    };
    ApiError::new(ErrorCode::InvalidUpdateVersion, format!("Invalid metadata.version {level}. {reason}"))
}

#[cfg(test)]
mod tests {
    use engine_metadata::features::STREAMS_VERSION;

    use super::*;

    #[test]
    fn only_supported_levels_are_finalized() {
        let check = |name: &str, level, upgrade_type, current| {
            check(&FeatureUpdate { name: name.to_owned(), level, upgrade_type }, current, 1)
        };
        assert_eq!(check(METADATA_VERSION, 27, UPGRADE, 27), Ok(()));
        assert_eq!(check(METADATA_VERSION, 27, UPGRADE, 26), Ok(()));
        for level in 23..27 {
            assert_eq!(
                check(METADATA_VERSION, level, SAFE_DOWNGRADE, 27),
                Ok(()),
                "a downgrade to level 23 or higher loses no metadata"
            );
        }
        assert_eq!(check(KRAFT_VERSION, 1, UPGRADE, 1), Ok(()));
        assert_eq!(check(KRAFT_VERSION, 1, UPGRADE, 0), Ok(()), "a cluster at level 0 can upgrade");
        assert_eq!(check(ELIGIBLE_LEADER_REPLICAS_VERSION, 1, UPGRADE, 1), Ok(()));
        assert_eq!(check(ELIGIBLE_LEADER_REPLICAS_VERSION, 0, SAFE_DOWNGRADE, 0), Ok(()), "a stored 0 may stay");
        assert_eq!(check(STREAMS_VERSION, 0, SAFE_DOWNGRADE, 0), Ok(()));
        for (name, level, upgrade_type) in [
            ("no.such.version", 1, UPGRADE),
            (METADATA_VERSION, 34, UPGRADE),
            (METADATA_VERSION, 6, UNSAFE_DOWNGRADE),
            (METADATA_VERSION, 0, UNSAFE_DOWNGRADE),
            (METADATA_VERSION, 26, UPGRADE),
            (METADATA_VERSION, 22, SAFE_DOWNGRADE),
            (METADATA_VERSION, 22, UNSAFE_DOWNGRADE),
            (METADATA_VERSION, 27, 9),
            (KRAFT_VERSION, 2, UPGRADE),
            (KRAFT_VERSION, -1, UPGRADE),
            (KRAFT_VERSION, 0, UPGRADE),
            (KRAFT_VERSION, 0, SAFE_DOWNGRADE),
            (KRAFT_VERSION, 0, UNSAFE_DOWNGRADE),
            (ELIGIBLE_LEADER_REPLICAS_VERSION, 2, UPGRADE),
            (ELIGIBLE_LEADER_REPLICAS_VERSION, 0, UPGRADE),
            (ELIGIBLE_LEADER_REPLICAS_VERSION, 0, SAFE_DOWNGRADE),
            (ELIGIBLE_LEADER_REPLICAS_VERSION, 0, UNSAFE_DOWNGRADE),
            (STREAMS_VERSION, 2, UPGRADE),
        ] {
            let current = find(name).map_or(0, |feature| feature.implicit);
            let rejected = check(name, level, upgrade_type, current).expect_err("an unsupported update is rejected");
            assert_eq!(rejected.error, ErrorCode::InvalidUpdateVersion, "{name} {level}");
        }
    }
}
