//! Topics, their partitions and their configs.

use std::collections::{BTreeMap, BTreeSet};

use corelog_broker::stats::summary::{Durability, TopicQuery, TopicRow, TopicUsage};
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::endpoint::NoQuery;
use super::paging::{Limit, Page, PageQuery, decode_cursor, encode_cursor};
use crate::admin::configs::{ConfigChanges, ConfigEntry, ConfigResource};
use crate::admin::metadata::TopicInfo;
use crate::admin::topics::{PartitionDescription, TopicChange, TopicSpec, replication_factor};
use crate::admin::{AdminError, ErrorKind, values};
use crate::http::problem::{ApiResult, Problem};

/// No topic name is longer.
const MAX_NAME_BYTES: usize = 249;
/// A topic has fewer configs than this.
const MAX_CONFIGS: usize = 200;

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct ListQuery {
    /// Text that the names must contain, in either case.
    search: String,
    /// List only the topics with a leaderless or under-replicated partition.
    unhealthy: bool,
    /// Also list internal topics.
    internal: bool,
    /// The `next_cursor` of the previous page.
    cursor: Option<String>,
    limit: Limit,
}

pub(super) fn list(call: &Call, query: ListQuery, (): ()) -> ApiResult<Page<TopicRow>> {
    let after: String = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
    if query.search.len().max(after.len()) > MAX_NAME_BYTES {
        return Ok(Page::whole(Vec::new(), Vec::new()));
    }
    let (contains, only_unhealthy, with_internal) = (query.search, query.unhealthy, query.internal);
    let page =
        call.admin().topic_page(TopicQuery { after, contains, only_unhealthy, with_internal, limit: query.limit.0 })?;
    let next_cursor = page.value.topics.last().filter(|_| page.value.has_more).map(|last| encode_cursor(&last.name));
    Ok(Page { items: page.value.topics, next_cursor, total: page.value.total, warnings: page.warnings })
}

/// A topic without its partitions. Sizes need Describe on the cluster, and are null otherwise.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Topic {
    name: String,
    id: String,
    is_internal: bool,
    partitions: usize,
    /// The replication factor.
    replicas: usize,
    /// Null without DescribeConfigs on the topic.
    durability: Option<Durability>,
    /// An upper limit on the number of records. Null without `count_records`, or if an offset cannot be read.
    max_records: Option<u64>,
    leaderless: usize,
    /// The partitions with a replica outside the ISR, other than one that is being added.
    under_replicated: usize,
    /// The size of the leaders' replicas on their disks.
    local_bytes: Option<u64>,
    /// The size of the records in the remote tier.
    remote_bytes: Option<u64>,
    /// The recent traffic. Null without Describe on the cluster, or if a broker with a replica does not respond.
    usage: Option<TopicUsage>,
    /// Null if the topic is empty, or if the size of a partition is unknown.
    skew: Option<Skew>,
    /// The brokers that have a replica, sorted by id.
    nodes: Vec<TopicNode>,
    warnings: Vec<String>,
}

