//! The subjects, schemas and settings that the records of `_schemas` describe.
//!
//! The maps are persistent, so a copy is cheap, and a request keeps its state while the follower applies more records.
//!
//! Invariant: a schema exists exactly while a version has its id. The indexes list exactly the existing schemas.

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::node::schema_log::{Page, RESTORE_KEY, RestoreMarker};
use rpds::{RedBlackTreeMapSync as Map, RedBlackTreeSetSync as Set};

use crate::index::{Lookup, SCHEMA_INDEX_BYTES, SchemaIndex};
use crate::records::{COUNTER_KEY, Counter, Fields, Key, Record, Setting, Version};
use crate::schema::{Name, Schema, SchemaKey};

/// The ids that are skipped after each event that may have lost records (G11).
const SKIPPED_IDS: i64 = 10_000;
/// The most blocks of [`SKIPPED_IDS`] that one event skips.
const MAX_SKIPPED_BLOCKS: i64 = 100;
/// The memory of one entry of a map or a set, without its texts.
const ENTRY_BYTES: usize = 176;

/// The versions of one subject, by number.
pub(crate) type Versions = Map<i32, Version>;

/// The result of applying the records up to some offset.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub subjects: Map<Name, Versions>,
    pub schemas: Map<i32, Arc<Schema>>,
    /// The id, subject and number of each version.
    users: Set<(i32, Name, i32)>,
    guids: Set<([u8; 16], i32)>,
    pub index: SchemaIndex,
    /// The subject and number of each referenced version, with the id of the schema that refers to it.
    referrers: Set<(Name, i32, i32)>,
    settings: Map<(Setting, Option<Name>), Fields>,
    /// For each key, the keys of another registry that need a tombstone before it is written. These are its other
    /// spellings, and for the deletion of a subject, the versions that only the earlier deletion hides.
    obsolete: Set<(Key, Vec<u8>)>,
    counter: Option<Counter>,
    max_id: i32,
    /// The number of the last restore, or 0.
    pub restores: i64,
    /// The number of records that were malformed, unknown or in conflict.
    pub skipped_records: u64,
    /// The number of those that gave a known id another schema.
    pub conflicts: u64,
    /// The estimated memory.
    pub bytes: usize,
    /// The estimated size of the live records. Unlike the memory, it counts a schema once for each of its versions.
    pub record_bytes: usize,
}

fn version_bytes(subject: &str, version: &Version) -> usize {
    3 * ENTRY_BYTES + 2 * subject.len() + version.unknown.bytes()
}

fn record_bytes(subject: &str, version: &Version) -> usize {
    2 * ENTRY_BYTES + subject.len() + version.value_bytes
}

fn schema_bytes(schema: &Schema) -> usize {
    // The allocator rounds a size up by at most an eighth.
    (2 + 2 * schema.references.len()) * ENTRY_BYTES
        + SCHEMA_INDEX_BYTES
        + size_of::<Schema>()
        + schema.text_bytes() / 8 * 9
}

impl State {
    /// Applies one record, or counts it as skipped (G8).
    pub(crate) fn apply(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) {
        // Karapace writes an empty value in place of a tombstone.
        let value = value.filter(|value| !value.is_empty());
        if key.and_then(|key| self.try_apply(key, value)).is_none() {
            self.skipped_records += 1;
        }
    }

    fn try_apply(&mut self, spelling: &[u8], value: Option<&[u8]>) -> Option<()> {
        let fields = || serde_json::from_slice::<Fields>(value?).ok();
        let key = Key::parse(spelling)?;
        match (&key, value) {
            (Key::Noop, Some(value)) if spelling == COUNTER_KEY => {
                self.counter = Some(serde_json::from_slice(value).ok()?);
                return Some(());
            }
            (Key::Noop, Some(value)) if spelling == RESTORE_KEY => {
                self.restores = serde_json::from_slice::<RestoreMarker>(value).ok()?.restores;
                return Some(());
            }
            (Key::Noop, _) => return Some(()),
            (Key::Version(subject, number), Some(value)) => {
                let (version, schema) = Version::parse(value)?;
                self.put(subject, *number, version, schema)?;
            }
            (Key::Version(subject, number), None) => self.remove(subject, *number),
            (Key::Setting(setting, subject), Some(_)) => self.set(*setting, subject, Some(fields()?)),
            (Key::Setting(setting, subject), None) => self.set(*setting, subject, None),
            (Key::DeleteSubject(subject), Some(_)) => self.delete_up_to(subject, fields()?.get("version")?),
            (Key::ClearSubject(subject), Some(_)) => self.remove_deleted(subject.as_ref()),
            (Key::DeleteSubject(_) | Key::ClearSubject(_), None) => {}
        }
        if let Key::Version(subject, _) = &key {
            self.set_obsolete(Key::DeleteSubject(subject.clone()), spelling, false);
        }
        if spelling != key.to_bytes() {
            self.set_obsolete(key, spelling, value.is_some());
        }
        Some(())
    }

