//! The file in which `corelog tune --measure` hands its plans to `loadgen rank`. Both come from the same release.

use std::path::PathBuf;

use serde::Deserialize;

#[derive(Deserialize)]
pub(crate) struct Session {
    pub(crate) command_line: Vec<String>,
    pub(crate) max_p99_ms: Option<f64>,
    pub(crate) cpus: Vec<CpuPlace>,
    pub(crate) load_cpus: Vec<usize>,
    pub(crate) warnings: Vec<String>,
    /// In the user's order, with distinct names.
    pub(crate) plans: Vec<BrokerPlan>,
}

/// The position of a CPU in the machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct CpuPlace {
    pub(crate) node: usize,
    /// The lowest CPU of the same physical core.
    pub(crate) core: usize,
    pub(crate) cpu: usize,
}

#[derive(Deserialize)]
pub(crate) struct BrokerPlan {
    pub(crate) name: String,
    pub(crate) flags: String,
    /// The flags that the rule of a built-in plan gives on a machine without loadgen.
    pub(crate) whole_machine_flags: Option<String>,
    pub(crate) shards: Vec<usize>,
    pub(crate) network: Vec<usize>,
    pub(crate) metadata: usize,
    pub(crate) results: Vec<PathBuf>,
}

impl BrokerPlan {
    pub(crate) fn describe_flags(&self) -> &str {
        if self.flags.is_empty() { "(no flags)" } else { &self.flags }
    }
}

impl Session {
    /// Returns the plan whose series has `label`.
    pub(crate) fn plan(&self, label: &str) -> &BrokerPlan {
        self.plans.iter().find(|plan| plan.name == label).expect("each series is named after its plan")
    }
}
