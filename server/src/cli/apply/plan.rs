//! Compares a cluster with the files of `corelog apply`, and validates and makes the changes.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::files::State;
use super::scope::Scope;
use crate::admin::acls::Acl;
use crate::admin::acls::change::AclChange;
use crate::admin::quotas::{Quota, QuotaChange, QuotaEntity, describe_entity};
use crate::admin::topics::{TopicChange, TopicComparison};
use crate::admin::{AdminClient, AdminError, AdminResult};
use crate::cli::outcome::Failure;
use crate::cli::output::{count, escape, listing};
use crate::cli::quota::{flag_of, render_limit};
use crate::cli::topic::render_change;

const NOTHING_CHANGED: &str = "Nothing was changed";

/// Says which of the things that the files omit are removed.
#[derive(Clone, Copy)]
pub(super) struct Pruning<'a> {
    /// The configs of the listed topics, and the limits of the listed quotas.
    pub configs: bool,
    /// The ACLs and quotas in this scope.
    pub scope: Scope<'a>,
}

/// The differences between a cluster and the files.
#[derive(Default, Serialize)]
pub(super) struct Plan {
    #[serde(rename = "changes")]
    pub topics: Vec<TopicChange>,
    pub acls: AclChange,
    quotas: Vec<QuotaChange>,
    /// The differences of topics that no change can remove.
    conflicts: Vec<String>,
    /// The topics in the scope that the files omit. They are never deleted.
    pub unlisted_topics: Vec<String>,
    /// The reasons why `unlisted_topics` may be wrong.
    pub warnings: Vec<String>,
    #[serde(skip)]
    stored_acls: Vec<Acl>,
    #[serde(skip)]
    stored_quotas: BTreeMap<QuotaEntity, BTreeMap<String, f64>>,
}

impl Plan {
    /// Only reads, and only the kinds of things that the files or the scope have.
    pub(super) fn new(admin: &AdminClient, wanted: &State, pruning: Pruning<'_>) -> AdminResult<Plan> {
        admin.await_current_metadata()?;
        let TopicComparison { changes, conflicts } = admin.compare_topics(&wanted.topics, pruning.configs)?;
        let conflicts = conflicts.into_iter().map(String::from).collect();
        let mut plan = Plan { topics: changes, conflicts, ..Plan::default() };
        if pruning.scope.has_topics() {
            let listed = BTreeSet::from_iter(wanted.topics.iter().map(|spec| spec.name.as_str()));
            let others = admin.topic_inventory(|name| pruning.scope.has_topic(name) && !listed.contains(name))?;
            plan.unlisted_topics = others.managed.into_iter().collect();
            plan.warnings = others.warnings;
        }
        if !wanted.acls.is_empty() {
            plan.compare_acls(admin.acls()?, &wanted.acls, pruning.scope);
        } else if pruning.scope.has_acls() {
            plan.compare_acls(admin.enforced_acls()?.unwrap_or_default(), &wanted.acls, pruning.scope);
        }
        if !wanted.quotas.is_empty() || pruning.scope.has_quotas() {
            plan.compare_quotas(admin.quotas()?, &wanted.quotas, pruning);
        }
        Ok(plan)
    }

    fn compare_acls(&mut self, stored: BTreeSet<Acl>, wanted: &BTreeSet<Acl>, scope: Scope<'_>) {
        self.acls.added = wanted.difference(&stored).cloned().collect();
        self.acls.removed = stored.difference(wanted).filter(|acl| scope.has_acl(acl)).cloned().collect();
        self.stored_acls = stored.into_iter().collect();
    }