    /// Records whether the key `bytes` needs a tombstone before `key` is written.
    fn set_obsolete(&mut self, key: Key, bytes: &[u8], is_obsolete: bool) {
        let entry_bytes = ENTRY_BYTES + 2 * bytes.len();
        let entry = (key, bytes.to_vec());
        self.bytes -= if self.obsolete.remove_mut(&entry) { entry_bytes } else { 0 };
        if is_obsolete {
            self.bytes += entry_bytes;
            self.obsolete.insert_mut(entry);
        }
    }

    fn put(&mut self, subject: &Name, number: i32, version: Version, schema: Schema) -> Option<()> {
        let id = version.id;
        self.max_id = self.max_id.max(id);
        let known = self.schemas.get(&id).cloned();
        let known = known.filter(|known| known.text == schema.text && known.has_attributes_of(&schema));
        // A version may rewrite its own text, because compaction would remove the earlier one.
        if known.is_none() && self.users_of(id).any(|user| user != (subject, number)) {
            self.conflicts += 1;
            return None;
        }
        self.remove(subject, number);
        if !self.schemas.contains_key(&id) {
            let schema = known.unwrap_or_else(|| Arc::new(schema));
            self.bytes += schema_bytes(&schema);
            self.guids.insert_mut((schema.guid(), id));
            self.index.insert(id, &schema);
            for reference in &schema.references {
                self.referrers.insert_mut((reference.subject.as_str().into(), reference.version, id));
            }
            self.schemas.insert_mut(id, schema);
        }
        self.bytes += version_bytes(subject, &version);
        self.record_bytes += record_bytes(subject, &version);
        self.users.insert_mut((id, subject.clone(), number));
        let versions = self.subjects.get(subject).cloned().unwrap_or_default();
        self.subjects.insert_mut(subject.clone(), versions.insert(number, version));
        Some(())
    }

    fn remove(&mut self, subject: &Name, number: i32) {
        let Some(version) = self.version(subject, number).cloned() else { return };
        self.bytes -= version_bytes(subject, &version);
        self.record_bytes -= record_bytes(subject, &version);
        match self.subjects[subject].remove(&number) {
            versions if versions.is_empty() => _ = self.subjects.remove_mut(subject),
            versions => self.subjects.insert_mut(subject.clone(), versions),
        }
        let id = version.id;
        assert!(self.users.remove_mut(&(id, subject.clone(), number)), "every version must be a user of its id");
        if self.users_of(id).next().is_none() {
            let schema = self.schemas[&id].clone();
            self.bytes -= schema_bytes(&schema);
            self.guids.remove_mut(&(schema.guid(), id));
            self.index.remove(id, &schema);
            for reference in &schema.references {
                self.referrers.remove_mut(&(reference.subject.as_str().into(), reference.version, id));
            }
            self.schemas.remove_mut(&id);
        }
    }

    fn set(&mut self, setting: Setting, subject: &Option<Name>, fields: Option<Fields>) {
        let key = (setting, subject.clone());
        let bytes = |fields: &Fields| ENTRY_BYTES + subject.as_deref().map_or(0, str::len) + fields.bytes();
        let before = self.settings.get(&key).map_or(0, bytes);
        self.bytes -= before;
        self.record_bytes -= before;
        self.settings.remove_mut(&key);
        if let Some(mut fields) = fields {
            fields.0.retain(|name, _| !["subject", "offset", "ts"].contains(&name.as_str()));
            self.bytes += bytes(&fields);
            self.record_bytes += bytes(&fields);
            self.settings.insert_mut(key, fields);
        }
    }

