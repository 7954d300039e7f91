//! Sizes a node for its host, and checks that it can start. `corelog serve` and `corelog doctor` both use
//! [`StartChecks::run`].
//!
//! Invariant: the checks write no file and open no port. A failed check refuses the start, and any other lets it go on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corelog_broker::security::node::Security;
use engine::mirror::SourceConfigs;
use engine::node::NodeConfig;
use engine_metadata::configs::broker_configs::Settings as BrokerSettings;
use engine_runtime::io::{DiskSpace, MIN_ZERO_COPY_BYTES, linux};
use engine_runtime::limits::{DELETION_STEP_BYTES, MIN_JOURNAL_BYTES, disk_full_threshold};

use super::cgroup::MemoryLimits;
use super::checks::{Finding, Outcome, Verdict, fail, pass, warn};
use super::{Host, mounts};
use crate::config::{MAX_MEMORY_PERCENT, Settings, check_address_space, check_descriptors, check_memory, min_memory};
use crate::cores::CorePlan;
use crate::mirror_dir::MirrorDir;
use crate::sizing::{self, DefaultJournal, JournalDisk};
use crate::supervisor;

/// The lowest limit on open files that passes. About half of the limit is available for connections.
const MIN_DESCRIPTORS: usize = 10_000;

/// The verdicts on a node's start.
pub struct StartChecks {
    pub(super) findings: Vec<Finding>,
    /// An error is also among the findings.
    node: Result<CheckedNode, String>,
}

/// The parts of a node's configuration that the checks have built.
pub struct CheckedNode {
    /// The engine's configuration, still without the remote store.
    pub config: NodeConfig,
    /// The listeners and credentials, still without the audit log.
    pub security: Security,
    /// The directory of `--mirror-dir`.
    pub mirror_sources: Option<Arc<dyn SourceConfigs>>,
}

impl StartChecks {
    /// Checks a node with `settings` and `cores` against the limits of the process, its disks and its files.
    ///
    /// # Errors
    /// If a broker config is invalid.
    pub fn run(host: &Host, settings: &Settings, cores: &CorePlan) -> Result<StartChecks, String> {
        let limits = MemoryLimits::read(host);
        // A dedicated controller gets the memory of one core.
        let serving = cores.serving.len().max(1) as u64;
        let mut config = node_config(host, settings, cores, memory_budget(settings, limits, serving))?;
        let mut findings =
            Vec::from_iter(supervisor::check_threads().err().map(|it| Finding::new("threads", fail(it))));
        findings.push(Finding::new("memory", memory(settings, limits, config.memory_bytes, serving)));
        findings.push(Finding::new("open files", open_files(host, cores)));
        findings.extend(missing_mounts(host, settings).into_iter().map(|it| Finding::new("mount", it)));
        let disks = JournalDisk::measure(&config);
        findings.extend(size_journals(settings, &disks, &mut config).map(|it| Finding::new("journal", warn(it))));
        findings
            .extend(disk_space(host, settings, &config, &disks).into_iter().map(|it| Finding::new("disk space", it)));
        let node = read_files(settings, config);
        let outcome = node.as_ref().map_or_else(fail, |_| pass("the listeners and credentials are valid"));
        findings.push(Finding::new("configuration", outcome));
        Ok(StartChecks { findings, node })
    }

    /// Logs the warnings, and returns the node to start.
    ///
    /// # Errors
    /// The message of the first failed check.
    pub fn accept(self, settings: &Settings) -> Result<CheckedNode, String> {
        for Finding { verdict, message, .. } in self.findings {
            match verdict {
                Verdict::Fail => return Err(message),
                Verdict::Warn => tracing::warn!("{message}"),
                Verdict::Pass | Verdict::Skip => {}
            }
        }
        let node = self.node?;
        if settings.is_broker && !settings.is_dev && is_new(&node.config) {
            tracing::info!(
                "the journals (write-ahead logs) and the space reserved for recovery take {}MiB of disk at first; for \
                 tests, --dev needs less",
                (node.config.new_journal_disk_bytes() * node.config.shards as u64) >> 20
            );
        }
        Ok(node)
    }
}

