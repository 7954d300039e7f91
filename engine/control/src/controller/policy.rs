//! Applies the topic rules to the requests of clients. `server/docs/topic-rules.md` describes the rules.
//!
//! A restore and a mirror do not come here, because they reproduce a topic that exists elsewhere.
//!
//! Invariants:
//! - A rule judges effective values, on every broker, and only those that a request changes. A topic that is older than
//!   a rule therefore keeps working.
//! - Each change of a request is judged after the request's earlier changes. Otherwise two harmless changes, such as
//!   removing an override and lowering the default, could break a rule together.
//! - A node checks its static defaults against the saved ones before it opens a log, and before it replaces them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::configs::broker_configs::MIN_INSYNC_REPLICAS;
use engine_metadata::configs::effective;
use engine_metadata::configs::topic_configs::{self, Deletes, RegistryOwner, TOPIC_CONFIGS, TopicConfigDef};
use engine_metadata::configs::topic_policy::patterns::TopicPatterns;
use engine_metadata::configs::topic_policy::{
    MAX_PARTITIONS, MIN_REPLICATION_FACTOR, PROTECTED_PATTERN, TopicRules, Value, quote,
};
use engine_metadata::image::Topic;
use engine_metadata::min_isr::default_min_isr;
use engine_metadata::partitions::PartitionState;
use engine_metadata::{MetadataImage, MetadataRecord, SCHEMAS_TOPIC, Settings, features, is_internal};
use engine_runtime::io::YieldBudget;
use engine_runtime::version::Version;
use wire::protocol::{ApiError, ErrorCode};

use super::{Context, ControllerRequest};

type Configs = BTreeMap<String, String>;

/// The one topic config whose default comes from the active controller, and not from a replica's broker.
const UNCLEAN_ELECTIONS: &str = "unclean.leader.election.enable";

fn violation(reason: String) -> ApiError {
    ApiError::new(ErrorCode::PolicyViolation, reason)
}

fn broken_by(topic: &str, reason: &str) -> ApiError {
    violation(format!("The topic {topic} would break a rule. {reason}"))
}

/// Returns true if Corelog itself chooses the name, the size and the configs of the topic.
fn is_exempt(topic: &str) -> bool {
    is_internal(topic) || topic == SCHEMAS_TOPIC
}

/// A topic before or after a change, with all that determines its effective configs.
#[derive(Clone, Copy)]
struct TopicView<'a> {
    image: &'a MetadataImage,
    settings: &'a Settings,
    name: &'a str,
    overrides: &'a Configs,
    replicas: usize,
}

impl<'a> TopicView<'a> {
    fn of(image: &'a MetadataImage, settings: &'a Settings, topic: &'a Topic) -> TopicView<'a> {
        let replicas = topic.partitions.iter().map(PartitionState::replication_factor).min().unwrap_or(1);
        TopicView { image, settings, name: &topic.name, overrides: &topic.configs, replicas }
    }

    /// Returns the value that takes effect on `node`, also if another config supplies it.
    fn value(&self, name: &str, node: i32) -> String {
        let def = topic_configs::find(name).expect("the name is that of a topic config");
        let value = effective::resolve(def, self.overrides, &self.image.values_on(node, self.settings));
        match (name, value.trim()) {
            (MIN_INSYNC_REPLICAS, _) if !self.overrides.contains_key(name) => {
                let inherited = self.image.inherited_min_isr(self.name);
                inherited.map_or(default_min_isr(self.replicas), |(value, _)| value).to_string()
            }
            // Without any cleanup policy, records stay for ever.
            ("retention.ms" | "retention.bytes", _) if self.value("cleanup.policy", node).is_empty() => "-1".to_owned(),
            ("local.retention.bytes", value) if value.parse() == Ok(-2) => self.value("retention.bytes", node),
            ("local.retention.ms", value) if value.parse() == Ok(-2) => self.value("retention.ms", node),
            ("segment.bytes", value) => match self.value("internal.segment.bytes", node) {
                internal if internal.parse().is_ok_and(|bytes: i32| bytes > 0) => internal,
                _ => value.to_owned(),
            },
            (_, value) => value.to_owned(),
        }
    }

    /// Returns true if changing the config `def` from `old` to `new` lets the topic delete records sooner on `node`.
    fn is_harsher(&self, def: &TopicConfigDef, old: &str, new: &str, node: i32) -> bool {
        match (def.deletes, Value::of(def, old), Value::of(def, new)) {
            // A cleanup policy with fewer elements deletes fewer records.
            (Deletes::IfChanged, Value::Words(old), Value::Words(new)) => !new.is_subset(&old),
            (Deletes::OnlyLocalCopies, Value::Number(old), Value::Number(new)) => {
                new < old && topic_configs::is_tiered(self.overrides)
            }
            (Deletes::IfLoweredAndCompacted, ..) if !self.value("cleanup.policy", node).contains("compact") => false,
            _ => def.may_delete_records(Some(old), Some(new)),
        }
    }
}

/// One node for each set of defaults that a topic can inherit.
struct Nodes {
    brokers: Vec<i32>,
    controllers: Vec<i32>,
}

impl Nodes {
    fn of(image: &MetadataImage, settings: &Settings) -> Nodes {
        let distinct = |ids: Vec<i32>| {
            let sources = |id: i32| (image.broker_configs.get(&id), image.static_defaults.get(&id));
            let by_sources = BTreeMap::from_iter(ids.into_iter().map(|id| (sources(id), id)));
            if by_sources.is_empty() { vec![settings.node_id] } else { by_sources.into_values().collect() }
        };
        Nodes {
            brokers: distinct(image.brokers.keys().copied().collect()),
            controllers: distinct(image.voters.keys().copied().collect()),
        }
    }

