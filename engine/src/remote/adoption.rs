//! Finds a partition's manifest without a pointer, and copies it for a new pointer (TS25, TS26).
//!
//! The copy gets a sequence number far above all others, so that no former leader's sweep can delete it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::catalog::Catalog;
use super::client::StoreClient;
use super::manifest::{Checksum, Entry, Manifest, seal};
use super::names::{self, RoundId};
use crate::io::store::{StoreError, StoreErrorKind};
use crate::log::PartitionId;
use crate::metadata::remote::RemotePointer;

/// The distance between the greatest sequence number in the store and that of an adopted manifest.
const SEQUENCE_GAP: u64 = 1 << 20;

/// The names of one partition's objects.
pub(crate) struct Listing {
    id: PartitionId,
    names: BTreeSet<String>,
}

/// A manifest that has been read and verified, with its pages.
pub(crate) struct Candidate {
    /// The last component of the manifest's name.
    pub name: String,
    pub manifest: Manifest,
    /// The objects of each page.
    pages: Vec<Vec<Entry>>,
    /// The number of names that the manifest lists and the store does not have.
    pub missing: usize,
}

impl Listing {
    pub(crate) async fn load(client: &StoreClient, id: PartitionId) -> Result<Listing, StoreError> {
        Ok(Listing { id, names: client.list_all(&names::partition_directory(id)).await?.into_iter().collect() })
    }

    /// Returns the greatest sequence number in any name, or 0 if there are no objects.
    pub(crate) fn max_sequence(&self) -> u64 {
        self.names.iter().filter_map(|name| names::parse(name)).map(|(sequence, _)| sequence).fold(0, u64::max)
    }

    /// Returns the sequence number for a pointer that replaces one with the number `current`.
    pub(crate) fn next_sequence(&self, current: u64) -> u64 {
        self.max_sequence().max(current).saturating_add(SEQUENCE_GAP)
    }

    /// Returns the sequence number and the last component of each manifest's name, oldest first.
    pub(crate) fn manifests(&self) -> impl Iterator<Item = (u64, &str)> {
        self.names.iter().filter_map(|name| match names::parse(name)? {
            (sequence, true) => Some((sequence, name.rsplit('/').next()?)),
            _ => None,
        })
    }

    /// Reads the manifest whose name ends in `name`.
    pub(crate) async fn read(
        &self,
        client: &StoreClient,
        catalog: &Catalog,
        name: &str,
    ) -> Result<Candidate, StoreError> {
        let path = format!("{}/{name}", names::partition_directory(self.id));
        let manifest: Manifest = client.get_sealed(&path).await?;
        if !manifest.is_valid() {
            return Err(StoreError::new(StoreErrorKind::Corrupt, format!("{path} has an unknown format")));
        }
        let mut pages = Vec::new();
        for page in &manifest.pages {
            pages.push(catalog.page(self.id, page).await?.to_vec());
        }
        let listed = pages.iter().flatten().chain(&manifest.objects).flat_map(|object| object.names(self.id));
        let missing = listed.filter(|name| !self.names.contains(name)).count();
        Ok(Candidate { name: name.to_owned(), manifest, pages, missing })
    }

    /// Returns the manifest with the greatest sequence number, or `None` if no such manifest is readable.
    ///
    /// A manifest is written after its objects, so even one that was never committed is valid. If several rounds have
    /// competed for the number, the loser's objects may be partly deleted. An older manifest is never chosen, because
    /// the newer objects would then be deleted.
    pub(crate) async fn newest(
        &self,
        client: &StoreClient,
        catalog: &Catalog,
    ) -> Result<Option<Candidate>, StoreError> {
        let newest = self.manifests().map(|(sequence, _)| sequence).max();
        let mut candidates = Vec::new();
        for (_, name) in self.manifests().filter(|(sequence, _)| Some(*sequence) == newest) {
            match self.read(client, catalog, name).await {
                Ok(candidate) => candidates.push(candidate),
                Err(error) if error.kind.is_object_lost() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(candidates.into_iter().max_by_key(|it| (it.missing == 0, it.manifest.leader_epoch, it.manifest.end)))
    }
}

impl Candidate {
    /// Returns all objects, oldest first.
    pub(crate) fn objects(&self) -> impl Iterator<Item = &Entry> {
        self.pages.iter().flatten().chain(&self.manifest.objects)
    }

    /// Returns the pointer to a copy of the manifest that `round` has written with `checksum`.
    pub(crate) fn pointer(&self, round: RoundId, checksum: Checksum) -> RemotePointer {
        self.manifest.pointer(round, checksum, self.objects().next().map(Entry::summary).unwrap_or_default())
    }

    /// Writes the manifest and its pages again under the number `sequence`, and returns a pointer to the copy.
    pub(crate) async fn copy(
        &self,
        client: &StoreClient,
        id: PartitionId,
        sequence: u64,
    ) -> Result<RemotePointer, StoreError> {
        let (round, mut manifest) = (RoundId { sequence, nonce: client.io().random_u64() }, self.manifest.clone());
        for (page, objects) in manifest.pages.iter_mut().zip(&self.pages) {
            let bytes = Bytes::from(serde_json::to_vec(objects).expect("a page can be serialized"));
            *page = Entry::of_page(round.stem(page.from), objects, Checksum::of(&bytes));
            client.put_verified(&names::page(id, &page.stem), &bytes).await?;
        }
        let bytes = Bytes::from(seal(&manifest));
        client.put_verified(&round.manifest(id), &bytes).await?;
        Ok(self.pointer(round, Checksum::of(&bytes)))
    }
}
