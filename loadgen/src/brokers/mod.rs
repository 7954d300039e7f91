//! Learns about the brokers through their client ports: before a run in a [`Survey`], and during it from samples of
//! their [`stats`], which [`usage`] turns into the load of each core and disk. Only Corelog has these statistics.

pub(crate) mod contention;
pub(crate) mod durability;
pub(crate) mod stats;
pub(crate) mod usage;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use engine_client::admin::{LogDirSpace, log_dir_spaces};
use engine_client::error::code_of;
use engine_client::{Broker, Client};
use engine_runtime::io::Class;
use units::count;
use wire::protocol::ErrorCode;

use crate::host;
use crate::values::cpu_list;
use stats::NodeStats;

/// How long a survey waits for the other brokers, once one has responded.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state of the cluster before a run.
#[derive(Clone, Default)]
pub(crate) struct Survey {
    /// The brokers that have responded.
    pub(crate) brokers: Vec<Surveyed>,
    /// The reasons why information is missing.
    pub(crate) notes: BTreeSet<String>,
}

/// One broker of a [`Survey`].
#[derive(Clone)]
pub(crate) struct Surveyed {
    pub(crate) broker: Broker,
    /// The address at the time of the survey.
    pub(crate) address: SocketAddr,
    /// Whether the broker runs on loadgen's machine, possibly in a container.
    pub(crate) is_local: bool,
    pub(crate) is_corelog: bool,
    /// The time of a small request on an open connection.
    pub(crate) round_trip: Duration,
    /// The filesystems of the log directories, fullest first. Empty if the broker does not report them.
    pub(crate) disks: Vec<LogDirSpace>,
    pub(crate) stats: Option<NodeStats>,
}

impl Surveyed {
    /// Returns the broker's id if it is known, and otherwise its address.
    pub(crate) fn name(&self) -> String {
        self.stats.as_ref().map_or_else(|| self.broker.to_string(), |stats| stats.node_id.to_string())
    }

    pub(crate) fn free_bytes_below_max_disk(&self) -> Option<u64> {
        self.stats.as_ref()?.free_bytes_below_max_disk
    }

    pub(crate) fn is_on_machine_of(&self, other: &Surveyed) -> bool {
        match [self, other].map(|it| Some(&it.stats.as_ref()?.cpu_times.as_ref()?.boot_id)) {
            [Some(own), Some(others)] => own == others,
            _ => self.address.ip() == other.address.ip() || self.is_local && other.is_local,
        }
    }
}

impl Survey {
    /// Contacts each broker at its advertised address.
    ///
    /// # Errors
    /// If no broker can be reached there.
    pub(crate) async fn take(client: &Client) -> Result<Survey> {
        let brokers = BTreeSet::from_iter(client.cluster.brokers().into_values());
        let io = &client.io;
        let client = Client::new(io.clone(), client.cluster.clone());
        let results = Rc::new(RefCell::new(BTreeMap::new()));
        for broker in brokers.iter().cloned() {
            let client = client.clone();
            let results = results.clone();
            io.spawn(Class::Foreground, async move {
                let result = ask(&client, &broker).await;
                results.borrow_mut().insert(broker, result);
            });
        }
        let mut deadline = None;
        while results.borrow().len() < brokers.len() && deadline.is_none_or(|deadline| io.now() < deadline) {
            if results.borrow().values().any(Result::is_ok) {
                deadline.get_or_insert(io.now() + STRAGGLER_TIMEOUT);
            }
            io.sleep(POLL_INTERVAL).await;
        }
        let mut survey = Survey::default();
        let mut results = results.take();
        let is_unreachable = results.values().all(Result::is_err);
        for broker in &brokers {
            let reason = match results.remove(broker) {
                Some(Ok((surveyed, note))) => {
                    survey.brokers.push(surveyed);
                    survey.notes.extend(note);
                    continue;
                }
                Some(Err(error)) => format!("{error:#}"),
                None => format!("{broker} does not respond"),
            };
            let text = format!(
                "{reason}. The cluster gave this as a broker's advertised address; if that broker is running, correct its \
                 --advertise or advertised.listeners"
            );
            if is_unreachable {
                bail!(text);
            }
            survey.notes.insert(text);
        }
        Ok(survey)
    }

    /// Returns the brokers that report statistics.
    pub(crate) fn with_stats(&self) -> impl Iterator<Item = (&Surveyed, &NodeStats)> {
        self.brokers.iter().filter_map(|broker| Some((broker, broker.stats.as_ref()?)))
    }

    /// Returns the free space of the fullest log directory, within `--max-disk`, if every broker reports it.
    pub(crate) fn min_free_bytes(&self) -> Option<u64> {
        let free =
            |it: &Surveyed| Some(it.disks.first()?.free_bytes.min(it.free_bytes_below_max_disk().unwrap_or(u64::MAX)));
        self.brokers.iter().map(free).min().flatten()
    }

