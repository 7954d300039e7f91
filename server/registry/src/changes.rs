//! Decides on a change: a view and a request give a reply and the records to append (G3 to G6).

use engine::node::schema_log::{PAGE_BYTES, TOPIC, Writer};
use engine_metadata::acls::Operation;
use serde_json::json;

use crate::candidate::Candidate;
use crate::error::{self, Error};
use crate::follower::View;
use crate::queries::{select, with_default};
use crate::records::{Fields, Key, MAX_VALUE_BYTES, Record, Setting, Version};
use crate::reply::Body;
use crate::request::{Change, ChangeKind, Parameters, Selector, Submitted};
use crate::schema::{Name, Schema, SchemaKey};
use crate::session::{Scope, Session};
use crate::state::State;

/// The size after which the permanent deletion of a subject continues in another batch.
const MAX_TOMBSTONE_BYTES: usize = PAGE_BYTES;

/// The decision on a change.
#[derive(Debug)]
pub(crate) struct Plan {
    /// Empty if the registry already is as the request wants it.
    pub records: Vec<Record>,
    pub body: Body,
    /// The id of the version that the records add.
    pub id: Option<i32>,
    /// True if the change needs another batch after this one.
    pub continues: bool,
}

impl Plan {
    fn new(records: Vec<Record>, body: Body) -> Plan {
        Plan { records, body, id: None, continues: false }
    }
}

fn mode_of(state: &State, subject: Option<&str>) -> String {
    let global = state.effective::<String>(Setting::Mode, None, "mode").filter(|mode| mode == "READONLY_OVERRIDE");
    global.or_else(|| state.effective(Setting::Mode, subject, "mode")).unwrap_or("READWRITE".to_owned())
}

/// Checks that Corelog may write the topic (G12).
fn check_owner(view: &View) -> Result<(), Error> {
    match view.page.as_ref().map(|page| page.writer) {
        None | Some(Writer::Corelog) => Ok(()),
        Some(Writer::Mirror) => Err(Error::not_permitted(format!(
            "The registry is read-only while a mirror copies the topic {TOPIC}. Change the source's registry, or \
             promote the mirror."
        ))),
        Some(Writer::Foreign | Writer::Restore) => Err(Error::not_permitted(format!(
            "The registry is read-only, because another registry may be writing the topic {TOPIC}. Stop that \
             registry, and run `corelog schema take-over`."
        ))),
    }
}

/// Checks that a subject, or the registry's config, may change.
fn check_writable(view: &View, subject: Option<&str>) -> Result<(), Error> {
    check_owner(view)?;
    match (mode_of(&view.state, subject).as_str(), subject) {
        ("READWRITE" | "IMPORT", _) => Ok(()),
        (_, Some(subject)) => Err(Error::not_permitted(format!("Subject {subject} is in read-only mode."))),
        (_, None) => Err(Error::not_permitted("The registry is in read-only mode.")),
    }
}

fn registered(id: i32, number: i32, schema: &Schema) -> Body {
    Body::Value(json!({ "id": id, "version": number, "guid": SchemaKey::Guid(schema.guid()).to_string() }))
}

fn next_version(state: &State, subject: &str) -> Result<i32, Error> {
    let last = state.versions(subject, true).next_back().map_or(0, |(number, _)| number);
    last.checked_add(1).ok_or_else(|| Error::not_permitted(format!("Subject {subject} has the highest version.")))
}

/// Returns the records that remove everything of a subject but its versions.
fn subject_tombstones(state: &State, subject: &Name) -> Vec<Record> {
    let is_set = |setting: &Setting| state.own_setting(*setting, Some(subject)).is_some();
    let settings = [Setting::Config, Setting::Mode].into_iter().filter(is_set);
    let keys = settings.map(|setting| Key::Setting(setting, Some(subject.clone())));
    keys.chain([Key::DeleteSubject(subject.clone())]).flat_map(|key| state.records_for(&key, None)).collect()
}

