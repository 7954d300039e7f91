//! The handler of CorelogLag, which reports the lag of groups, its trend, and the age of the records at any offsets.

use std::rc::Rc;

use engine::node::group_lag::{self, LagRequest, LagResponse, MAX_BODY_BYTES, MAX_GROUPS, MAX_OFFSETS};
use engine_runtime::io::Class;
use engine_runtime::stats::groups::LagChange;
use engine_storage::shard::message::LagOrigin;
use wire::protocol::messages::corelog_lag::{CorelogLagRequest, CorelogLagResponse};
use wire::protocol::{ApiError, ErrorCode};

use super::route::{self, FanOut};
use super::{error_fields, json_body, response_permit};
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize};
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::charge;

/// Handles CorelogLag. An offset needs Describe on its topic, and a group's lag or trend needs Describe on the group
/// and the topic.
///
/// # Errors
/// If the request is malformed or needs more memory, or if the node is shutting down.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogLagRequest<'_> = context.decode()?;
    let result = match parse(&request.body) {
        Ok(request) => Ok(measure(broker, context, &request).await?),
        Err(error) => Err(error),
    };
    let (error_code, error_message) = error_fields(&result);
    let body = result.as_ref().map(|it| serde_json::to_vec(it).expect("the response is serializable as JSON"));
    context.respond(&CorelogLagResponse { error_code, error_message, body: body.unwrap_or_default().into() })
}

fn parse(body: &[u8]) -> Result<LagRequest, ApiError> {
    let too_large = || {
        let message = format!("A request may have at most {MAX_OFFSETS} offsets and {MAX_GROUPS} groups.");
        ApiError::new(ErrorCode::InvalidRequest, message)
    };
    let request = json_body::decode::<LagRequest, MAX_BODY_BYTES>(body)?;
    let offsets: usize = request.offsets.iter().map(|(_, offsets)| offsets.len().max(1)).sum();
    if offsets > MAX_OFFSETS || request.groups.len() > MAX_GROUPS { Err(too_large()) } else { Ok(request) }
}

async fn measure(
    broker: &Broker,
    context: &RequestContext,
    request: &LagRequest,
) -> Result<LagResponse, ConnectionError> {
    charge(broker, context, group_lag::report_bytes(&broker.image(), request.groups.len()))?;
    let _permit = response_permit(broker).await;
    let (image, mut fan_out, mut offsets) = (broker.image(), FanOut::new(broker), Vec::new());
    for (topic, parts) in &request.offsets {
        let allowed = authorize(broker, context, Operation::Describe, Resource::Topic(topic));
        for (partition, offset) in parts {
            let found = allowed.and_then(|()| route::find(broker, &image, topic, *partition));
            if let Ok(id) = found {
                fan_out.add(id, offsets.len(), (id, LagOrigin::Offset(*offset)));
            }
            offsets.push(Err(found.err().unwrap_or(ErrorCode::UnknownServerError).code()));
        }
    }
    for (position, lag) in fan_out.call(Class::Background, async |shard, parts| shard.lag.measure(parts).await).await? {
        offsets[position] = lag.map_err(ErrorCode::code);
    }
    let changes = request.group.as_deref().map(|group| changes(broker, context, group)).unwrap_or_default();
    let check_group = |group: &str| authorize(broker, context, Operation::Describe, Resource::Group(group));
    let is_visible = |topic: &str| allows(broker, context, Operation::Describe, Resource::Topic(topic));
    let groups = group_lag::report(&broker.core, request, check_group, is_visible).await?;
    Ok(LagResponse { offsets, changes, groups })
}

fn changes(broker: &Broker, context: &RequestContext, group: &str) -> Vec<LagChange> {
    if authorize(broker, context, Operation::Describe, Resource::Group(group)).is_err() {
        return Vec::new();
    }
    let cores = broker.config.shared.stats.lock().expect("the stats lock is not poisoned");
    let samples: Vec<_> = cores.values().map(|core| core.groups.load()).collect();
    drop(cores);
    let found = samples.iter().find_map(|all| Some(&all[all.binary_search_by(|it| (*it.id).cmp(group)).ok()?]));
    let topics = found.into_iter().flat_map(|sample| &sample.topics);
    let visible = topics.filter(|lag| allows(broker, context, Operation::Describe, Resource::Topic(&lag.topic)));
    visible.filter_map(|lag| lag.change).take(MAX_OFFSETS).collect()
}
