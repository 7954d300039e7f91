//! The broker's side of `corelog remote`: status, verification, adoption and restore. [`run_backups`] writes the backups.
//!
//! Brokers do all work on the store, so the command needs no credentials for it. Each request is a short step that can be
//! repeated, and a broker keeps no state between steps. `engine/docs/tiered-storage.md` has the rules.

mod backups;
mod restore;
mod schemas;

use std::collections::BTreeSet;
use std::rc::Rc;

use engine_control::controller::remote::{RemoteChange, RemoteRestore};
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::acls::{Operation, ResourceType};
use engine_metadata::configs::topic_configs::is_tiered;
use engine_metadata::image::LocalImage;
use engine_metadata::remote::RemotePointer;
use engine_runtime::io::Class;
use engine_runtime::io::store::StoreError;
use engine_storage::log::PartitionId;
use engine_storage::remote::adoption::Candidate;
use engine_storage::remote::backup::Progress;
use engine_storage::remote::catalog::Catalog;
use engine_storage::remote::client::StoreClient;
use engine_storage::remote::listing::Listing;
use engine_storage::remote::memory::MemoryPool;
pub use engine_storage::remote::retention::RetentionPolicy;
pub use engine_storage::remote::settings::SavedSetting;
pub use engine_storage::remote::verify::Verified;
use engine_storage::remote::verify::{self, REQUEST_BYTES};
pub use engine_storage::shard::message::{AdoptionEffect, TierStatus};
use serde::{Deserialize, Serialize};
use wire::protocol::{ApiError, ErrorCode};

use self::backups::UNFINISHED_RESTORE;
pub use self::backups::run_backups;
#[cfg(feature = "sim")]
pub use self::restore::fuzzing;
pub use self::restore::{RestoreStep, Resumption, procedure};
use super::Core;

/// One step of a `corelog remote` command. Each variant names the type of its response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemoteRequest {
    /// Describes the partitions that this broker leads: [`BrokerStatus`].
    Status,
    /// Verifies some records of a topic's partition from an offset on: [`Verified`].
    Verify(String, i32, i64),
    /// Writes the cluster's owner marker again: `()`.
    Claim,
    /// Describes the adoption of a manifest for a topic's partition: [`AdoptionPlan`].
    PlanAdoption(String, i32, ManifestChoice),
    /// Adopts a manifest, provided that the pointer still has the given sequence number: `()`.
    Adopt(String, i32, ManifestChoice, u64),
    /// Performs a step of a restore. [`procedure`] sends these.
    Restore(RestoreStep),
    /// Describes the effect of resuming the retention of a topic's partition, which has this many bytes that are not
    /// uploaded: [`Resumption`].
    PlanResumption(String, i32, u64),
    /// Resumes the retention of a topic's partitions after a restore: `()`.
    ResumeRetention(String, Vec<i32>),
}

/// The client that has sent a [`RemoteRequest`]. A restore changes only what the client could change with the admin
/// APIs.
pub trait Caller {
    /// Checks that the client may perform `operation` on the resource `name`.
    ///
    /// # Errors
    /// The error of the admin API for that operation.
    fn authorize(&self, operation: Operation, kind: ResourceType, name: &str) -> Result<(), ApiError>;

    /// Returns true if the client may create any topic.
    fn may_create_topics(&self) -> bool;

    /// Returns true if the node has an authorizer.
    fn enforces_acls(&self) -> bool;

    /// Writes `changes` to the audit log. Each is a description and an error code.
    fn audit(&self, changes: Vec<(String, i16)>);
}

/// The manifest to adopt.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManifestChoice {
    /// The one with the greatest sequence number.
    Newest,
    /// The one with this file name.
    Named(String),
    /// None. The partition's objects are deleted.
    Empty,
}

/// The state of tiered storage on one broker.
#[derive(Debug, Serialize, Deserialize)]
pub struct BrokerStatus {
    /// The reason why the broker cannot use the store, if it cannot.
    pub store_error: Option<String>,
    /// The reasons why reads, purges or backups keep failing on the broker.
    pub failures: Vec<String>,
    /// The tiered partitions that the broker leads.
    pub partitions: Vec<TierStatus>,
    /// The tiered partitions of the cluster that have no leader, or that this broker cannot lead yet, as topic name and index.
    pub leaderless: Vec<(String, i32)>,
}