    fn compare_quotas(&mut self, stored: Vec<Quota>, wanted: &[Quota], pruning: Pruning<'_>) {
        self.stored_quotas = stored.into_iter().map(|quota| (quota.entity, quota.limits)).collect();
        let wanted = BTreeMap::from_iter(wanted.iter().map(|quota| (&quota.entity, &quota.limits)));
        let none = BTreeMap::new();
        for entity in BTreeSet::from_iter(wanted.keys().copied().chain(self.stored_quotas.keys())) {
            let old = self.stored_quotas.get(entity).unwrap_or(&none);
            let new = wanted.get(entity).copied().unwrap_or(&none);
            let prunes = pruning.scope.has_quota(entity) || pruning.configs && !new.is_empty();
            let keys = new.keys().chain(old.keys().filter(|_| prunes)).filter(|key| old.get(*key) != new.get(*key));
            let limits = BTreeMap::from_iter(keys.map(|key| (key.clone(), new.get(key).copied())));
            if !limits.is_empty() {
                self.quotas.push(QuotaChange { entity: entity.clone(), limits });
            }
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.topics.is_empty() || self.acls.len() > 0 || !self.quotas.is_empty()
    }

    pub(super) fn has_drift(&self) -> bool {
        self.has_changes() || !self.conflicts.is_empty() || !self.unlisted_topics.is_empty()
    }

    /// Returns the amounts that the plan changes, such as `2 topics and 1 ACL`.
    pub(super) fn amounts(&self) -> String {
        amounts(self.topics.len(), self.quotas.len(), self.acls.len())
    }

    /// Returns the differences as lines of a diff.
    pub(super) fn render(&self) -> String {
        let mut lines = Vec::from_iter(self.topics.iter().map(render_change));
        lines.extend(self.conflicts.iter().map(|conflict| format!("! {}", escape(conflict))));
        lines.extend(self.unlisted_topics.iter().map(|name| format!("? {}: not in the files", escape(name))));
        for QuotaChange { entity, limits } in &self.quotas {
            let stored = self.stored_quotas.get(entity);
            let sign = match stored {
                None => '+',
                Some(old) if limits.len() == old.len() && limits.values().all(Option::is_none) => '-',
                Some(_) => '~',
            };
            lines.push(format!("{sign} quota for {}", escape(&describe_entity(entity))));
            lines.extend(limits.iter().map(|(key, new)| {
                let limits = [stored.and_then(|old| old.get(key).copied()), *new];
                let [old, new] = match limits.map(|it| it.map(|value| render_limit(key, value))) {
                    // The rounding hides the difference.
                    [old, new] if old == new => limits.map(|it| format!("{} B/s", it.unwrap_or_default())),
                    texts => texts.map(|it| it.unwrap_or("none".to_owned())),
                };
                let values = if stored.is_none() { new } else { format!("{old} -> {new}") };
                format!("    {}: {values}", escape(flag_of(key)))
            }));
        }
        lines.extend(render_acls('+', &self.acls.added).chain(render_acls('-', &self.acls.removed)));
        lines.join("\n")
    }

    /// Lets the cluster check every change, and completes the new topics with its defaults.
    pub(super) fn validate(&mut self, admin: &AdminClient, wanted: &State) -> Result<(), Failure> {
        let outcomes = admin.change_topics(&mut self.topics, true);
        let failures = self.topics.iter().zip(outcomes).filter_map(|(it, outcome)| Some((it, outcome.err()?.error)));
        let mut reasons = self.conflicts.clone();
        reasons.extend(failures.map(|(change, error)| error.about(&change.name).message));
        match &reasons[..] {
            [] => {}
            [reason] => return Err(format!("{reason} {NOTHING_CHANGED}").into()),
            _ => {
                let message = format!("Several topics cannot match the files. {NOTHING_CHANGED}");
                return Err(Failure::from(message).with_details(listing("Reasons", &reasons).lines().skip(2)));
            }
        }
        let topics = Vec::from_iter(wanted.topics.iter().map(|spec| spec.name.as_str()));
        let checked = admin.change_quotas(&self.quotas, true);
        let checked = checked.and_then(|()| admin.validate_acls(&self.stored_acls, &self.acls, &topics));
        Ok(checked.map_err(|error| error.and(NOTHING_CHANGED))?)
    }

    /// Makes the changes, and stops after the first request with a failure.
    ///
    /// The topics come first, so that no client that an ACL admits creates them with the defaults. The quotas come
    /// next, so that they limit those clients from the start, but not the creation of the topics.
    pub(super) fn execute(&mut self, admin: &AdminClient) -> Result<(), Failure> {
        let outcomes = admin.change_topics(&mut self.topics, false);
        let stop = |error: AdminError, has_done_some: bool, topics: &[String], quotas: usize, acls: usize| {
            let rest = format!("Run the command again for {}", amounts(topics.len(), quotas, acls));
            Failure::unfinished(has_done_some, error.and(rest)).with_details(listing("Topics", topics).lines().skip(1))
        };
        if let Some((change, Err(failed))) = self.topics.iter().zip(&outcomes).find(|(_, outcome)| outcome.is_err()) {
            let has_done_some = outcomes.iter().any(|it| it.as_ref().err().is_none_or(|failed| failed.is_partial));
            let rest = self.topics.iter().enumerate().filter(|(at, _)| !matches!(outcomes.get(*at), Some(Ok(()))));
            let rest = Vec::from_iter(rest.map(|(_, change)| change.name.clone()));
            let error = failed.error.clone().about(&change.name);
            return Err(stop(error, has_done_some, &rest, self.quotas.len(), self.acls.len()));
        }
        // A request in which one quota or ACL fails can still have changed the others.
        let topics = self.topics.len();
        let quotas = self.quotas.len();
        let acls = self.acls.len();
        admin.change_quotas(&self.quotas, false).map_err(|it| stop(it, topics + quotas > 1, &[], quotas, acls))?;
        let changed = admin.change_acls(&self.acls);
        changed.map_err(|(done, error)| stop(error, topics + quotas + acls > 1, &[], 0, acls - done))
    }
}

fn amounts(topics: usize, quotas: usize, acls: usize) -> String {
    let kinds = [(topics, "topic"), (quotas, "quota"), (acls, "ACL")].into_iter().filter(|(number, _)| *number > 0);
    match &Vec::from_iter(kinds.map(|(number, noun)| count(number, noun)))[..] {
        [first, second, third] => format!("{first}, {second} and {third}"),
        fewer => fewer.join(" and "),
    }
}

/// Returns lines in which the ACLs that differ only in their operation are together.
fn render_acls(sign: char, acls: &[Acl]) -> impl Iterator<Item = String> {
    Acl::grouped(acls).into_iter().map(move |(acl, operations)| {
        let Acl { principal, permission, host, .. } = &acl;
        let host = if host == "*" { String::new() } else { format!(" from {host}") };
        let mark = if acl.defect().is_some() { " (mistyped?)" } else { "" };
        let operations = operations.join(",");
        escape(&format!(
            "{sign} ACL for {principal}{host}: {permission} {operations} on {}{mark}",
            acl.describe_resource()
        ))
    })
}