    /// Returns the CPUs of this machine to which cores of Corelog are pinned: only those that serve clients, or all.
    pub(crate) fn local_cpus(&self, only_shards: bool) -> BTreeSet<usize> {
        let local = self.with_stats().filter(|(it, _)| it.is_local);
        let cores = local.flat_map(|(_, stats)| &stats.cores);
        cores.filter(|core| core.is_shard || core.is_network || !only_shards).filter_map(|core| core.cpu).collect()
    }

    /// Returns the other CPUs of the physical cores that serve clients on this machine. `siblings` returns all CPUs of
    /// a CPU's physical core.
    pub(crate) fn smt_siblings(&self, siblings: impl Fn(usize) -> Vec<usize>) -> BTreeSet<usize> {
        let serving = self.local_cpus(true);
        serving.iter().flat_map(|cpu| siblings(*cpu)).filter(|cpu| !serving.contains(cpu)).collect()
    }

    /// Returns the release, the I/O backend and the pinning of the brokers, each with a label.
    pub(crate) fn describe(&self) -> Vec<(String, String)> {
        let fact = |label: &str, describe: fn(&NodeStats) -> String| Some((label.to_owned(), self.fact(describe)?));
        let facts = [
            fact("release", |stats| format!("Corelog {} with {}", stats.version, stats.io_backend)),
            fact("pinning", describe_pinning),
        ];
        facts.into_iter().flatten().collect()
    }

    /// Returns the value of each tuning flag that some broker reports.
    pub(crate) fn flags(&self) -> BTreeMap<String, String> {
        let names = BTreeSet::from_iter(self.with_stats().flat_map(|(_, stats)| stats.flags.keys()));
        let value = |name: &String| self.fact(|stats| stats.flags.get(name).cloned().unwrap_or("unknown".into()));
        names.into_iter().filter_map(|name| Some((name.clone(), value(name)?))).collect()
    }

    /// Returns the brokers' common value of a fact, or else each value with its brokers.
    fn fact(&self, describe: impl Fn(&NodeStats) -> String) -> Option<String> {
        let mut ids = BTreeMap::<_, Vec<_>>::new();
        self.with_stats()
            .for_each(|(_, stats)| ids.entry(describe(stats)).or_default().push(stats.node_id.to_string()));
        let texts = ids.iter().map(|(text, of)| match ids.len() {
            1 => text.clone(),
            _ => format!("{text} (broker {})", of.join(", ")),
        });
        (!ids.is_empty()).then(|| Vec::from_iter(texts).join("; "))
    }
}

fn describe_pinning(stats: &NodeStats) -> String {
    let cpus = |is_shard, is_network| {
        let cores = stats.cores.iter().filter(|core| core.is_shard == is_shard && core.is_network == is_network);
        cores.map(|core| core.cpu).collect::<Option<Vec<_>>>().map_or("any CPU".to_owned(), cpu_list)
    };
    let mut text = format!("{} on {}", count(stats.shards(), "shard"), cpus(true, false));
    if stats.cores.iter().any(|core| core.is_network) {
        text = format!("{text}, network on {}", cpus(false, true));
    }
    if stats.shards() < stats.cores.len() { format!("{text}, metadata on {}", cpus(false, false)) } else { text }
}

/// Surveys one broker. Also returns a note if its statistics are missing although it is Corelog.
async fn ask(client: &Client, broker: &Broker) -> Result<(Surveyed, Option<String>)> {
    let mut connection = client.connect(broker).await?;
    let asked_at = client.io.now();
    let is_corelog = stats::is_corelog(&mut connection).await.unwrap_or(false);
    let round_trip = client.io.now().since(asked_at);
    let mut disks = log_dir_spaces(&mut connection).await.unwrap_or_default();
    disks.sort_unstable();
    // Directories on one filesystem have the same numbers.
    disks.dedup();
    let address = connection.address;
    let is_local = address.ip().is_loopback();
    let mut surveyed =
        Surveyed { broker: broker.clone(), address, is_local, is_corelog, round_trip, disks, stats: None };
    if !is_corelog {
        return Ok((surveyed, None));
    }
    let reason = match stats::request(&mut connection).await.and_then(|body| NodeStats::parse(&body)) {
        Ok(stats) => {
            let boot_ids = stats.cpu_times.as_ref().zip(host::boot_id());
            surveyed.is_local = boot_ids.map_or(is_local, |(times, own)| times.boot_id == own);
            surveyed.stats = Some(stats);
            return Ok((surveyed, None));
        }
        Err(error) if code_of(&error) == Some(ErrorCode::ClusterAuthorizationFailed) => {
            "this user needs Describe on the cluster".to_owned()
        }
        Err(error) => format!("{error:#}"),
    };
    Ok((surveyed, Some(format!("the report has no statistics of the brokers: {reason}"))))
}