/// The consequences of an adoption.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdoptionPlan {
    /// The manifest's file name, or `None` for [`ManifestChoice::Empty`].
    pub manifest: Option<String>,
    /// The offsets that the remote tier will have.
    pub offsets: std::ops::Range<i64>,
    /// The number of objects that the manifest lists and the store does not have.
    pub missing_objects: usize,
    /// The effect on the leader's log.
    pub effect: AdoptionEffect,
    /// The sequence number of the current pointer.
    pub sequence: u64,
}

impl RemoteRequest {
    /// Returns true if the request needs only permission to describe the cluster.
    pub fn is_description(&self) -> bool {
        matches!(self, Self::Status | Self::Verify(..) | Self::PlanResumption(..))
    }

    /// Describes the change for the audit log, or returns `None` if the request does not change the metadata or the owner.
    pub fn change(&self) -> Option<String> {
        match self {
            Self::Claim => Some("claim the remote store".to_owned()),
            Self::Adopt(topic, partition, choice, _) => Some(format!("{topic}-{partition}: adopt {choice:?}")),
            Self::Restore(step) => step.change(),
            Self::ResumeRetention(topic, _) => Some(format!("resume the retention of the topic {topic}")),
            _ => None,
        }
    }
}

fn invalid(reason: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::InvalidRequest, reason.into())
}

fn json(response: Result<impl Serialize, ApiError>) -> Result<Vec<u8>, ApiError> {
    Ok(serde_json::to_vec(&response?).expect("a response can be serialized"))
}

fn stopping() -> ApiError {
    ApiError::new(ErrorCode::RequestTimedOut, "The broker is shutting down.")
}

/// Serves [`RemoteRequest`]s on one core.
pub struct RemoteAdmin {
    core: Core,
    client: Rc<StoreClient>,
    /// Lets one request that transfers objects run at a time.
    pool: Rc<MemoryPool>,
}

impl RemoteAdmin {
    /// Creates the service. It has its own store client, so it does not queue behind the uploads.
    pub fn new(core: &Core) -> RemoteAdmin {
        let store = core.config().remote_store.clone();
        let client = StoreClient::new(core.io(), store, Default::default(), core.config().node_memory_bytes(), |_| {});
        RemoteAdmin { core: core.clone(), client, pool: MemoryPool::new(core.memory_budget(), 0) }
    }

    /// Performs `request` for `caller`, and returns its response as JSON.
    ///
    /// # Errors
    /// A message for the operator if the request is invalid, or if the store or the controller fails.
    pub async fn serve_for(&self, request: RemoteRequest, caller: &dyn Caller) -> Result<Vec<u8>, ApiError> {
        if matches!(request, RemoteRequest::Status) {
            return json(self.status().await);
        }
        // Only a verification reads records. The other requests hold one manifest or backup at a time.
        let max_bytes = match request {
            RemoteRequest::Verify(..) => usize::MAX,
            _ => self.core.memory_budget().share_bytes(),
        };
        let _memory = self.pool.reserve(max_bytes.min(2 * REQUEST_BYTES)).await;
        match request {
            RemoteRequest::Status => unreachable!("a status request has been answered"),
            RemoteRequest::Verify(topic, partition, offset) => json(self.verify(&topic, partition, offset).await),
            RemoteRequest::Claim => json(self.claim_again().await),
            RemoteRequest::PlanAdoption(topic, partition, choice) => json(self.plan(&topic, partition, &choice).await),
            RemoteRequest::Adopt(topic, partition, choice, sequence) => {
                json(self.adopt(&topic, partition, &choice, sequence).await)
            }
            RemoteRequest::Restore(step) => restore::serve(self, step, caller).await,
            RemoteRequest::PlanResumption(topic, partition, bytes) => {
                json(restore::plan_resumption(self, &topic, partition, bytes).await)
            }
            RemoteRequest::ResumeRetention(topic, partitions) => {
                json(restore::resume_retention(self, &topic, &partitions).await)
            }
        }
    }

