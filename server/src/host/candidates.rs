//! The plans that `corelog tune --measure` compares, and the CPUs that it leaves to loadgen.
//!
//! loadgen gets the last quarter of the physical cores of each NUMA node, so that every plan is driven alike. Each
//! [`Rule`] then makes a plan of the other CPUs. The same rule also gives the plan for the whole machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{Host, cpus};
use crate::config::Settings;
use crate::cores::{CorePlan, Topology};

/// loadgen gets one in this many physical cores.
const CORES_PER_LOAD_CORE: usize = 4;

/// A way to choose the cores among some CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    All,
    WithoutSiblings,
    NumaNode(usize),
    HalfOfCores,
    SharedMetadata,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rule::All => f.write_str("all CPUs"),
            Rule::WithoutSiblings => f.write_str("no SMT siblings"),
            Rule::NumaNode(node) => write!(f, "NUMA node {node}"),
            Rule::HalfOfCores => f.write_str("half of the cores"),
            Rule::SharedMetadata => f.write_str("shared metadata CPU"),
        }
    }
}

/// One plan to measure.
pub(crate) struct Candidate {
    pub(crate) rule: Rule,
    /// The plan beside loadgen.
    pub(crate) measured: CorePlan,
    /// The plan on a machine without loadgen.
    pub(crate) whole: CorePlan,
}

pub(crate) struct Candidates {
    pub(crate) load_cpus: Vec<usize>,
    /// No two have the same measured plan.
    pub(crate) plans: Vec<Candidate>,
}

struct Machine {
    topology: Topology,
    nodes: BTreeMap<usize, usize>,
}

impl Machine {
    /// Returns the first CPU of each physical core among `cpus`.
    fn without_siblings(&self, cpus: &[usize]) -> Vec<usize> {
        let mut seen = BTreeSet::new();
        cpus.iter().copied().filter(|cpu| seen.insert(self.topology.permitted[cpu])).collect()
    }

    fn on_node(&self, cpus: &[usize], node: usize) -> Vec<usize> {
        cpus.iter().copied().filter(|cpu| self.nodes.get(cpu).copied().unwrap_or(0) == node).collect()
    }

    /// Applies `rule` to `cpus`. The metadata thread gets the first CPU, on which the kernel does much of its own work.
    fn plan(&self, rule: Rule, cpus: &[usize]) -> Option<CorePlan> {
        let cpus = match rule {
            Rule::All => cpus.to_vec(),
            Rule::SharedMetadata => {
                return Some(CorePlan { serving: cpus.to_vec(), network_cores: 0, metadata: *cpus.first()? });
            }
            Rule::WithoutSiblings => self.without_siblings(cpus),
            Rule::NumaNode(node) => self.on_node(cpus, node),
            Rule::HalfOfCores => {
                let mut cores = self.without_siblings(cpus);
                cores.sort_by_key(|cpu| self.nodes.get(cpu));
                cores.truncate(cores.len().div_ceil(2));
                cores
            }
        };
        let metadata = [*cpus.first()?];
        CorePlan::new(&Topology { inherited: cpus, ..self.topology.clone() }, None, Some(&metadata)).ok()
    }
}

/// Returns the plans for the CPUs of this process's affinity mask, and the isolated ones.
///
/// # Errors
/// If there is only one CPU.
pub(crate) fn candidates(host: &Host) -> Result<Candidates, String> {
    let machine = Machine { topology: cpus::topology(host), nodes: cpus::numa_nodes(host) };
    let all =
        Vec::from_iter(BTreeSet::from_iter(machine.topology.inherited.iter().copied().chain(cpus::isolated(host))));
    let [_, .., last] = all[..] else {
        return Err("--measure needs at least two CPUs, one for the broker and one for loadgen".to_owned());
    };
    let nodes = BTreeSet::from_iter(all.iter().map(|cpu| machine.nodes.get(cpu).copied().unwrap_or(0)));
    let mut load_cores = BTreeSet::new();
    for node in &nodes {
        let cores = machine.without_siblings(&machine.on_node(&all, *node));
        let taken = cores.iter().rev().take(cores.len().div_ceil(CORES_PER_LOAD_CORE));
        load_cores.extend(taken.map(|cpu| machine.topology.permitted[cpu]));
    }
    let (mut load_cpus, mut rest): (Vec<_>, Vec<_>) =
        all.iter().partition(|cpu| load_cores.contains(&machine.topology.permitted[cpu]));
    if rest.is_empty() {
        // Each node has a single physical core.
        load_cpus = vec![last];
        rest = all[..all.len() - 1].to_vec();
    }
    let of_nodes = nodes.iter().map(|node| Rule::NumaNode(*node));
    let rules =
        [Rule::All, Rule::WithoutSiblings].into_iter().chain(of_nodes).chain([Rule::HalfOfCores, Rule::SharedMetadata]);
    let mut plans: Vec<Candidate> = Vec::new();
    for rule in rules {
        let Some((mut measured, whole)) = machine.plan(rule, &rest).zip(machine.plan(rule, &all)) else { continue };
        if rest.len() == 1 && rule != Rule::SharedMetadata {
            // Only loadgen's CPU is left for a separate metadata thread.
            measured.metadata = last;
        }
        if plans.iter().all(|other| other.measured != measured) {
            plans.push(Candidate { rule, measured, whole });
        }
    }
    Ok(Candidates { load_cpus, plans })
}

/// Returns the CPUs of loadgen for the user's `plans`. They avoid the physical cores that any plan names, or else those
/// CPUs, or else the CPUs of `--cores`. If no CPU is left, they are the `usual` ones, which also come first otherwise.
pub(crate) fn load_cpus_beside(host: &Host, plans: &[Settings], usual: Vec<usize>) -> Vec<usize> {
    let topology = cpus::topology(host);
    let serving = BTreeSet::from_iter(plans.iter().flat_map(|it| it.cores.iter().chain(&it.network_cores)).flatten());
    let metadata = plans.iter().flat_map(|it| &it.metadata_cores).flatten();
    let named = BTreeSet::from_iter(metadata.chain(serving.iter().copied()));
    let cores = BTreeSet::from_iter(named.iter().filter_map(|cpu| topology.permitted.get(*cpu)));
    let with_siblings = topology.permitted.iter().filter(|(_, core)| cores.contains(core)).map(|(cpu, _)| cpu);
    // One thread for each shard is enough. A plan without --cores needs the free CPUs itself.
    let sizes: Option<Vec<usize>> = plans.iter().map(|it| it.cores.as_ref().map(Vec::len)).collect();
    let wanted = sizes.and_then(|sizes| sizes.into_iter().max()).unwrap_or(usual.len());
    for taken in [BTreeSet::from_iter(with_siblings), named, serving] {
        let mut free = Vec::from_iter(topology.inherited.iter().rev().filter(|cpu| !taken.contains(cpu)).copied());
        free.sort_by_key(|cpu| !usual.contains(cpu));
        free.truncate(wanted);
        free.sort_unstable();
        if !free.is_empty() {
            return free;
        }
    }
    usual
}