/// Returns `--memory` in bytes for `serving` cores. A percentage and the default refer to the lowest limit.
fn memory_budget(settings: &Settings, limits: MemoryLimits, serving: u64) -> u64 {
    match settings.memory {
        // A node keeps its shards under memory.high, so that limit must not take the memory that they need to start.
        Some(size) => size.bytes(limits.usable()).max(min_memory(serving).min(size.bytes(limits.hard()))),
        None if settings.is_dev => sizing::dev_memory(limits.usable(), serving),
        None => sizing::default_memory(limits.usable(), serving),
    }
}

fn node_config(host: &Host, settings: &Settings, cores: &CorePlan, memory_bytes: u64) -> Result<NodeConfig, String> {
    Ok(NodeConfig {
        data_dirs: settings.data_dirs.clone(),
        retired_dirs: settings.retired_dirs,
        metadata_dir: settings.metadata_dir.clone(),
        cluster_id: settings.cluster_id.clone(),
        initial_records: settings.initial_records.clone(),
        journal_location: settings.journal_location.clone(),
        deletion_step_bytes: DELETION_STEP_BYTES,
        node_id: settings.node_id,
        shards: cores.shards().len(),
        network_cores: cores.network_cores,
        journal_bytes: MIN_JOURNAL_BYTES * cores.shards().len().max(1) as u64,
        initial_journal_bytes: None,
        memory_bytes,
        settings: BrokerSettings::new(settings.node_id, settings.static_configs())?,
        accept_loss: settings.accept_loss,
        journal_bypass: settings.journal_bypass,
        snapshot_after_bytes: None,
        metadata_entry_bytes: None,
        journal_iops: settings.journal_iops,
        min_zero_copy_bytes: settings.zero_copy_send.then_some(MIN_ZERO_COPY_BYTES),
        descriptors: host.descriptors,
        max_disk: settings.max_disk,
        remote_store: None,
        cluster: settings.cluster.clone(),
    })
}

/// Raises the journals of `config` from their minimum to `--journal`, or to the default for `disks`. Returns a warning
/// if that flag is below the minimum.
fn size_journals(settings: &Settings, disks: &[JournalDisk], config: &mut NodeConfig) -> Option<String> {
    let Some(wanted) = settings.journal_bytes else {
        let shards = config.shards.max(1) as u64;
        let DefaultJournal { initial, max } = match settings.is_dev {
            true => DefaultJournal::DEV,
            false => DefaultJournal::new(shards, disks, settings.max_disk),
        };
        config.initial_journal_bytes = Some(initial * shards);
        config.journal_bytes = max * shards;
        return None;
    };
    config.journal_bytes = config.journal_bytes.max(wanted);
    (settings.is_broker && wanted < config.journal_bytes).then(|| {
        format!(
            "--journal (total write-ahead log size) is below the minimum of {}MiB per core; using {}MiB in total. To \
             use less disk space, omit --journal or use fewer --cores",
            MIN_JOURNAL_BYTES >> 20,
            config.journal_bytes >> 20
        )
    })
}

/// Reads the certificates, the secrets and the directory of the mirrors.
fn read_files(settings: &Settings, config: NodeConfig) -> Result<CheckedNode, String> {
    let flags = &settings.security;
    let mut security = Security::new(&settings.listeners, &config.settings.static_configs, flags)?;
    settings.cluster.iter().try_for_each(|cluster| security.configure_cluster(cluster, flags))?;
    settings.http.iter().try_for_each(|http| security.check_http(http.address, flags))?;
    settings.console.external_registry.iter().try_for_each(|registry| registry.check_exposure(flags.is_insecure))?;
    let mirror_dir = settings.mirror_dir.as_deref().filter(|_| settings.is_broker);
    let mirror_sources = mirror_dir.map(|dir| MirrorDir::open(dir, flags.is_insecure)).transpose()?;
    Ok(CheckedNode { config, security, mirror_sources })
}