    /// Like [`RemoteAdmin::serve_for`], for a test that has every permission.
    ///
    /// # Errors
    /// The same.
    #[cfg(feature = "sim")]
    pub async fn serve(&self, request: RemoteRequest) -> Result<Vec<u8>, ApiError> {
        struct SuperUser;
        impl Caller for SuperUser {
            fn authorize(&self, _: Operation, _: ResourceType, _: &str) -> Result<(), ApiError> {
                Ok(())
            }

            fn may_create_topics(&self) -> bool {
                true
            }

            fn enforces_acls(&self) -> bool {
                true
            }

            fn audit(&self, _: Vec<(String, i16)>) {}
        }
        self.serve_for(request, &SuperUser).await
    }

    fn image(&self) -> LocalImage {
        self.core.image()
    }

    fn catalog(&self) -> Rc<Catalog> {
        Catalog::new(&self.client, self.core.memory_budget())
    }

    async fn check_owner(&self) -> Result<(), StoreError> {
        let image = self.image();
        self.client.check_owner(&image.instance_id, image.remote.owner.as_deref()).await
    }

    async fn submit(&self, request: ControllerRequest) -> Result<(), ApiError> {
        match self.core.controller(request).await {
            Some(ControllerReply::Done(result)) => result,
            _ => Err(stopping()),
        }
    }

    /// Checks that the store is this cluster's, and first claims it if the cluster has not used one yet (TS6).
    async fn claim(&self) -> Result<(), ApiError> {
        self.check_owner().await?;
        let image = self.image();
        if image.remote.owner.is_none() {
            let marker = self.client.put_new_marker(&image.instance_id).await?;
            self.submit(ControllerRequest::ChangeRemote(vec![RemoteChange::Claim(marker)])).await?;
            self.check_owner().await?;
        }
        Ok(())
    }

    async fn claim_again(&self) -> Result<(), ApiError> {
        let image = self.image();
        if let Some(marker) = &image.remote.owner {
            self.client.check_owner(&image.instance_id, None).await?;
            self.client.put_marker(&image.instance_id, marker).await?;
        }
        self.claim().await
    }

    async fn status(&self) -> Result<BrokerStatus, ApiError> {
        let (mut partitions, image) = (Vec::new(), self.image());
        let mut failures = Vec::new();
        for shard in 0..self.core.shards() {
            let status = self.core.call_shard(shard, Class::Foreground, async |shard| {
                (shard.uploader.status().await, shard.io().stats().remote.failures())
            });
            let (own, reasons) = status.await.ok_or_else(stopping)?;
            partitions.extend(own);
            failures.extend(reasons);
        }
        let (mut leaderless, own) = (Vec::new(), self.core.config().node_id);
        let led: BTreeSet<_> = partitions.iter().map(|it: &TierStatus| (it.topic.as_str(), it.partition)).collect();
        for topic in image.topics.values().filter(|topic| is_tiered(&topic.configs)) {
            // An elected replica does not lead until its log continues the remote tier.
            let is_waiting = |index| !led.contains(&(topic.name.as_str(), index));
            let indexes = (0..).zip(&topic.partitions);
            let indexes =
                indexes.filter(|(index, state)| state.leader < 0 || state.leader == own && is_waiting(*index));
            leaderless.extend(indexes.map(|(index, _)| (topic.name.clone(), index)));
        }
        // The check of the owner does without a listing if it must, but sweeps and backups do not.
        let checked = async {
            self.client.list(engine_storage::remote::names::OWNERS, "").await?;
            self.check_owner().await?;
            Progress::load(&self.client, &image.instance_id).await
        };
        let checked = checked.await;
        // The last attempt at a backup may be older than the start or the end of a restore.
        if checked.as_ref().is_ok_and(Progress::is_unfinished) {
            failures.push(UNFINISHED_RESTORE.to_owned());
        }
        let store_error = checked.err().map(|error| error.to_string());
        Ok(BrokerStatus { store_error, failures, partitions, leaderless })
    }

    fn find(&self, topic: &str, partition: i32) -> Result<(PartitionId, RemotePointer), ApiError> {
        let image = self.image();
        let found = image.topic(topic).filter(|it| is_tiered(&it.configs) && image.has_partition(it.id, partition));
        let topic_id = found.ok_or_else(|| invalid(format!("There is no tiered partition {topic}-{partition}.")))?.id;
        Ok((PartitionId { topic_id, partition }, image.remote.pointer(topic_id, partition)))
    }

