//! Requests the statistics of a Corelog broker (CorelogNodeStats, API key 2003).
//!
//! The types have the fields of `corelog_broker::stats::report` that loadgen uses. Counters are totals since the broker
//! started.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use engine_client::connection::{Connection, decode};
use engine_client::error::check_with_message;
use serde::Deserialize;
use wire::protocol::messages::api_versions::ApiVersionsRequest;
use wire::protocol::messages::corelog_node_stats::CorelogNodeStatsRequest;

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct NodeStats {
    pub(crate) node_id: i32,
    pub(crate) version: String,
    pub(crate) io_backend: String,
    /// A change means that the broker has restarted and reset its counters.
    pub(crate) start_time_ms: i64,
    pub(crate) clock_ms: u64,
    /// The shards in order, then any network cores, then the metadata core.
    pub(crate) cores: Vec<Core>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) produce_latency: Latencies,
    pub(crate) cpu_times: Option<CpuTimes>,
    #[serde(default)]
    pub(crate) followers: Vec<Follower>,
    #[serde(default)]
    pub(crate) slow_brokers: Vec<SlowBroker>,
    #[serde(default)]
    pub(crate) faults: StorageFaults,
    #[serde(default)]
    pub(crate) flags: BTreeMap<String, String>,
    pub(crate) free_bytes_below_max_disk: Option<u64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StorageFaults {
    pub(crate) rejects_writes: bool,
    pub(crate) full_dirs: Vec<String>,
    pub(crate) dirs_at_max_disk: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct CpuTimes {
    pub(crate) boot_id: String,
    pub(crate) uptime_us: u64,
    pub(crate) process_us: u64,
    pub(crate) threads: Vec<Thread>,
    pub(crate) cpus: Vec<Cpu>,
    pub(crate) quotas: Vec<CpuQuota>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Thread {
    pub(crate) running_us: u64,
    pub(crate) waiting_us: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Cpu {
    pub(crate) cpu: usize,
    pub(crate) is_used: bool,
    pub(crate) programs_us: u64,
    pub(crate) idle_us: u64,
    pub(crate) stolen_us: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct CpuQuota {
    pub(crate) millicpus: u64,
    pub(crate) periods: u64,
    pub(crate) throttled_periods: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Follower {
    pub(crate) node_id: i32,
    pub(crate) sent_bytes: u64,
    pub(crate) waited_us: Vec<u64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct SlowBroker {
    pub(crate) node_id: i32,
    pub(crate) cause: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Core {
    pub(crate) cpu: Option<usize>,
    pub(crate) is_shard: bool,
    #[serde(default)]
    pub(crate) is_network: bool,
    pub(crate) busy_us: u64,
    pub(crate) measured_at_us: u64,
    pub(crate) request_bytes: u64,
    pub(crate) appended_bytes: u64,
    pub(crate) throttled_us: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Disk {
    pub(crate) path: String,
    pub(crate) written_bytes: u64,
    pub(crate) durable_writes: u64,
    pub(crate) durable_bytes: u64,
    pub(crate) durable_us: u64,
    pub(crate) unloaded_us: u64,
    /// By shard.
    pub(crate) busy_us: Vec<u64>,
    /// The writes per second at which the disk limits the broker, if the broker finds that it does.
    pub(crate) iops_limit: Option<u64>,
    /// The bytes per second, if the broker finds that writing records twice saturates the disk.
    pub(crate) writing_twice_limit: Option<u64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Latencies {
    pub(crate) counts: Vec<u64>,
    pub(crate) sum_us: u64,
}

impl NodeStats {
    pub(crate) fn parse(body: &[u8]) -> Result<NodeStats> {
        serde_json::from_slice(body).context("their format is not understood; use the loadgen of the broker's release")
    }

    /// Returns a sentence if a directory of the broker rejects records because it has no space.
    pub(crate) fn describe_full_disk(&self) -> Option<String> {
        let full = self.faults.full_dirs.first().map(|dir| format!("the disk of {dir} is full"));
        let reason = full.or(self.faults.dirs_at_max_disk.first().map(|_| "it has reached --max-disk".to_owned()))?;
        Some(format!("Broker {} rejected records, because {reason}.", self.node_id))
    }

    /// Returns true if a shard rejects all records because its disks are full. They may still report free bytes.
    pub(crate) fn has_only_full_disks(&self) -> bool {
        self.faults.rejects_writes && !self.faults.full_dirs.is_empty()
    }

    pub(crate) fn shards(&self) -> usize {
        self.cores.iter().filter(|core| core.is_shard).count()
    }
}

/// Returns true if the broker is Corelog, which lists its own feature only to a client with the software name `corelog`.
/// Any other broker would close the connection at a request for statistics.
pub(crate) async fn is_corelog(connection: &mut Connection) -> Result<bool> {
    let request = ApiVersionsRequest {
        client_software_name: "corelog".into(),
        client_software_version: env!("CARGO_PKG_VERSION").into(),
        ..Default::default()
    };
    let has_feature = connection
        .call(&request, |response| Ok(response.supported_features.iter().any(|it| &*it.name == "corelog.version")));
    has_feature.await
}

/// Returns the statistics as JSON, without any topics or clients.
pub(crate) async fn request(connection: &mut Connection) -> Result<Vec<u8>> {
    connection.renew_login().await?;
    connection.send(&CorelogNodeStatsRequest { body: br#"{"with_cpu_times":true}"#[..].into() }, 0).await?;
    let frame = connection.receive().await?;
    let response = decode::<CorelogNodeStatsRequest<'_>>(&frame, 0, connection.correlation_id)?;
    check_with_message(response.error_code, response.error_message.as_deref())?;
    Ok(response.body.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_brokers_golden_response_is_understood() {
        let golden = include_str!("../../../engine/golden/v1/api-node-stats.txt");
        let stats = NodeStats::parse(golden.lines().last().unwrap().as_bytes()).unwrap();
        assert_eq!((stats.cores.len(), stats.disks.len()), (1, 1));
        let golden = include_str!("../../../engine/golden/v2/api-node-stats.txt");
        let stats = NodeStats::parse(golden.lines().last().unwrap().as_bytes()).unwrap();
        assert_eq!((stats.cpu_times.unwrap().quotas.len(), stats.followers.len(), stats.slow_brokers.len()), (1, 1, 1));
    }
}
