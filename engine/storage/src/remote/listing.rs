//! Lists a partition's objects, and compares the names with a manifest.
//!
//! A partition can have millions of objects, and the store's writer can add any number. The memory that this module
//! takes does not depend on that number.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::LocalFuture;
use engine_runtime::io::store::StoreError;

use super::catalog::{Catalog, Loaded};
use super::client::StoreClient;
use super::manifest::{Entry, Manifest};
use super::names;
use crate::log::PartitionId;

/// The number of names that a [`Listing`] keeps. Further names are listed again when they are needed.
const MAX_KEPT_NAMES: usize = 4_000;
/// The number of manifests that a [`Listing`] knows. A partition has more than one only after failures.
const MAX_MANIFESTS: usize = 64;
/// The time after which [`Listing::load`] fails, because a faulty store could invent names for ever.
const MAX_LOAD_TIME: Duration = Duration::from_hours(6);
/// A remote tier begins empty at a multiple of this sequence number, so the names show which round was its first.
pub(super) const EMPTY_SEQUENCE_STEP: u64 = 1 << 32;

/// A summary of the names of one partition's objects.
pub struct Listing {
    /// The partition whose objects are listed.
    pub id: PartitionId,
    first_names: Vec<String>,
    /// True if `first_names` are all names.
    is_complete: bool,
    /// The greatest sequence number in any name, or 0 if there are no objects.
    pub max_sequence: u64,
    /// A name that has `max_sequence`.
    pub newest_name: String,
    /// True if an object has the sequence number that [`Listing::load`] was asked for.
    pub has_sequence: bool,
    /// True if an object was written for a later commit than the first of an empty remote tier.
    pub(super) has_later_round: bool,
    /// The sequence numbers and the last name components of the newest manifests.
    pub manifests: BTreeSet<(u64, String)>,
}

impl Listing {
    /// Lists the partition, and notes whether an object has the sequence number `wanted`.
    pub fn load(
        client: &StoreClient,
        id: PartitionId,
        wanted: Option<u64>,
    ) -> LocalFuture<'_, Result<Listing, StoreError>> {
        Box::pin(async move {
            let mut listing = Listing {
                id,
                first_names: Vec::new(),
                is_complete: true,
                max_sequence: 0,
                newest_name: String::new(),
                has_sequence: false,
                has_later_round: false,
                manifests: BTreeSet::new(),
            };
            let mut after = Some(String::new());
            let directory = names::partition_directory(id);
            let deadline = client.io().now() + MAX_LOAD_TIME;
            while let Some(last) = after {
                if client.io().now() >= deadline {
                    return Err(client.endless_listing(&directory));
                }
                let (listed, has_more) = client.list(&directory, &last).await?;
                after = listed.last().filter(|_| has_more).cloned();
                listed.iter().for_each(|name| listing.note(name, wanted));
                listing.is_complete = listing.first_names.len() < MAX_KEPT_NAMES;
                if listing.is_complete {
                    listing.first_names.extend(listed);
                }
            }
            Ok(listing)
        })
    }

    fn note(&mut self, name: &str, wanted: Option<u64>) {
        let Some((sequence, is_manifest)) = names::parse(name) else { return };
        self.has_sequence |= Some(sequence) == wanted;
        self.has_later_round |= sequence % EMPTY_SEQUENCE_STEP > 1;
        if sequence > self.max_sequence {
            self.max_sequence = sequence;
            name.clone_into(&mut self.newest_name);
        }
        if is_manifest {
            self.manifests.insert((sequence, name.rsplit('/').next().unwrap_or(name).to_owned()));
            if self.manifests.len() > MAX_MANIFESTS {
                self.manifests.pop_first();
            }
        }
    }

    /// Returns the greatest sequence number of a manifest.
    pub(crate) fn newest_manifest(&self) -> Option<u64> {
        self.manifests.last().map(|(sequence, _)| *sequence)
    }

    /// Returns the first names if `last` is `None`. Otherwise `last` must be the last name of the previous call, and
    /// the result has the next names. It is empty at the end.
    pub(crate) async fn names_after(
        &self,
        client: &StoreClient,
        last: Option<&str>,
    ) -> Result<Vec<String>, StoreError> {
        let Some(last) = last else { return Ok(self.first_names.clone()) };
        if self.is_complete {
            return Ok(Vec::new());
        }
        Ok(client.list(&names::partition_directory(self.id), last).await?.0)
    }
}

/// Tells whether a manifest or one of its pages has a name. For names in order, it reads each page once.
pub(crate) struct NameLookup<'a> {
    catalog: &'a Catalog,
    id: PartitionId,
    manifest: &'a Manifest,
    /// The objects of the last page that was needed.
    page: Rc<Loaded<Vec<Entry>>>,
}

impl<'a> NameLookup<'a> {
    pub(crate) fn new(catalog: &'a Catalog, id: PartitionId, manifest: &'a Manifest) -> NameLookup<'a> {
        NameLookup { catalog, id, manifest, page: Rc::default() }
    }

    /// Returns true if `name` is that of a page, an index or a part. Each begins with the first offset of its entry.
    pub(crate) async fn contains(&mut self, name: &str) -> Result<bool, StoreError> {
        let Some(offset) = names::offset_of(name) else { return Ok(false) };
        let objects = match covering(&self.manifest.pages, offset) {
            None => &self.manifest.objects,
            Some(page) if page.has_name(self.id, name) => return Ok(true),
            Some(page) => {
                if self.page.first().is_none_or(|first| first.from != page.from) {
                    self.page = self.catalog.page(self.id, page).await?;
                }
                &self.page.value
            }
        };
        Ok(covering(objects, offset).is_some_and(|object| object.has_name(self.id, name)))
    }
}

fn covering(entries: &[Entry], offset: i64) -> Option<&Entry> {
    entries.get(entries.partition_point(|entry| entry.to <= offset)).filter(|entry| entry.from <= offset)
}
