//! Mirroring: the requests that all tests send, scenarios for single rules, and a hostile source. The seeded tests are
//! [`disasters`] and [`super::combined::mirrored`].

pub(crate) mod disasters;
mod faults;
mod held_copies;
pub(crate) mod hostile;
mod obstacles;
mod old_kafka;
mod pair;
mod quota;
mod redpanda;
pub(crate) mod relay;
pub(crate) mod scenarios;

use std::sync::Arc;

use engine::mirror::api::{Action, MirrorList, MirrorRequest, MirrorSettings, MirrorStatus};
use engine_metadata::MetadataImage;
use serde::de::DeserializeOwned;
use wire::protocol::ErrorCode;
use wire::protocol::messages::corelog_mirrors::{CorelogMirrorsRequest, CorelogMirrorsResponse};

use super::Router;
use crate::clients::error;
use crate::cluster::Cluster;
use crate::connection::ConnectionLost;

/// The name of every test's mirror.
pub(super) const MIRROR: &str = "standby";

pub(super) fn settings(topics: &str) -> MirrorSettings {
    MirrorSettings { topics: topics.to_owned(), groups: Some(".*".to_owned()), ..Default::default() }
}

/// Returns the newest metadata of any running broker.
pub(super) fn newest_image(cluster: &Cluster) -> Option<Arc<MetadataImage>> {
    cluster.brokers().iter().filter_map(|broker| broker.image()).max_by_key(|image| image.offset)
}

/// Returns the result, or the message of a refusal.
async fn call<T: DeserializeOwned>(
    router: &mut Router,
    broker: i32,
    request: &MirrorRequest,
) -> Result<Result<T, String>, ConnectionLost> {
    let body = serde_json::to_vec(request).expect("the request serializes");
    let reply = router.request(broker, CorelogMirrorsRequest { body: body.as_slice().into() }, 0).await?;
    let response: CorelogMirrorsResponse<'_> = reply.message();
    match error(response.error_code) {
        ErrorCode::None => {
            Ok(Ok(serde_json::from_slice(&response.body).expect("the response has the documented type")))
        }
        ErrorCode::RequestTimedOut | ErrorCode::LeaderNotAvailable => Err(ConnectionLost),
        _ => Ok(Err(response.error_message.as_deref().expect("a refusal has a message").to_owned())),
    }
}

/// Sends a request about the mirror to any broker. Returns the result, or the message of a refusal.
pub(super) async fn act(
    router: &mut Router,
    action: Action,
) -> Result<Result<serde_json::Value, String>, ConnectionLost> {
    let broker = router.random_broker();
    let request = MirrorRequest::Mirror(MIRROR.to_owned(), action);
    let result = call(router, broker, &request).await?;
    tracing::info!(?request, ?result, "operator request");
    Ok(result)
}

/// Asks the broker that runs the rounds for the mirror's status.
pub(super) async fn status(router: &mut Router) -> Result<MirrorStatus, ConnectionLost> {
    let mut broker = router.random_broker();
    for _ in 0..2 {
        let list: MirrorList = call(router, broker, &MirrorRequest::Status).await?.map_err(|_| ConnectionLost)?;
        match list.runner {
            Some(runner) => broker = runner,
            None => return list.mirrors.into_iter().next().ok_or(ConnectionLost),
        }
    }
    Err(ConnectionLost)
}
