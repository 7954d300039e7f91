//! Groups, their lag and their offsets.

use std::collections::BTreeMap;

use corelog_broker::stats::summary::{LagOrder, LagPoint, LaggingGroup};
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::endpoint::NoQuery;
use super::paging::{Limit, Page, PageQuery, SearchQuery};
use super::parameters;
use crate::admin::groups::seek::{OffsetPlan, TopicSelection};
use crate::admin::groups::{GroupMember, GroupPartition, GroupSummary, LagTrend};
use crate::admin::{TopicPartition, values};
use crate::http::problem::{ApiResult, Problem};

pub(super) fn list(call: &Call, query: SearchQuery, (): ()) -> ApiResult<Page<GroupSummary>> {
    let mut page = call.page(&query.page(), String::clone, |_, _| {
        let (mut names, warnings) = call.admin().find_group_names()?;
        names.retain(|name| query.matches(&[name]));
        Ok(Page::whole(names, warnings))
    })?;
    let list = call.admin().summarize_groups(&page.items, std::mem::take(&mut page.warnings))?;
    Ok(page.with_items(list.groups, list.warnings))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct LagQuery {
    order: LagOrder,
    limit: Limit,
}

pub(super) fn lagging(call: &Call, query: LagQuery, (): ()) -> ApiResult<Page<LaggingGroup>> {
    let groups = call.admin().lagging_groups(query.order, query.limit.0)?;
    Ok(Page::whole(groups.value, groups.warnings))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct TopicGroupsQuery {
    limit: Limit,
}

pub(super) fn of_topic(call: &Call, query: TopicGroupsQuery, (): ()) -> ApiResult<Page<LaggingGroup>> {
    let groups = call.admin().topic_groups(call.name("topic"), query.limit.0)?;
    Ok(Page::whole(groups.value, groups.warnings))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Group {
    #[serde(flatten)]
    summary: GroupSummary,
    /// The id of the coordinating broker.
    coordinator: i32,
    assignor: String,
    /// Null without lag, or until the coordinator has observed the group for ten seconds.
    trend: Option<LagTrend>,
    /// Why a streams group is in the state `NotReady`, as a sentence.
    not_ready_reason: Option<String>,
}

pub(super) fn get(call: &Call, _: NoQuery, (): ()) -> ApiResult<Group> {
    let group = call.admin().describe_group(call.name("group"))?;
    let (coordinator, assignor, trend) = (group.coordinator, group.assignor.clone(), group.trend);
    let not_ready_reason = group.not_ready_reason.clone();
    Ok(Group { summary: group.into_summary(), coordinator, assignor, trend, not_ready_reason })
}

pub(super) fn delete(call: &Call, _: NoQuery, (): ()) -> ApiResult<()> {
    Ok(call.admin().delete_group(call.name("group"))?)
}

pub(super) fn members(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<GroupMember>> {
    let id = |member: &GroupMember| member.id.to_string();
    call.page(&query, id, |_, _| {
        let mut members = call.admin().existing_group(call.name("group"))?.members;
        members.sort_by(|one, other| one.id.cmp(&other.id));
        Ok(Page::whole(members, Vec::new()))
    })
}

pub(super) fn offsets(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<GroupPartition>> {
    call.page(&query, GroupPartition::id, |after, wanted| {
        let (group, total) = call.admin().measured_group_part(call.name("group"), after, wanted)?;
        Ok(Page { total, ..Page::whole(group.partitions, Vec::from_iter(group.error)) })
    })
}

pub(super) fn history(call: &Call, _: NoQuery, (): ()) -> ApiResult<Page<LagPoint>> {
    Ok(Page::whole(call.admin().lag_history(call.name("group"))?, Vec::new()))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct SeekQuery {
    /// `earliest`, `latest`, an offset, a shift such as `+100` or `-100`, or a time such as `-15m` or
    /// `2026-03-01T12:00:00Z`.
    to: String,
    /// The time zone of a time without an offset, such as `Europe/Berlin`. The default is UTC.
    zone: Option<String>,
    /// The default is all topics in which the group has offsets. With a topic, the group need not exist.
    topic: Option<String>,
    /// Partition indexes of `topic`, separated by commas. The default is all.
    partitions: Option<String>,
}

pub(super) fn preview(call: &Call, query: SeekQuery, (): ()) -> ApiResult<OffsetPlan> {
    let zone = parameters::zone(query.zone.as_deref())?;
    // In a query, a space stands for `+`. Without its sign, a shift would be an offset.
    if query.to.starts_with(' ') && units::parse_integer(&query.to).is_some_and(|number| number > 0) {
        return Err(Problem::invalid("to is invalid: it begins with a space; in a URL, write the + of a shift as %2B"));
    }
    let to = values::seek_target(&query.to, &zone).map_err(parameters::invalid("to"))?;
    let partitions = query.partitions.iter().flat_map(|list| list.split(',')).map(|index| index.trim().parse().ok());
    let partitions = partitions.collect::<Option<Vec<_>>>().filter(|it| it.is_empty() || query.topic.is_some());
    let partitions = partitions.ok_or_else(|| Problem::invalid("partitions needs a topic, and indexes such as 0,3"))?;
    let selection = query.topic.map(|topic| TopicSelection { topic, partitions });
    Ok(call.admin().plan_seek(call.name("group"), to, selection.as_slice())?)
}

/// The `changes` of a preview. Their other fields are ignored.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct NewOffsets {
    changes: Vec<NewOffset>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct NewOffset {
    topic: String,
    partition: i32,
    /// The committed offset that is expected now, or null if none is.
    old: Option<i64>,
    #[cfg_attr(test, schemars(range(min = 0)))]
    new: i64,
}

pub(super) fn set_offsets(call: &Call, _: NoQuery, NewOffsets { changes }: NewOffsets) -> ApiResult<()> {
    if changes.is_empty() || changes.iter().any(|it| it.new < 0) {
        return Err(Problem::invalid("The request needs at least one change, and no offset may be negative"));
    }
    let offsets = changes.into_iter().map(|it| (TopicPartition::new(it.topic, it.partition), (it.old, it.new)));
    Ok(call.admin().set_offsets(call.name("group"), BTreeMap::from_iter(offsets))?)
}
