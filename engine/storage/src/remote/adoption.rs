//! Finds a partition's manifest without a pointer, and copies it for a new pointer (TS25, TS26).
//!
//! The copy gets a sequence number far above all others, so that no former leader's sweep can delete it.

use bytes::Bytes;
use engine_metadata::remote::{ObjectSummary, RemotePointer};
use engine_runtime::io::LocalFuture;
use engine_runtime::io::store::{StoreError, StoreErrorKind};

use super::catalog::Catalog;
use super::client::StoreClient;
use super::listing::{EMPTY_SEQUENCE_STEP, Listing, NameLookup};
use super::manifest::{Checksum, Entry, MAX_MANIFEST_BYTES, Manifest};
use super::names::{self, RoundId};
use crate::log::PartitionId;

/// The distance between the greatest sequence number in the store and that of an adopted manifest.
const SEQUENCE_GAP: u64 = 1 << 20;

/// A manifest that has been read and validated, and whose pages have been too.
pub struct Candidate {
    /// The last component of the manifest's name.
    pub name: String,
    /// The parsed contents of the manifest.
    pub manifest: Manifest,
    oldest: ObjectSummary,
    /// The object that ends at the remote end.
    pub newest: Option<Entry>,
    /// The number of names that the manifest lists and the store does not have.
    pub missing: usize,
}

impl Listing {
    /// Returns the sequence number for a pointer that replaces one with the number `current`.
    pub fn next_sequence(&self, current: u64) -> u64 {
        self.max_sequence.max(current).saturating_add(SEQUENCE_GAP)
    }

    /// Like [`Listing::next_sequence`], for a pointer without a manifest.
    pub fn next_empty_sequence(&self, current: u64) -> u64 {
        if planted!(FirstUploadLooksLikeLostManifest) {
            return self.next_sequence(current);
        }
        self.next_sequence(current).checked_next_multiple_of(EMPTY_SEQUENCE_STEP).unwrap_or(u64::MAX)
    }

    /// Returns true if a round has written a manifest, so that records may have been evicted.
    pub fn has_had_manifest(&self) -> bool {
        self.has_later_round || !self.manifests.is_empty()
    }

    /// Returns the full name of the partition's object whose name ends in `name`.
    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}", names::partition_directory(self.id))
    }

    /// Reads one of the listing's `manifests`.
    pub fn read<'a>(
        &'a self,
        client: &'a StoreClient,
        catalog: &'a Catalog,
        (sequence, name): &'a (u64, String),
    ) -> LocalFuture<'a, Result<Candidate, StoreError>> {
        Box::pin(async move {
            let id = self.id;
            let sequence = *sequence;
            let parse = move |json: &[u8]| Manifest::parse(json, id.partition, sequence);
            let manifest = client.get_sealed(&self.path(name), MAX_MANIFEST_BYTES, parse).await?;
            let mut oldest = None;
            let mut newest = None;
            let mut missing = manifest.pages.len();
            let mut note = |objects: &[Entry]| {
                oldest = oldest.or(objects.first().map(Entry::summary));
                newest = objects.last().cloned().or(newest.take());
                missing += objects.iter().map(|object| object.parts as usize + 1).sum::<usize>();
            };
            for page in &manifest.pages {
                note(&catalog.page(id, page).await?);
            }
            note(&manifest.objects);
            let mut lookup = NameLookup::new(catalog, id, &manifest);
            let mut listed = self.names_after(client, None).await?;
            while let Some(last) = listed.last() {
                for name in &listed {
                    missing = missing.saturating_sub(lookup.contains(name).await?.into());
                }
                listed = self.names_after(client, Some(last)).await?;
            }
            Ok(Candidate { name: name.clone(), manifest, oldest: oldest.unwrap_or_default(), newest, missing })
        })
    }

    /// Returns the manifest with the greatest sequence number, or `None` if no such manifest is readable. Also
    /// describes the objects that have made a manifest unreadable.
    ///
    /// A manifest is written after its objects, so even one that was never committed is valid. If several rounds have
    /// competed for the number, the loser's objects may be partly deleted. An older manifest is never chosen, because
    /// the newer objects would then be deleted.
    pub async fn newest(
        &self,
        client: &StoreClient,
        catalog: &Catalog,
    ) -> Result<(Option<Candidate>, Vec<String>), StoreError> {
        let rank = |it: &Candidate| (it.missing == 0, it.manifest.leader_epoch, it.manifest.end);
        let mut best = None;
        let mut errors = Vec::new();
        for listed in self.manifests.iter().filter(|(sequence, _)| Some(*sequence) == self.newest_manifest()) {
            match self.read(client, catalog, listed).await {
                Ok(candidate) => best = best.into_iter().chain([candidate]).max_by_key(rank),
                Err(error) if error.kind.is_object_lost() => errors.push(error),
                Err(error) => return Err(error),
            }
        }
        errors.retain(|error| best.is_none() || error.kind == StoreErrorKind::Corrupt);
        Ok((best, errors.into_iter().map(|error| error.message).collect()))
    }
}

impl Candidate {
    /// Returns the pointer to a copy of the manifest that `round` has written with `checksum`.
    pub fn pointer(&self, round: RoundId, checksum: Checksum) -> RemotePointer {
        self.manifest.pointer(round, checksum, self.oldest)
    }

    /// Writes the manifest and its pages again under the number `sequence`, and returns a pointer to the copy.
    pub fn copy<'a>(
        &'a self,
        client: &'a StoreClient,
        catalog: &'a Catalog,
        id: PartitionId,
        sequence: u64,
    ) -> LocalFuture<'a, Result<RemotePointer, StoreError>> {
        Box::pin(async move {
            let round = RoundId { sequence, nonce: client.io().random_u64() };
            let mut manifest = self.manifest.clone();
            for page in &mut manifest.pages {
                let objects = catalog.page(id, page).await?;
                let (copy, bytes) = Entry::encode_page(id, round, &objects)?;
                client.put_verified(&names::page(id, &copy.stem), &Bytes::from(bytes)).await?;
                *page = copy;
            }
            let bytes = Bytes::from(manifest.encode(id, round, client.max_parsed_bytes())?);
            client.put_verified(&round.manifest(id), &bytes).await?;
            Ok(self.pointer(round, Checksum::of(&bytes)))
        })
    }
}
