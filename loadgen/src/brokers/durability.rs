//! Asks a broker whether a topic flushes its records before it acknowledges them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use engine_client::Client;
use engine_client::connection::{Connection, decode};
use engine_client::error::{check, within};
use engine_client::metadata::Topic;
use serde::Deserialize;
use serde_json::json;
use wire::protocol::messages::corelog_summary::CorelogSummaryRequest;
use wire::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};

use super::stats;
use crate::result::Durability;

/// A run starts without the answer after this time.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The resource type code of topics.
const TOPIC: i8 = 2;

/// The fields of `corelog_broker::stats::summary::Durability` that loadgen uses.
#[derive(Deserialize)]
struct Summary {
    is_relaxed: bool,
    allows_receipts: bool,
}

/// Returns the durability of `topic`, and whether `durability=relaxed` would change it.
///
/// # Errors
/// If the broker does not tell, as without DescribeConfigs on the topic.
pub(crate) async fn of(client: &Client, topic: &Topic) -> Result<(Durability, bool)> {
    let leader = topic.leaders.values().flatten().next().context("the topic has no leader")?;
    let ask = async {
        let mut connection = client.connect(leader).await?;
        let configs = configs(&mut connection, &topic.name, &["durability", "flush.messages"]).await?;
        let flushes_each = configs.get("flush.messages").context("the broker has no flush.messages")?.trim() == "1";
        if !stats::is_corelog(&mut connection).await? {
            return Ok((if flushes_each { Durability::Flushed } else { Durability::Unflushed }, false));
        }
        // A broker that rejects the request has no receipts.
        let summary = summary(&mut connection, &topic.name).await.unwrap_or(Summary {
            is_relaxed: configs.get("durability").is_some_and(|value| value.trim() == "relaxed"),
            allows_receipts: false,
        });
        Ok(match summary {
            Summary { is_relaxed: false, .. } => (Durability::Flushed, !flushes_each),
            Summary { allows_receipts: false, .. } if topic.replication_factor > 1 => {
                (Durability::PartlyRelaxed, false)
            }
            Summary { .. } => (Durability::Relaxed, false),
        })
    };
    within(&client.io, TIMEOUT, ask).await
}

/// Returns the values of the configs `names` of `topic`, including defaults.
pub(crate) async fn configs(
    connection: &mut Connection,
    topic: &str,
    names: &[&str],
) -> Result<BTreeMap<String, String>> {
    let resource = DescribeConfigsResource {
        resource_type: TOPIC,
        resource_name: topic.into(),
        configuration_keys: Some(names.iter().map(|&name| name.into()).collect()),
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let configs = connection.call(&request, |response| {
        let result = response.results.first().context("the DescribeConfigs response is empty")?;
        check(result.error_code)?;
        Ok(result
            .configs
            .iter()
            .filter_map(|it| Some((it.name.to_string(), it.value.as_deref()?.to_owned())))
            .collect())
    });
    configs.await
}

async fn summary(connection: &mut Connection, topic: &str) -> Result<Summary> {
    let body = json!({ "durability": [topic] }).to_string();
    connection.send(&CorelogSummaryRequest { body: body.as_bytes().into() }, 0).await?;
    let frame = connection.receive().await?;
    let response = decode::<CorelogSummaryRequest<'_>>(&frame, 0, connection.correlation_id)?;
    check(response.error_code)?;
    let mut topics: BTreeMap<String, Summary> = serde_json::from_slice(&response.body)?;
    topics.remove(topic).context("the response omits the topic")
}