    fn delete_up_to(&mut self, subject: &Name, last: i32) {
        let Some(before) = self.subjects.get(subject).cloned() else { return };
        let mut after = before.clone();
        for (number, version) in before.range(..=last).filter(|(_, version)| !version.is_deleted) {
            after.insert_mut(*number, Version { is_deleted: true, ..version.clone() });
        }
        self.subjects.insert_mut(subject.clone(), after);
    }

    fn remove_deleted(&mut self, only: Option<&Name>) {
        let subjects = self.subjects.clone();
        for (subject, versions) in subjects.iter().filter(|(subject, _)| only.is_none_or(|only| only == *subject)) {
            for (number, _) in versions.iter().filter(|(_, version)| version.is_deleted) {
                self.remove(subject, *number);
                let key = Key::Version(subject.clone(), *number).to_bytes();
                self.set_obsolete(Key::DeleteSubject(subject.clone()), &key, true);
            }
        }
    }

    /// Indexes the fingerprints that requests have computed since the last call.
    pub(crate) fn index_parsed(&mut self) {
        for guid in self.index.take_parsed() {
            for id in self.ids_of(SchemaKey::Guid(guid)) {
                self.index.insert(id, &self.schemas[&id]);
            }
        }
    }

    pub(crate) fn version_count(&self) -> usize {
        self.users.size()
    }

    pub(crate) fn version(&self, subject: &str, number: i32) -> Option<&Version> {
        self.subjects.get(subject)?.get(&number)
    }