    async fn verify(&self, topic: &str, partition: i32, offset: i64) -> Result<Verified, ApiError> {
        let mut attempts = 0;
        loop {
            let (id, pointer) = self.find(topic, partition)?;
            let verified = verify::verify(&self.client, &self.catalog(), id, &pointer, offset).await?;
            if verified.problems.is_empty() {
                return Ok(verified);
            }
            // In the wrong store every object is missing, and with wrong credentials every object is denied. A commit
            // deletes objects, and a response can be damaged.
            self.check_owner().await?;
            attempts += usize::from(self.find(topic, partition)?.1 == pointer);
            if attempts == 2 {
                return Ok(verified);
            }
        }
    }

    async fn choose(&self, id: PartitionId, choice: &ManifestChoice) -> Result<(Listing, Option<Candidate>), ApiError> {
        self.check_owner().await?;
        let listing = Listing::load(&self.client, id, None).await?;
        let catalog = self.catalog();
        let (candidate, problems) = match choice {
            ManifestChoice::Empty => return Ok((listing, None)),
            ManifestChoice::Newest if !listing.has_had_manifest() => return Ok((listing, None)),
            ManifestChoice::Newest => listing.newest(&self.client, &catalog).await?,
            ManifestChoice::Named(name) => match listing.manifests.iter().find(|(_, known)| known == name) {
                Some(listed) => (Some(listing.read(&self.client, &catalog, listed).await?), Vec::new()),
                None => (None, Vec::new()),
            },
        };
        if candidate.is_none() {
            let names: Vec<_> = listing.manifests.iter().map(|(_, name)| name).collect();
            let reason = problems.first().map(|problem| format!(" ({problem})")).unwrap_or_default();
            return Err(invalid(format!(
                "The manifest is missing or unreadable{reason}. Name another with --manifest, or delete the remote \
                 records with --empty. The store has {names:?}."
            )));
        }
        Ok((listing, candidate))
    }

    async fn plan(&self, topic: &str, partition: i32, choice: &ManifestChoice) -> Result<AdoptionPlan, ApiError> {
        let (id, current) = self.find(topic, partition)?;
        let (_, candidate) = self.choose(id, choice).await?;
        let mut next = current.switched_off();
        if let Some(manifest) = candidate.as_ref().map(|it| &it.manifest) {
            (next.start, next.end, next.end_epoch) = (next.start.max(manifest.start), manifest.end, manifest.end_epoch);
        }
        let offsets = next.start..next.end;
        let effect = self.core.call_shard(self.core.shard_of(id), Class::Foreground, async move |shard| {
            shard.remote.adoption_effect(id, &next)
        });
        let Some(effect) = effect.await.flatten() else {
            return Err(ApiError::new(ErrorCode::NotLeaderOrFollower, "The partition has moved; try again."));
        };
        Ok(AdoptionPlan {
            offsets,
            missing_objects: candidate.as_ref().map_or(0, |it| it.missing),
            manifest: candidate.map(|it| it.name),
            effect,
            sequence: current.sequence,
        })
    }

    async fn adopt(&self, topic: &str, partition: i32, choice: &ManifestChoice, sequence: u64) -> Result<(), ApiError> {
        let (id, current) = self.find(topic, partition)?;
        let (listing, candidate) = self.choose(id, choice).await?;
        let next_sequence = listing.next_sequence(sequence);
        let (pointer, min_epoch) = match candidate {
            Some(it) => (it.copy(&self.client, &self.catalog(), id, next_sequence).await?, it.manifest.leader_epoch),
            None => (RemotePointer { sequence: listing.next_empty_sequence(sequence), ..current.switched_off() }, 0),
        };
        self.check_owner().await?;
        let leader = self.core.config().node_id;
        // The reply waits until this broker has applied the change, so it has resigned before it is elected again.
        self.submit(ControllerRequest::RestoreRemote(RemoteRestore::Adopt {
            id,
            leader,
            sequence,
            pointer,
            min_epoch,
        }))
        .await?;
        self.submit(ControllerRequest::RestoreRemote(RemoteRestore::Elect(id))).await
    }
}
