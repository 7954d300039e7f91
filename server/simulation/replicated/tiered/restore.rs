//! Restores a lost cluster over the wire, as `corelog remote restore` does, and scenarios for TS26.

use engine::node::remote_admin::RemoteRequest;
use engine::node::remote_admin::procedure::{self, Brokers, Report};
use serde::de::DeserializeOwned;
use wire::protocol::messages::corelog_remote_storage::{CorelogRemoteStorageRequest, CorelogRemoteStorageResponse};

use crate::connection::ConnectionLost;
use crate::replicated::Router;

pub(crate) mod scenarios;

impl Brokers for Router {
    async fn call<T: DeserializeOwned>(&mut self, broker: Option<i32>, request: &RemoteRequest) -> Result<T, String> {
        let body = serde_json::to_vec(request).expect("a request can be serialized").into();
        let broker = broker.unwrap_or_else(|| self.random_broker());
        let reply = self.request(broker, CorelogRemoteStorageRequest { body }, 0).await;
        let reply = reply.map_err(|ConnectionLost| format!("Broker {broker} does not respond."))?;
        let response: CorelogRemoteStorageResponse<'_> = reply.message();
        match response.error_code {
            0 => Ok(serde_json::from_slice(&response.body).expect("the response has the step's type")),
            code => Err(format!("error {code}: {:?}", response.error_message)),
        }
    }
}

/// Runs the command once, with the confirmation.
async fn run_command(brokers: &mut impl Brokers) -> Result<Report, String> {
    let preview = procedure::preview(brokers).await?;
    procedure::restore(brokers, &preview, false).await
}

/// Does what `corelog remote restore --confirm=ID` does. It can be repeated after any failure, and succeeds when the
/// restore is complete. The retention of the restored partitions is then paused.
pub(crate) async fn restore(router: &mut Router) -> Result<(), ConnectionLost> {
    match run_command(router).await {
        Ok(report) if report.failures.is_empty() => Ok(()),
        outcome => {
            tracing::info!("the restore is not complete: {outcome:?}");
            Err(ConnectionLost)
        }
    }
}

/// Does what `corelog remote resume-retention TOPIC --yes` does for a tiered topic. It can be repeated.
pub(crate) async fn resume_retention(router: &mut Router, topic: &str) -> Result<(), ConnectionLost> {
    router.refresh().await?;
    let partitions: Vec<i32> = router.metadata.keys().filter(|(name, _)| name == topic).map(|(_, it)| *it).collect();
    if partitions.is_empty() {
        return Err(ConnectionLost);
    }
    let request = RemoteRequest::ResumeRetention(topic.to_owned(), partitions);
    router.call(None, &request).await.map_err(|_| ConnectionLost)
}