    /// Returns the versions of a subject in ascending order, with the soft-deleted ones if `with_deleted`.
    pub(crate) fn versions(
        &self,
        subject: &str,
        with_deleted: bool,
    ) -> impl DoubleEndedIterator<Item = (i32, &Version)> + use<'_> {
        let all = self.subjects.get(subject).into_iter().flat_map(|versions| versions.iter());
        all.filter(move |(_, version)| with_deleted || !version.is_deleted).map(|(number, version)| (*number, version))
    }

    /// Like [`State::versions`], but may leave out the versions whose schemas none of `lookups` finds.
    pub(crate) fn versions_for(
        &self,
        subject: &str,
        with_deleted: bool,
        lookups: &[Lookup<'_>],
    ) -> Vec<(i32, &Version)> {
        let Some((name, versions)) = self.subjects.get_key_value(subject) else { return Vec::new() };
        let ids = Vec::from_iter(self.index.ids(lookups).take(versions.size()));
        // The index covers all subjects, so the subject's own list can be the shorter one.
        if ids.len() == versions.size() {
            return self.versions(subject, with_deleted).collect();
        }
        let users = |id| self.users.range((id, name.clone(), i32::MIN)..=(id, name.clone(), i32::MAX));
        let numbers = BTreeSet::from_iter(ids.into_iter().flat_map(users).map(|(_, _, number)| *number));
        let found = numbers.into_iter().map(|number| (number, &versions[&number]));
        found.filter(|(_, version)| with_deleted || !version.is_deleted).collect()
    }

    pub(crate) fn schema_of(&self, version: &Version) -> &Arc<Schema> {
        &self.schemas[&version.id]
    }

    /// Returns the subject and number of each version that has the schema `id`.
    pub(crate) fn users_of(&self, id: i32) -> impl Iterator<Item = (&Name, i32)> {
        let from = self.users.range((id, Name::default(), i32::MIN)..);
        from.take_while(move |user| user.0 == id).map(|(_, subject, number)| (subject, *number))
    }

    pub(crate) fn has_user(&self, id: i32, subject: &str) -> bool {
        let subject = Name::from(subject);
        self.users.range((id, subject.clone(), i32::MIN)..=(id, subject, i32::MAX)).next().is_some()
    }

    /// Returns the existing ids that `key` names. After an import, a GUID can have several.
    pub(crate) fn ids_of(&self, key: SchemaKey) -> Vec<i32> {
        match key {
            SchemaKey::Id(id) => Vec::from_iter(self.schemas.contains_key(&id).then_some(id)),
            SchemaKey::Guid(guid) => self.guids.range((guid, i32::MIN)..=(guid, i32::MAX)).map(|it| it.1).collect(),
        }
    }

    /// Returns the ids of the schemas that refer to a version.
    pub(crate) fn referrers_of(&self, subject: &str, number: i32) -> impl Iterator<Item = i32> + use<'_> {
        let subject = Name::from(subject);
        self.referrers.range((subject.clone(), number, i32::MIN)..=(subject, number, i32::MAX)).map(|it| it.2)
    }

    /// Returns the setting that is stored for exactly this subject, or for the whole registry.
    pub(crate) fn own_setting(&self, setting: Setting, subject: Option<&str>) -> Option<&Fields> {
        self.settings.get(&(setting, subject.map(Name::from)))
    }

    /// Returns a field of a subject's setting, or else of the registry's.
    pub(crate) fn effective<T: serde::de::DeserializeOwned>(
        &self,
        setting: Setting,
        subject: Option<&str>,
        field: &str,
    ) -> Option<T> {
        [subject, None].into_iter().find_map(|scope| self.own_setting(setting, scope)?.get(field))
    }

    /// Returns the records that give `key` a value, or remove it. They first remove its other spellings, which
    /// compaction would keep (G8).
    pub(crate) fn records_for(&self, key: &Key, value: Option<Vec<u8>>) -> Vec<Record> {
        let others = self.obsolete.range((key.clone(), Vec::new())..).take_while(|(other, _)| other == key);
        others.map(|(_, spelling)| (spelling.clone(), None)).chain([(key.to_bytes(), value)]).collect()
    }

    /// Returns the estimated bytes of a subject's versions. A shared schema counts for each of them.
    pub(crate) fn bytes_of(&self, subject: &str) -> usize {
        let memory = |version: &Version| version_bytes(subject, version) + schema_bytes(self.schema_of(version));
        self.versions(subject, true).map(|(_, version)| memory(version).max(record_bytes(subject, version))).sum()
    }

    /// Returns the subject and number of each version that refers to a version.
    pub(crate) fn referring_versions(
        &self,
        subject: &str,
        number: i32,
        with_deleted: bool,
    ) -> impl Iterator<Item = (&Name, i32)> + use<'_> {
        let all = self.referrers_of(subject, number).flat_map(move |id| self.users_of(id));
        all.filter(move |(user, number)| self.version(user, *number).is_some_and(|it| with_deleted || !it.is_deleted))
    }

    /// Returns the id after the highest one that the records show as used.
    pub(crate) fn used_ids_end(&self) -> i64 {
        self.counter.as_ref().map_or(0, |it| it.next_id).max(i64::from(self.max_id) + 1)
    }

    /// Returns the lowest id that cannot have been assigned (G11).
    ///
    /// Each event that may have lost records since the counter was stored skips ids. A second event can lose the records
    /// that were written after the first, including the counter. Elections and restores therefore skip one block for
    /// each step of their number, so that the second event passes the ids of the first. A mirror makes these numbers
    /// jump, so the count of blocks wraps around.
    ///
    /// A cluster can also have restored or mirrored records without the topic that had their schemas. Its first id
    /// therefore skips blocks too.
    ///
    /// The count starts after the ids that the metadata has reserved for earlier topics. If the records of this topic
    /// were deleted, it also starts after its own.
    pub(crate) fn next_id(&self, page: &Page) -> i64 {
        let now = &page.losses;
        let mut counter = self.counter.as_ref();
        if planted!(RegistryForgetsNextId) {
            counter = None;
        }
        let next = counter.map_or(0, |it| it.next_id).max(i64::from(self.max_id) + 1);
        let blocks = |steps: i64| if steps > 0 { 1 + (steps - 1) % MAX_SKIPPED_BLOCKS } else { 0 };
        let then = counter.map(|it| &it.losses);
        let unclean_epoch = then.filter(|it| it.cluster == now.cluster).map_or(-1, |it| it.unclean_epoch);
        let elections = blocks(i64::from(now.unclean_epoch) - i64::from(unclean_epoch));
        let restores = blocks(self.restores.saturating_sub(counter.map_or(0, |it| it.restores)).saturating_abs());
        let mut generation = page.generation;
        if planted!(RegistryRestartsIds) {
            generation = 0;
        }
        let restores = if next == 1 && restores == 0 { blocks(generation) } else { restores };
        let has_failed_over = now.failover_ms != 0 && then.is_none_or(|it| it.failover_ms != now.failover_ms);
        let is_emptied = self.counter.is_none() && self.max_id == 0 && page.end.offset > 0;
        let next = next.max(if is_emptied { page.reserved_ids.end } else { page.reserved_ids.start });
        next.saturating_add((elections + restores + i64::from(has_failed_over)) * SKIPPED_IDS)
    }
}
