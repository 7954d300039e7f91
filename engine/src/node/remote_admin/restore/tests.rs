//! Pins the formats of the objects in the store, and the JSON of CorelogRemoteStorage.

use engine_runtime::link::golden::{self, JsonSamples};
use engine_runtime::version::Version;
use engine_storage::remote::backup::{SavedOffsets, SavedSchemas};
use engine_storage::remote::manifest::{has_other_format, seal, unseal};
use engine_storage::remote::verify::Verified;

use super::offsets::{OffsetsOutcome, Unit};
use super::*;
use crate::node::remote_admin::schemas::SchemasOutcome;
use crate::node::remote_admin::{AdoptionPlan, BrokerStatus, RemoteRequest};

#[test]
fn the_json_of_stored_objects_matches_the_golden_file() {
    JsonSamples::default()
        .with::<Manifest>("a manifest")
        .with::<Vec<Entry>>("a page")
        .with::<Dated<SavedMetadata>>("a backup of the metadata")
        .with::<Dated<SavedOffsets>>("a backup of committed offsets")
        .with::<Dated<BrokerDefaults>>("a backup of a broker's defaults")
        .with::<Vec<Unit>>("a list of restored offsets")
        .with::<Dated<SavedSchemas>>("a backup of the schemas")
        .check("stored-json");
}

/// The seeds are valid objects of every kind, including the binary ones, each after a byte that selects the kind.
#[test]
fn the_bytes_and_names_of_stored_objects_match_the_golden_file() {
    let mut samples = Vec::from_iter(fuzzing::seeds().into_iter().map(|(name, seed)| (seed[1..].to_vec(), name)));
    let id = PartitionId { topic_id: Uuid([7; 16]), partition: 3 };
    let round = RoundId { sequence: 12, nonce: 255 };
    let stem = round.stem(5);
    for text in [
        String::from_utf8(seal(&[1, 2])).expect("a sealed object is JSON"),
        round.manifest(id),
        names::part(id, &stem, 1),
        names::index(id, &stem),
        names::page(id, &stem),
        OWNERS.to_owned(),
        backup::metadata_directory("c"),
        backup::offsets_directory("c"),
        backup::schemas_directory("c"),
        backup::brokers_directory("c"),
        backup::restored_offsets_directory("c", 3),
    ] {
        samples.push((text.clone().into_bytes(), text));
    }
    golden::check_bytes("stored-objects", Version::V1, &samples);
}

#[test]
fn the_json_of_the_api_matches_the_golden_file() {
    JsonSamples::default()
        .with::<RemoteRequest>("the requests")
        .with::<BrokerStatus>("the response to status")
        .with::<Verified>("the response to verify")
        .with::<AdoptionPlan>("the response to plan_adoption")
        .with::<Resumption>("the response to plan_resumption")
        .with::<Backup>("the response to find_backup")
        .with::<StoredPartitions>("the response to list_partitions")
        .with::<StoredPartition>("the response to inspect and prepare")
        .with::<SettingsOutcome>("the response to settings")
        .with::<OffsetsOutcome>("the response to offsets")
        .with::<SchemasOutcome>("the response to schemas")
        .check("api-remote-storage");
}

#[test]
fn a_backup_of_another_format_is_neither_read_nor_taken_for_corrupt() {
    let backup = include_bytes!("../../../../tests/fixtures/other-format/metadata-backup");
    assert_eq!((unseal(backup), has_other_format(backup)), (None, true));
}