    fn for_config(&self, def: &TopicConfigDef) -> &[i32] {
        if def.config.name == UNCLEAN_ELECTIONS { &self.controllers } else { &self.brokers }
    }
}

/// The rules for one request.
pub(super) struct Policy<'a> {
    /// The metadata with the config changes that [`Policy::admit_configs`] has accepted.
    image: Cow<'a, MetadataImage>,
    settings: &'a Settings,
    patterns: &'a TopicPatterns,
    rules: TopicRules,
    nodes: Nodes,
}

impl<'a> Policy<'a> {
    pub(super) fn new(context: &Context<'a>) -> Policy<'a> {
        let Context { image, settings, patterns, .. } = *context;
        let nodes = Nodes::of(image, settings);
        Policy { image: Cow::Borrowed(image), settings, patterns, rules: TopicRules::of(image), nodes }
    }

    /// Checks a new topic. `assignment` has the replicas of each partition.
    pub(super) fn check_new_topic(
        &self,
        name: &str,
        assignment: &[Vec<i32>],
        overrides: &Configs,
    ) -> Result<(), ApiError> {
        if is_exempt(name) {
            return Ok(());
        }
        let replicas = assignment.iter().map(Vec::len).min().unwrap_or(0);
        self.patterns.check_name(&self.image, name).map_err(violation)?;
        self.check_partitions(name, assignment.len())?;
        check_min_replicas(&self.rules, replicas).map_err(|reason| broken_by(name, &reason))?;
        let topic = TopicView { image: &self.image, settings: self.settings, name, overrides, replicas };
        for rule in &self.rules.configs {
            for node in self.nodes.for_config(rule.def) {
                rule.check(&topic.value(rule.def.config.name, *node)).map_err(|reason| {
                    if overrides.contains_key(rule.def.config.name) {
                        return broken_by(name, &reason);
                    }
                    broken_by(
                        name,
                        &format!("{reason} That is the default of node {node}. Set the config on the topic."),
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Checks that the topic `name` may get a total of `count` partitions.
    pub(super) fn check_partitions(&self, name: &str, count: usize) -> Result<(), ApiError> {
        match self.rules.max_partitions {
            Some(max) if count > max && !is_exempt(name) => Err(violation(format!(
                "The topic {name} would have {count} partitions, but the rule {MAX_PARTITIONS} allows at most {max}."
            ))),
            _ => Ok(()),
        }
    }

    /// Checks the `records` that change the configs of one resource. If they pass, later checks assume them.
    pub(super) async fn admit_configs(
        &mut self,
        records: &[MetadataRecord],
        yield_budget: &YieldBudget,
    ) -> Result<(), ApiError> {
        match records.first() {
            Some(MetadataRecord::TopicConfig { topic_id, .. }) if TopicRules::exist_in(&self.image) => {
                yield_budget.spend(TOPIC_CONFIGS.len() + self.rules.configs.len()).await;
                self.check_overrides(&self.image.topics[topic_id], records)?;
                apply(self.image.to_mut(), records);
            }
            Some(MetadataRecord::BrokerConfig { .. }) => {
                let mut after = self.image.clone().into_owned();
                apply(&mut after, records);
                let rules = TopicRules::of(&after);
                self.check_defaults(&after, &rules, records, yield_budget).await?;
                self.nodes = Nodes::of(&after, self.settings);
                self.rules = rules;
                self.image = Cow::Owned(after);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_overrides(&self, topic: &Topic, records: &[MetadataRecord]) -> Result<(), ApiError> {
        let mut overrides = topic.configs.clone();
        for record in records {
            let MetadataRecord::TopicConfig { name, value, .. } = record else { continue };
            let Some(value) = value else {
                overrides.remove(name);
                continue;
            };
            // A record with the present value has an effect too: it lets a relaxed topic use receipts.
            if overrides.insert(name.clone(), value.clone()).as_ref() == Some(value) && !is_exempt(&topic.name) {
                let mut rules = self.rules.configs.iter().filter(|rule| rule.def.config.name == name);
                rules.try_for_each(|rule| rule.check(value)).map_err(|reason| broken_by(&topic.name, &reason))?;
            }
        }
        let before = TopicView::of(&self.image, self.settings, topic);
        let after = TopicView { overrides: &overrides, ..before };
        self.check_change(before, after, &self.rules, &self.nodes, TOPIC_CONFIGS.iter())
            .map_err(|reason| broken_by(&topic.name, &reason))
    }

    /// Checks the topics that inherit a broker config of `records`. `after` and `rules` result from the records.
    async fn check_defaults(
        &self,
        after: &MetadataImage,
        rules: &TopicRules,
        records: &[MetadataRecord],
        yield_budget: &YieldBudget,
    ) -> Result<(), ApiError> {
        let mut changed = BTreeSet::new();
        let mut nodes = Nodes::of(after, self.settings);
        for record in records {
            let MetadataRecord::BrokerConfig { broker, name, .. } = record else { continue };
            changed.extend(topic_configs::find_by_synonym(name).map(|def| def.config.name));
            if let Some(id) = *broker {
                nodes = Nodes { brokers: vec![id], controllers: vec![id] };
            }
        }
        if changed.contains("cleanup.policy") {
            changed.extend(["retention.ms", "retention.bytes"]);
        }
        // The local retention follows the total one.
        let is_changed = |name: &str| changed.contains(name.strip_prefix("local.").unwrap_or(name));
        let defs = TOPIC_CONFIGS.iter().filter(|def| changed.contains(def.config.name) || is_changed(def.config.name));
        let defs = Vec::from_iter(defs);
        if defs.is_empty() || !TopicRules::exist_in(&self.image) && rules.configs.is_empty() {
            return Ok(());
        }
        for topic in after.topics.values() {
            yield_budget.spend(defs.len() * nodes.brokers.len() + rules.configs.len()).await;
            let before = TopicView::of(&self.image, self.settings, topic);
            self.check_change(before, TopicView { image: after, ..before }, rules, &nodes, defs.iter().copied())
                .map_err(|reason| violation(format!("The topic {} inherits this default. {reason}", topic.name)))?;
        }
        Ok(())
    }

    /// Checks those of the configs `defs` whose effective values differ between `before` and `after`.
    fn check_change<'d>(
        &self,
        before: TopicView<'_>,
        after: TopicView<'_>,
        rules: &TopicRules,
        nodes: &Nodes,
        defs: impl DoubleEndedIterator<Item = &'d TopicConfigDef>,
    ) -> Result<(), String> {
        // No retention applies to an internal topic, and the registry must be able to switch its topic to compaction.
        let is_registry =
            after.name == SCHEMAS_TOPIC && topic_configs::registry_owner(after.overrides) == RegistryOwner::Corelog;
        let is_protected =
            !is_internal(after.name) && !is_registry && self.patterns.is_protected(before.image, before.name);
        let rules = if is_exempt(after.name) { &[] } else { &rules.configs[..] };
        // In this order, the error names a total retention rather than the local one that follows it.
        for def in defs.rev() {
            let name = def.config.name;
            let own_rules = || rules.iter().filter(|rule| rule.def.config.name == name);
            let is_guarded = is_protected && def.deletes != Deletes::Never;
            if !is_guarded && own_rules().next().is_none() {
                continue;
            }
            for &node in nodes.for_config(def) {
                let old = before.value(name, node);
                let new = after.value(name, node);
                if Value::of(def, &old) == Value::of(def, &new) {
                    continue;
                }
                if is_guarded && before.is_harsher(def, &old, &new, node) {
                    return Err(format!(
                        "The rule {PROTECTED_PATTERN} protects the topic, and changing {name} from '{}' to '{}' could \
                         delete its records sooner.",
                        quote(&old),
                        quote(&new)
                    ));
                }
                own_rules().try_for_each(|rule| rule.check(&new))?;
            }
        }
        Ok(())
    }
}

/// Checks that the `settings` of a starting node make no protected topic delete its records sooner. If the node's
/// earlier defaults are unknown, each topic must keep its records at least as long as on one of the other brokers.
///
/// # Errors
/// A message that names a topic, the config and the remedy.
pub async fn check_static_defaults(
    image: &MetadataImage,
    settings: &Settings,
    is_broker: bool,
    patterns: &TopicPatterns,
    yield_budget: &YieldBudget,
) -> Result<(), String> {
    let node_id = settings.node_id;
    let saved = match image.static_defaults.get(&node_id) {
        Some(own) => BTreeSet::from([own]),
        None => image.brokers.keys().filter_map(|id| image.static_defaults.get(id)).collect(),
    };
    if !image.cluster_configs.contains_key(PROTECTED_PATTERN) || saved.contains(&settings.topic_defaults()) {
        return Ok(());
    }
    let saved = Vec::from_iter(saved.into_iter().map(|it| Settings { node_id, static_configs: it.clone() }));
    let is_controller = image.voters.is_empty() || image.voters.contains_key(&node_id);
    let own_id = |has_role: bool| if has_role { vec![node_id] } else { Vec::new() };
    let nodes = Nodes { brokers: own_id(is_broker), controllers: own_id(is_controller) };
    // The other rules lose no records, so they do not keep a node from starting.
    let rules = TopicRules { min_replication_factor: None, max_partitions: None, configs: Vec::new() };
    let policy = Policy { image: Cow::Borrowed(image), settings, patterns, rules, nodes };
    for topic in image.topics.values() {
        yield_budget.spend(TOPIC_CONFIGS.len() * saved.len()).await;
        let after = TopicView::of(image, settings, topic);
        let check = |settings| {
            let before = TopicView { settings, ..after };
            policy.check_change(before, after, &policy.rules, &policy.nodes, TOPIC_CONFIGS.iter())
        };
        // `Ok` is less than any error.
        if let Some(Err(reason)) = saved.iter().map(check).min() {
            return Err(format!(
                "this node's settings change a default that the topic {} inherits. {reason} Restore the default in \
                 the node's settings. To change it, first give each protected topic its own value with `corelog \
                 topic alter`",
                topic.name
            ));
        }
    }
    Ok(())
}

/// Saves the static defaults of a single node for [`check_static_defaults`], because only the nodes of a cluster
/// announce theirs. They are needed only while the rule for protected topics is set.
pub(super) fn save_single_node_defaults(context: &mut Context<'_>, request: &ControllerRequest) {
    let Context { image, settings, .. } = *context;
    let sets_rule =
        |it: &MetadataRecord| matches!(it, MetadataRecord::BrokerConfig { name, .. } if name == PROTECTED_PATTERN);
    let is_needed = match request {
        ControllerRequest::RegisterBroker(_) => image.cluster_configs.contains_key(PROTECTED_PATTERN),
        _ => context.records.iter().any(sets_rule),
    };
    if is_needed && image.voters.is_empty() && features::version(image) >= Version::V4 {
        let configs = settings.topic_defaults();
        context.records.push(MetadataRecord::StaticDefaults { id: settings.node_id, configs });
    }
}

fn apply(image: &mut MetadataImage, records: &[MetadataRecord]) {
    for record in records {
        image.apply(record).expect("the records of a config change have been validated");
    }
}

fn check_min_replicas(rules: &TopicRules, replicas: usize) -> Result<(), String> {
    match rules.min_replication_factor {
        Some(min) if replicas < min => Err(format!(
            "The replication factor would be {replicas}, but the rule {MIN_REPLICATION_FACTOR} requires at least {min}."
        )),
        _ => Ok(()),
    }
}

/// Checks that the partition of `topic` with `state` may get `replicas` replicas.
pub(super) fn check_replicas(
    image: &MetadataImage,
    rules: &TopicRules,
    topic: &Topic,
    state: &PartitionState,
    replicas: usize,
) -> Result<(), ApiError> {
    let current = state.replication_factor();
    if replicas >= current || is_exempt(&topic.name) {
        return Ok(());
    }
    let about_topic = |reason: String| broken_by(&topic.name, &reason);
    check_min_replicas(rules, replicas).map_err(about_topic)?;
    // The minimum ISR size is capped at the number of replicas, and its default depends on that number.
    let min_isr = |replicas| image.min_insync_replicas(topic).unwrap_or(default_min_isr(replicas)).min(replicas);
    if min_isr(replicas) == min_isr(current) {
        return Ok(());
    }
    let mut rules = rules.configs.iter().filter(|rule| rule.def.config.name == MIN_INSYNC_REPLICAS);
    rules.try_for_each(|rule| rule.check(&min_isr(replicas).to_string())).map_err(about_topic)
}