/// Judges a budget of `bytes` for `serving` cores. Only a value of `--memory` can fail against the limits, because the
/// default exceeds them only where it is the minimum.
fn memory(settings: &Settings, limits: MemoryLimits, bytes: u64, serving: u64) -> Outcome {
    let max = limits.max.filter(|_| settings.memory.is_some()).unwrap_or(u64::MAX);
    let checked =
        check_memory(bytes, serving, max).and_then(|_| check_address_space(bytes, linux::max_address_space()));
    if let Err(message) = checked {
        return fail(message);
    }
    let available = limits.high.or(limits.max)?;
    let (limit, risk) = match limits.high {
        Some(_) => (format!("the {}MiB of memory.high (MemoryHigh=)", available >> 20), "long stalls"),
        None => (format!("the available {}MiB", available >> 20), "an OOM kill"),
    };
    let usage = format!("--memory is {}MiB of {limit}", bytes >> 20);
    match available / 100 * MAX_MEMORY_PERCENT {
        safe if bytes <= safe => pass(usage),
        safe if safe >= min_memory(serving) => {
            warn(format!("{usage}, which risks {risk}; use at most {}MiB", safe >> 20))
        }
        _ => warn(format!("{usage}, which risks {risk}; raise that limit, or use fewer --shards")),
    }
}

fn open_files(host: &Host, cores: &CorePlan) -> Outcome {
    let Some(limit) = host.descriptors else { return pass("no limit") };
    match check_descriptors(cores.serving.len(), limit) {
        Err(message) => fail(message),
        Ok(()) if limit < MIN_DESCRIPTORS => warn(format!(
            "the open file limit of {limit} allows at most {} connections; raise it to {MIN_DESCRIPTORS} or more \
             (ulimit -n, LimitNOFILE=)",
            limit / 2
        )),
        Ok(()) => pass(format!("the limit is {limit}")),
    }
}

/// Fails for each directory whose disk is not mounted. The node would otherwise start empty on the disk below it.
fn missing_mounts(host: &Host, settings: &Settings) -> Vec<Outcome> {
    let dirs = BTreeSet::from_iter(mounts::storage_dirs(settings).into_iter().chain(settings.data_dirs.clone()));
    let refusal = |dir: &PathBuf| {
        Some(fail(format!(
            "{} belongs on the filesystem that /etc/fstab lists at {}, which is not mounted; mount it. To use the \
             disk below that mount point instead, create a directory there by hand and name it",
            dir.display(),
            mounts::missing_mount(host, dir)?.display()
        )))
    };
    dirs.iter().filter_map(refusal).collect()
}

fn is_new(config: &NodeConfig) -> bool {
    !config.journal_roots().any(|root| root.exists())
}

/// Fails for each of `disks` on which the journals of a new node do not fit. A node that has data must start even on a
/// full disk, so that the operator can delete topics.
fn disk_space(host: &Host, settings: &Settings, config: &NodeConfig, disks: &[JournalDisk]) -> Vec<Outcome> {
    let refusal = |disk: &JournalDisk| disk.check_space(config.new_journal_disk_bytes()).err();
    let refusals = Vec::from_iter(disks.iter().filter(|_| is_new(config)).filter_map(refusal).map(fail));
    match refusals.is_empty() {
        true => mounts::storage_dirs(settings).iter().map(|dir| free_space(host, dir)).collect(),
        false => refusals,
    }
}

fn free_space(host: &Host, dir: &Path) -> Outcome {
    // Some filesystems report a size of zero.
    let space = linux::disk_space(&host.path(host.nearest_existing(dir)?)).ok().filter(|space| space.bytes > 0)?;
    judge_space(dir, space)
}

/// The broker rejects records well above [`disk_full_threshold`], because it keeps space for those in its journals.
fn judge_space(dir: &Path, space: DiskSpace) -> Outcome {
    let free = format!("{} has {}MiB free", dir.display(), space.bytes_available >> 20);
    match space.bytes_available < 2 * disk_full_threshold(space.bytes) + MIN_JOURNAL_BYTES {
        true => warn(format!("{free}, so the broker may reject new records; delete topics, or enlarge the disk")),
        false => pass(free),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_on_which_the_broker_rejects_records_does_not_pass() {
        let verdict = |mib: u64, free_mib: u64| {
            let space = DiskSpace { id: 1, bytes: mib << 20, bytes_available: free_mib << 20, files_available: 1 };
            judge_space(Path::new("data"), space).unwrap().0
        };
        assert_eq!([verdict(412, 17), verdict(100_000, 300)], [Verdict::Warn; 2]);
        assert_eq!([verdict(412, 100), verdict(100_000, 1_000)], [Verdict::Pass; 2]);
    }
}