/// The imbalance of the partitions' local sizes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Skew {
    largest_partition: i32,
    largest_bytes: u64,
    /// The largest size divided by the mean. 1 is perfectly even.
    ratio: f64,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct TopicNode {
    node: i32,
    leaders: usize,
    replicas: usize,
    bytes: Option<u64>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct TopicDetails {
    /// Also return `max_records`, which reads the offsets of every partition.
    count_records: bool,
}

pub(super) fn get(call: &Call, query: TopicDetails, (): ()) -> ApiResult<Topic> {
    let (admin, mut nodes) = (call.admin(), BTreeMap::<i32, TopicNode>::new());
    let topic = admin.topic_with_moves(call.name("topic"))?;
    let mut online = BTreeSet::new();
    for (partition, id) in topic.partitions.iter().flat_map(|it| it.replicas.iter().map(move |id| (it, *id))) {
        let node = nodes.entry(id).or_insert(TopicNode { node: id, ..TopicNode::default() });
        node.replicas += 1;
        node.leaders += usize::from(partition.leader == Some(id));
        online.extend(Some(id).filter(|id| !partition.offline_replicas.contains(id)));
    }
    let (remote, mut sizes, mut warnings) = (admin.remote_bytes(&topic.name), Vec::new(), Vec::new());
    online.retain(|_| !remote.as_ref().is_err_and(|error| error.kind == ErrorKind::Denied));
    let mut silent = BTreeSet::new();
    for (id, dirs) in admin.log_dirs(online, Some(std::slice::from_ref(&topic))) {
        match dirs {
            Ok(dirs) => {
                let total = nodes.entry(id).or_default().bytes.insert(0);
                for replica in dirs.into_iter().flat_map(|dir| dir.replicas).filter(|it| !it.is_future) {
                    let bytes = u64::try_from(replica.size_bytes).unwrap_or(0);
                    *total += bytes;
                    if topic.partition(replica.partition).is_ok_and(|it| it.leader == Some(id)) {
                        sizes.push((bytes, replica.partition));
                    }
                }
            }
            Err(error) => {
                silent.insert(id);
                warnings.push(format!("The sizes on broker {id} are unknown: {error}"));
            }
        }
    }
    let local_bytes: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();
    let has_all_sizes = sizes.len() == topic.partitions.len();
    let skew = sizes.iter().max().filter(|_| has_all_sizes && local_bytes > 0).map(|(bytes, partition)| Skew {
        largest_partition: *partition,
        largest_bytes: *bytes,
        ratio: *bytes as f64 * sizes.len() as f64 / local_bytes as f64,
    });
    let usage = (remote.is_ok() && silent.is_empty()).then(|| admin.topic_usage(vec![topic.name.clone()]));
    let usage = usage.and_then(|usages| usages.value.into_values().next());
    // Asking a silent leader again would delay the response by another timeout.
    let counts_records =
        query.count_records && topic.partitions.iter().all(|it| it.leader.is_some_and(|id| !silent.contains(&id)));
    let durability = admin.durability(&topic.name).unwrap_or_else(|error| {
        warnings.push(format!("The durability is unknown: {error}"));
        None
    });
    Ok(Topic {
        id: topic.id.to_string(),
        is_internal: topic.is_internal,
        partitions: topic.partitions.len(),
        replicas: replication_factor(&topic),
        durability,
        max_records: counts_records.then(|| admin.max_records(std::slice::from_ref(&topic)).remove(0)).flatten(),
        leaderless: topic.partitions.iter().filter(|it| it.leader.is_none()).count(),
        under_replicated: topic.partitions.iter().filter(|it| it.is_under_replicated()).count(),
        local_bytes: has_all_sizes.then_some(local_bytes),
        remote_bytes: remote.ok().map(|sizes| sizes.values().sum()),
        usage,
        skew,
        nodes: nodes.into_values().collect(),
        warnings,
        name: topic.name,
    })
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Partition {
    #[serde(flatten)]
    description: PartitionDescription,
    /// The size of the records in the remote tier. It needs Describe on the cluster.
    remote_bytes: Option<u64>,
}

pub(super) fn partitions(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<Partition>> {
    let topic = call.admin().topic_with_moves(call.name("topic"))?;
    let mut page = query.select(topic.partitions, |it| it.partition)?;
    let topic = TopicInfo { partitions: std::mem::take(&mut page.items), ..topic };
    let (partitions, problems) =
        call.admin().describe_partitions(std::slice::from_ref(&topic), &BTreeSet::new())?.remove(0);
    let remote = call.admin().remote_bytes(&topic.name);
    let partitions = partitions.into_iter().map(|description| Partition {
        remote_bytes: remote.as_ref().ok().map(|sizes| sizes.get(&description.info.partition).copied().unwrap_or(0)),
        description,
    });
    Ok(page.with_items(partitions.collect(), problems))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Config {
    name: String,
    #[serde(flatten)]
    entry: ConfigEntry,
}

pub(super) fn configs(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<Config>> {
    configs_of(call, ConfigResource::Topic(call.name("topic")), query)
}

pub(super) fn configs_of(call: &Call, resource: ConfigResource<'_>, query: PageQuery) -> ApiResult<Page<Config>> {
    let configs = call.admin().configs(resource)?;
    query.select(configs.into_iter().map(|(name, entry)| Config { name, entry }).collect(), |it| it.name.clone())
}

/// A change that the cluster has made, or has only validated.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct ChangedTopic {
    #[serde(flatten)]
    change: TopicChange,
    dry_run: bool,
}

/// Converts values with units, as the command line does.
fn with_units(configs: ConfigChanges) -> ApiResult<ConfigChanges> {
    if configs.len() > MAX_CONFIGS {
        return Err(Problem::invalid(format!("A request may have at most {MAX_CONFIGS} configs")));
    }
    let convert = |(name, value): (String, Option<String>)| {
        let value = value.map(|value| values::config_value(&name, &value)).transpose();
        value
            .map_err(|reason| Problem::invalid(format!("The value of {name} is invalid: {reason}")))
            .map(|value| (name, value))
    };
    configs.into_iter().map(convert).collect()
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NewTopic {
    name: String,
    /// The default is the cluster's.
    partitions: Option<i32>,
    /// The replication factor. The default is the cluster's.
    replicas: Option<i16>,
    /// Configs by name. Durations and sizes may have units, such as `7d` and `10GiB`.
    #[serde(default)]
    configs: BTreeMap<String, String>,
    /// Only validate the topic.
    #[serde(default)]
    dry_run: bool,
}

pub(super) fn create(call: &Call, _: NoQuery, body: NewTopic) -> ApiResult<ChangedTopic> {
    let NewTopic { name, partitions, replicas, configs, dry_run } = body;
    let configs = with_units(configs.into_iter().map(|(name, value)| (name, Some(value))).collect())?;
    let change = call.admin().create_topic(&TopicSpec { name, partitions, replicas, configs }, dry_run)?;
    Ok(ChangedTopic { change, dry_run })
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct TopicPatch {
    /// The new number of partitions, which cannot be lower.
    partitions: Option<i32>,
    /// Configs by name. Null restores the default. Durations and sizes may have units, such as `7d` and `10GiB`.
    configs: ConfigChanges,
    /// Only validate the change.
    dry_run: bool,
}

pub(super) fn alter(call: &Call, _: NoQuery, body: TopicPatch) -> ApiResult<ChangedTopic> {
    let (name, configs) = (call.name("topic").to_owned(), with_units(body.configs)?);
    let change = call.admin().plan_topic(&TopicSpec { name, partitions: body.partitions, replicas: None, configs })?;
    if !body.dry_run {
        call.admin().change_topic(&change).map_err(|failed| failed.error)?;
    }
    Ok(ChangedTopic { change, dry_run: body.dry_run })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteQuery {
    /// Delete the topic only if it has this id.
    id: Option<String>,
}

pub(super) fn delete(call: &Call, query: DeleteQuery, (): ()) -> ApiResult<()> {
    let topic = call.admin().topic(call.name("topic"))?;
    let TopicInfo { name, id, .. } = &topic;
    if topic.is_internal {
        return Err(Problem::invalid(format!(
            "Topic {name} holds the state of the coordinators, and cannot be deleted"
        )));
    }
    if query.id.is_some_and(|expected| expected != id.to_string()) {
        return Err(AdminError::new(ErrorKind::Conflict, format!("Topic {name} has been created again since")).into());
    }
    Ok(call.admin().delete_topics(&[topic]).remove(0)?)
}