impl Session<'_> {
    /// Decides on `change` for the state of `view`.
    pub(crate) fn plan(&self, view: &View, change: &Change) -> Result<Plan, Error> {
        let parameters = &change.parameters;
        match &change.kind {
            ChangeKind::Register(subject, submitted) => self.register(view, subject, submitted, parameters),
            ChangeKind::DeleteVersion(subject, selector) => self.delete_version(view, subject, *selector, parameters),
            ChangeKind::DeleteSubject(subject) => self.delete_subject(view, subject, parameters),
            ChangeKind::Set(setting, subject, fields) => self.set(view, *setting, subject, fields, parameters),
            ChangeKind::Unset(setting, subject) => self.unset(view, *setting, subject),
            ChangeKind::TakeOver => unreachable!("taking the topic over appends no records"),
        }
    }

    /// Checks that no version which stays refers to a version (G5). A soft-deleted version still decodes records, so it
    /// counts against a permanent deletion. The versions of `leaving` do not count.
    fn check_unreferenced(
        &self,
        state: &State,
        subject: &str,
        number: i32,
        parameters: &Parameters,
        leaving: Option<&str>,
    ) -> Result<(), Error> {
        let is_permanent = parameters.is_set("permanent");
        if parameters.is_set("force") && !is_permanent {
            return Ok(());
        }
        let mut referrers = state.referring_versions(subject, number, is_permanent);
        let Some((user, version)) = referrers.find(|(user, _)| Some(&user[..]) != leaving) else { return Ok(()) };
        let referrer = match self.may_read(user) {
            true => format!("Version {version} of {user}"),
            false => format!("Schema {}, whose subject you may not read,", state.subjects[user][&version].id),
        };
        let remedy = match is_permanent {
            true => "First delete that schema permanently, because its records need the reference",
            false => "First delete that schema, or use force, after which the reference still resolves",
        };
        let message = format!("{referrer} has a reference to version {number} of {subject}. {remedy}.");
        Err(Error::new(error::REFERENCED, message))
    }

    /// Returns true if a producer sets only the level that applies to `subject` already, as KafkaJS's client does.
    /// Nothing is stored then, so that the subject keeps following the global level.
    fn repeats_level(&self, state: &State, subject: &str, fields: &Fields) -> bool {
        const LEVEL: &str = "compatibilityLevel";
        let allows = |operation| self.permissions.allows(operation, Scope::of(Some(subject)));
        let level = state.effective::<String>(Setting::Config, Some(subject), LEVEL);
        let level = level.or_else(|| with_default(Setting::Config, None).get(LEVEL));
        fields.0.len() == 1
            && fields.get::<String>(LEVEL) == level
            && allows(Operation::Write)
            && !allows(Operation::AlterConfigs)
    }

    fn register(
        &self,
        view: &View,
        subject: &Name,
        submitted: &Submitted,
        parameters: &Parameters,
    ) -> Result<Plan, Error> {
        self.require(Operation::Write, Some(subject))?;
        let state = &view.state;
        let candidate = Candidate::new(self, state, subject, &submitted.schema, parameters)?;
        let is_import = mode_of(state, Some(subject)) == "IMPORT";
        if let Some(id) = submitted.id.filter(|_| is_import) {
            return self.import(view, subject, &candidate, id, submitted.version);
        }
        // Serializers repeat their registrations, which must also succeed while the registry is read-only.
        let found = candidate.find_version(false)?.filter(|found| {
            submitted.id.is_none_or(|id| id == found.version.id)
                && (submitted.schema.rule_set.is_none() || state.schema_of(found.version).rule_set.is_some())
        });
        let Some(found) = found else {
            return self.register_new(view, subject, submitted, candidate.marked()?.unwrap_or(candidate));
        };
        // The producer gets an exact version, unless that would stop it or make an old schema the latest one.
        if found.is_ambiguous
            && let Some(marked) = candidate.marked()?
            && candidate.is_latest(found)?
        {
            match self.register_new(view, subject, submitted, marked) {
                Err(refusal) if refusal.status() < 500 => {}
                result => return result,
            }
        }
        let (number, version) = candidate.accept(found);
        Ok(Plan::new(Vec::new(), registered(version.id, number, state.schema_of(version))))
    }

    /// Adds a schema that the subject does not have.
    fn register_new(
        &self,
        view: &View,
        subject: &Name,
        submitted: &Submitted,
        mut candidate: Candidate<'_>,
    ) -> Result<Plan, Error> {
        let state = &view.state;
        check_writable(view, Some(subject))?;
        match (mode_of(state, Some(subject)) == "IMPORT", submitted.id) {
            (true, _) => {
                return Err(Error::not_permitted(format!("Subject {subject} is in IMPORT mode, which needs an id.")));
            }
            (_, Some(_)) => {
                return Err(Error::not_permitted(format!(
                    "Subject {subject} is not in IMPORT mode, so the registry assigns the id."
                )));
            }
            _ => {}
        }
        check_no_rules(state, subject, &submitted.schema)?;
        let number = next_version(state, subject)?;
        if submitted.version.is_some_and(|version| version != number) {
            return Err(Error::invalid_schema(format_args!("the next version of {subject} is {number}")));
        }
        let is_deleted =
            |it: &&crate::schema::Reference| state.version(&it.subject, it.version).is_some_and(|it| it.is_deleted);
        if let Some(reference) = candidate.schema.references.iter().find(is_deleted) {
            return Err(crate::session::missing_reference(reference));
        }
        let messages = candidate.incompatibilities(None)?;
        if !messages.is_empty() {
            return Err(Error::new(
                error::INCOMPATIBLE,
                format!(
                    "Schema being registered is incompatible with an earlier schema for subject \"{subject}\", details: \
                     [{}], compatibility: {}",
                    messages.join("; "),
                    candidate.level()
                ),
            ));
        }
        if candidate.schema.metadata.is_none() {
            let latest = state.versions(subject, false).next_back();
            candidate.schema.metadata = latest.and_then(|(_, version)| state.schema_of(version).metadata.clone());
        }
        if let Some(id) = candidate.find_id()? {
            return self.add(state, subject, number, id, &state.schemas[&id]);
        }
        let id = view.page.as_ref().map_or(1, |page| state.next_id(page));
        let id = i32::try_from(id).or(Err(Error::not_permitted("The registry has assigned the highest id.")))?;
        assert!(!state.schemas.contains_key(&id), "a new id must not name a schema");
        self.add(state, subject, number, id, &candidate.canonical()?)
    }

    /// Stores a schema as it was sent, so that it keeps its GUID. It need not parse, because records may use its id.
    fn import(
        &self,
        view: &View,
        subject: &Name,
        candidate: &Candidate<'_>,
        id: i32,
        number: Option<i32>,
    ) -> Result<Plan, Error> {
        self.require(Operation::Alter, None)?;
        let state = &view.state;
        let known = state.schemas.get(&id);
        if let Some(known) = known {
            let is_equal = known.has_attributes_of(&candidate.schema)
                && (known.text == candidate.schema.text || candidate.has_meaning_of(known)?);
            if !is_equal {
                return Err(Error::not_permitted(format!("The id {id} already names another schema.")));
            }
        }
        let with_id = || state.versions(subject, false).find(|(_, version)| version.id == id).map(|(number, _)| number);
        let number = number.or_else(with_id).map_or_else(|| next_version(state, subject), Ok)?;
        let schema = known.map_or(&candidate.schema, |known| known);
        match state.version(subject, number) {
            Some(version) if version.id != id => {
                Err(Error::not_permitted(format!("Version {number} of {subject} already has the id {}.", version.id)))
            }
            Some(version) if !version.is_deleted => Ok(Plan::new(Vec::new(), registered(id, number, schema))),
            _ => {
                check_owner(view)?;
                check_no_rules(state, subject, schema)?;
                self.add(state, subject, number, id, schema)
            }
        }
    }

    fn add(&self, state: &State, subject: &Name, number: i32, id: i32, schema: &Schema) -> Result<Plan, Error> {
        let value = Version { id, is_deleted: false, unknown: Fields::default(), value_bytes: 0 }
            .to_value(subject, number, schema);
        if value.len() > MAX_VALUE_BYTES {
            return Err(Error::too_large(format_args!(
                "its record has {} bytes, and the limit is {MAX_VALUE_BYTES}",
                value.len()
            )));
        }
        // A record that the followers would skip must never be acknowledged.
        Version::parse(&value).ok_or_else(|| Error::invalid_schema("its record could not be read again"))?;
        match mode_of(state, Some(subject)).as_str() {
            "IMPORT" => _ = self.check_capacity(state, value.len())?,
            _ => self.check_shares(state, subject, value.len())?,
        }
        let records = state.records_for(&Key::Version(subject.clone(), number), Some(value));
        Ok(Plan { id: Some(id), ..Plan::new(records, registered(id, number, schema)) })
    }

    fn delete_version(
        &self,
        view: &View,
        subject: &Name,
        selector: Selector,
        parameters: &Parameters,
    ) -> Result<Plan, Error> {
        let is_permanent = parameters.is_set("permanent");
        self.require(Operation::Delete, Some(subject))?;
        check_writable(view, Some(subject))?;
        let state = &view.state;
        let (number, version) = select(state, subject, selector, is_permanent || selector != Selector::Latest)?;
        if version.is_deleted && !is_permanent {
            let message = format!(
                "Subject '{subject}' Version {number} was soft deleted. Set permanent=true to delete it permanently."
            );
            return Err(Error::new(error::VERSION_SOFT_DELETED, message));
        }
        if !version.is_deleted && is_permanent {
            let message =
                format!("Subject '{subject}' Version {number} must be soft deleted before it is deleted permanently.");
            return Err(Error::new(error::VERSION_NOT_SOFT_DELETED, message));
        }
        self.check_unreferenced(state, subject, number, parameters, None)?;
        let deleted =
            || Version { is_deleted: true, ..version.clone() }.to_value(subject, number, state.schema_of(version));
        let mut records = state.records_for(&Key::Version(subject.clone(), number), (!is_permanent).then(deleted));
        if is_permanent && state.subjects[subject].size() == 1 {
            records.extend(subject_tombstones(state, subject));
        }
        Ok(Plan::new(records, Body::Value(json!(number))))
    }

    fn delete_subject(&self, view: &View, subject: &Name, parameters: &Parameters) -> Result<Plan, Error> {
        let is_permanent = parameters.is_set("permanent");
        self.require(Operation::Delete, Some(subject))?;
        check_writable(view, Some(subject))?;
        let state = &view.state;
        let (last, _) = select(state, subject, Selector::Latest, true)?;
        let has_live_version = state.versions(subject, false).next().is_some();
        if !has_live_version && !is_permanent {
            let message = format!("Subject '{subject}' was soft deleted. Set permanent=true to delete it permanently.");
            return Err(Error::new(error::SUBJECT_SOFT_DELETED, message));
        }
        if has_live_version && is_permanent {
            let message = format!("Subject '{subject}' must be soft deleted before it is deleted permanently.");
            return Err(Error::new(error::SUBJECT_NOT_SOFT_DELETED, message));
        }
        let numbers = Vec::from_iter(state.versions(subject, is_permanent).map(|(number, _)| number));
        numbers
            .iter()
            .try_for_each(|number| self.check_unreferenced(state, subject, *number, parameters, Some(subject)))?;
        if !is_permanent {
            let value = json!({ "subject": &**subject, "version": last }).to_string().into_bytes();
            return Ok(Plan::new(
                state.records_for(&Key::DeleteSubject(subject.clone()), Some(value)),
                Body::Numbers(numbers),
            ));
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        // A version can refer to an older one of its subject, so the newest goes first.
        let mut remaining = numbers.iter().rev().peekable();
        while let Some(number) = remaining.next_if(|_| bytes < MAX_TOMBSTONE_BYTES) {
            let tombstones = state.records_for(&Key::Version(subject.clone(), *number), None);
            bytes += tombstones.iter().map(|(key, _)| key.len()).sum::<usize>();
            records.extend(tombstones);
        }
        let continues = remaining.peek().is_some();
        if !continues {
            records.extend(subject_tombstones(state, subject));
        }
        Ok(Plan { continues, ..Plan::new(records, Body::Numbers(numbers)) })
    }

    fn set(
        &self,
        view: &View,
        setting: Setting,
        subject: &Option<Name>,
        fields: &Fields,
        parameters: &Parameters,
    ) -> Result<Plan, Error> {
        let scope = subject.as_deref();
        let state = &view.state;
        let mut echo = fields.clone();
        let level = echo.0.remove("compatibilityLevel");
        echo.0.extend(level.map(|level| ("compatibility".to_owned(), level)));
        if scope.is_some_and(|subject| self.repeats_level(state, subject, fields)) {
            return Ok(Plan::new(Vec::new(), Body::Fields(echo)));
        }
        self.require(Operation::AlterConfigs, scope)?;
        if fields.get::<String>("mode").is_some_and(|mode| mode == "IMPORT") {
            self.require(Operation::Alter, None)?;
            let has_versions = |subject: &str| state.versions(subject, false).next().is_some();
            let is_used = scope.map_or_else(|| state.subjects.keys().any(|it| has_versions(it)), has_versions);
            if is_used && !parameters.is_set("force") && mode_of(state, scope) != "IMPORT" {
                return Err(Error::not_permitted("Cannot import, because there are schemas already. Set force=true."));
            }
        }
        match setting {
            Setting::Config => check_writable(view, scope)?,
            Setting::Mode => check_owner(view)?,
        }
        let before = state.own_setting(setting, scope);
        let mut value = before.cloned().unwrap_or_default();
        value.0.extend(fields.0.clone());
        if before.map_or(fields.0.is_empty(), |before| before.to_json() == value.to_json()) {
            return Ok(Plan::new(Vec::new(), Body::Fields(echo)));
        }
        if before.is_none() && scope.is_some() {
            self.check_capacity(state, value.bytes())?;
        }
        scope.iter().for_each(|subject| value.set("subject", subject));
        let records = state.records_for(&Key::Setting(setting, subject.clone()), Some(value.to_json()));
        Ok(Plan::new(records, Body::Fields(echo)))
    }

    fn unset(&self, view: &View, setting: Setting, subject: &Option<Name>) -> Result<Plan, Error> {
        let scope = subject.as_deref();
        self.require(Operation::AlterConfigs, scope)?;
        match setting {
            Setting::Config => check_writable(view, scope)?,
            Setting::Mode => check_owner(view)?,
        }
        let state = &view.state;
        let records = || state.records_for(&Key::Setting(setting, subject.clone()), None);
        match (state.own_setting(setting, scope), scope) {
            (Some(before), Some(_)) => Ok(Plan::new(records(), Body::Fields(before.clone()))),
            (None, Some(subject)) => Err(Error::subject_not_found(subject)),
            (before, None) => Ok(Plan::new(
                before.map(|_| records()).unwrap_or_default(),
                Body::Fields(with_default(setting, before)),
            )),
        }
    }

    /// Checks that the topic may be taken over (G12). Returns false if there is nothing to do.
    pub(crate) fn check_take_over(&self, view: &View, parameters: &Parameters) -> Result<bool, Error> {
        self.require(Operation::Alter, None)?;
        let is_forced = parameters.is_set("force");
        let skipped = view.state.skipped_records;
        match view.page.as_ref().map(|page| page.writer) {
            None | Some(Writer::Corelog) => Ok(false),
            Some(Writer::Mirror) => check_owner(view).map(|()| false),
            Some(Writer::Restore) if !is_forced => Err(Error::not_permitted(
                "A restore has not written all schemas. Run `corelog remote restore` again, or use force to do without them.",
            )),
            Some(Writer::Foreign) if skipped > 0 && !is_forced => Err(Error::not_permitted(format!(
                "This registry does not serve the records of {TOPIC} that are malformed, belong to a context or give an \
                 id a second schema. It has skipped {skipped}. Use force to take the topic over without them."
            ))),
            Some(Writer::Foreign) if !is_forced => self.check_usable(&view.state).map(|()| true),
            Some(Writer::Foreign | Writer::Restore) => Ok(true),
        }
    }

    /// Checks that the schema of every version parses (G23). The results are kept, so a request that has run out of
    /// time gets further when it is repeated.
    fn check_usable(&self, state: &State) -> Result<(), Error> {
        for (id, schema) in &state.schemas {
            if state.users_of(*id).next().is_some() && self.fingerprints_of(state, schema)?.is_none() {
                return Err(Error::not_permitted(format!(
                    "This registry cannot parse the schema with id {id}. Run `corelog schema status` to list the \
                     unusable schemas, or use force to take the topic over anyway."
                )));
            }
        }
        Ok(())
    }
}

/// Refuses rules, and a version without them where clients would expect some (G6). Rules can encrypt fields.
fn check_no_rules(state: &State, subject: &str, schema: &Schema) -> Result<(), Error> {
    if schema.rule_set.is_some() {
        return Err(Error::new(error::INVALID_RULE_SET, "This registry does not support rule sets."));
    }
    let configs = [Some(subject), None].into_iter().filter_map(|scope| state.own_setting(Setting::Config, scope));
    let mut rules =
        configs.flat_map(|config| ["defaultRuleSet", "overrideRuleSet"].map(|name| config.0.get(name))).flatten();
    if rules.any(|json| !crate::records::is_empty(json))
        || state.versions(subject, false).any(|(_, version)| state.schema_of(version).rule_set.is_some())
    {
        return Err(Error::not_permitted(format!(
            "Subject {subject} has a rule set, which this registry cannot pass on to a new version."
        )));
    }
    Ok(())
}
