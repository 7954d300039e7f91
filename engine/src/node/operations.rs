//! A node's part in cluster operations: it passes clients' requests to the active controller, and measures its load.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::{Core, MaxDisk};
use crate::controller::operations::api::{OperationsRequest, to_json};
use crate::controller::operations::load::{LoadReport, Loads};
use crate::controller::operations::status::Notes;
use crate::controller::operations::{View, checks};
use crate::controller::{ControllerReply, ControllerRequest};
use crate::io::{DiskSpace, YieldBudget};
use crate::protocol::{ApiError, ErrorCode};
use crate::shard::message::{Reply, Request};

fn stopping() -> ApiError {
    ApiError::new(ErrorCode::RequestTimedOut, "This node is shutting down; try another one.")
}

impl Core {
    /// Answers a request about operations. The result is the JSON of the type that the request names.
    ///
    /// # Errors
    /// If the request is refused, or no controller responds. The message gives the remedy.
    pub async fn operations(&self, request: OperationsRequest) -> Result<String, ApiError> {
        if self.config().cluster.is_none() {
            return self.answer_as_single_node(request).await;
        }
        checks::check_version(&self.image())?;
        match self.controller(ControllerRequest::Operations(to_json(&request))).await.ok_or_else(stopping)? {
            ControllerReply::Operations(result) => result,
            other => unreachable!("unexpected reply to a request about operations: {other:?}"),
        }
    }

    /// A single node has nowhere to move a replica, so an operation is either refused or has nothing to do.
    async fn answer_as_single_node(&self, request: OperationsRequest) -> Result<String, ApiError> {
        let (config, report) = (self.config(), self.load_report().await.ok_or_else(stopping)?);
        let (image, loads) = (self.image(), Loads([(config.node_id, Rc::new(report))].into()));
        let (now_ms, yield_budget) = (self.io().wall_clock_ms(), &YieldBudget::new(self.io()));
        let view = View { image: &image, loads: &loads, settings: &config.settings, now_ms, yield_budget };
        match request {
            OperationsRequest::List => Ok(to_json(&view.list(&Notes::new()).await)),
            OperationsRequest::Balance => Ok(to_json(&view.balance().await)),
            OperationsRequest::Plan { goal, throttle } => Ok(to_json(&view.preview(&goal, throttle).await?)),
            OperationsRequest::Start { goal, .. } => {
                view.plan_new(&goal).await?;
                Ok(to_json(&view.nothing_to_do(goal)))
            }
            OperationsRequest::Cancel { id } | OperationsRequest::SetThrottle { id, .. } => {
                Err(checks::not_running(id))
            }
            OperationsRequest::Undrain { node } if node == config.node_id => Ok(to_json(&false)),
            OperationsRequest::Undrain { node } => Err(checks::unknown_node(&image, node)),
        }
    }

    /// Measures this broker's replicas and disks. Returns `None` if the node is shutting down.
    pub(super) async fn load_report(&self) -> Option<LoadReport> {
        let replies: Vec<_> = (0..self.shards()).map(|shard| self.request(shard, Request::LogSizes)).collect();
        let mut sizes = Vec::new();
        for reply in replies {
            let Reply::LogSizes(logs) = reply.await? else { return None };
            sizes.extend(logs.into_iter().map(|log| (log.id, log.bytes)));
        }
        let disks = self.disks().await.unwrap_or_default();
        let total = (!disks.is_empty()).then(|| self.usable_space(&disks, sizes.iter().map(|(_, bytes)| bytes).sum()));
        let of_each = disks.iter().map(|disk| self.usable_space(&[*disk], 0).1);
        let max_replica_bytes = of_each.max().filter(|_| disks.len() > 1);
        Some(LoadReport { max_replica_bytes, ..LoadReport::new(total, sizes) })
    }

    /// Measures the disks of the data directories that accept partitions.
    async fn disks(&self) -> Option<Vec<DiskSpace>> {
        let (config, mut disks) = (self.config(), BTreeMap::new());
        for path in &config.data_dirs[..config.data_dirs.len() - config.retired_dirs] {
            let space = self.io().disk_space(path).await.ok()?;
            disks.insert(space.id, space);
        }
        Some(disks.into_values().collect())
    }

    /// Returns the capacity and the free space of `disks` together, within `--max-disk`. `log_bytes` is the size of
    /// their replicas.
    fn usable_space(&self, disks: &[DiskSpace], log_bytes: u64) -> (u64, u64) {
        let capacity: u64 = disks.iter().map(|disk| disk.bytes).sum();
        let free: u64 = disks.iter().map(|disk| disk.bytes_available).sum();
        let (limit, used) = match self.config().max_disk {
            None => return (capacity, free),
            Some(MaxDisk::Bytes(limit)) => (limit, log_bytes + self.config().journal_bytes),
            Some(percent @ MaxDisk::Percent(_)) => (percent.bytes_on(capacity), capacity.saturating_sub(free)),
        };
        // Beyond the low-water mark, the broker would delete old records to make space for the new replica.
        let limit = MaxDisk::low_water(limit).min(capacity);
        (limit, free.min(limit.saturating_sub(used)))
    }
}
