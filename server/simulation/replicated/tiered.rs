//! Tiered storage in a cluster: the usual workloads with a faulty store, and scenarios for single rules.
//!
//! Every uploaded segment is evicted at once, so consumers and the final checks read nearly all records from the store.

pub(crate) mod restore;
pub(crate) mod scenarios;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine_runtime::io::sim::store::{Paging, SimStore, StoreMode};
use engine_runtime::io::store::StoreErrorKind;
use testkit::TestRng;

use super::load::Clients;
use super::ms;
use super::nemesis::Nemesis;
use super::scripted::ScenarioClient;
use crate::cluster::Cluster;
use crate::seed::Outcome;

/// The store of a cluster, and the source of its faults.
pub(super) struct Tiering {
    pub store: SimStore,
    rng: TestRng,
    /// Chooses the behaviours that are awkward but correct.
    quirks: TestRng,
}

/// Runs one seed with store faults. Odd seeds have transactions and groups.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    super::run_seed(seed, 3, seed % 2 == 1, Some(Tiering::new(seed)))
}

/// Runs one seed with store faults on a single node. Odd seeds have transactions and groups.
pub(crate) fn run_single_node(seed: u64) -> Outcome {
    super::run_seed(seed, 1, seed % 2 == 1, Some(Tiering::new(seed)))
}

pub(super) fn bytes_read(cluster: &Cluster) -> u64 {
    cluster.brokers().iter().flat_map(|broker| broker.stats()).map(|core| core.remote.get.bytes.get()).sum()
}

impl Tiering {
    pub(super) fn new(seed: u64) -> Tiering {
        Tiering { store: SimStore::default(), rng: TestRng::new(seed, 48), quirks: TestRng::new(seed, 4_801) }
    }

    /// Gives the store to the brokers' later runs, and makes `clients` create tiered topics.
    pub(super) fn attach(&self, cluster: &Cluster, clients: &Clients) {
        clients.is_tiered.set(true);
        for broker in cluster.brokers() {
            broker.remote_store.replace(Some(self.store.clone()));
            broker.set_setting("remote.log.storage.system.enable", Some("true"));
            broker.set_setting("remote.log.manager.task.interval.ms", Some("200"));
        }
    }

    pub(super) fn inject_fault(&mut self, cluster: &Cluster) {
        // A mount that is missing at first use cannot be told from a new store.
        let is_in_use =
            self.store.with_objects(cluster.world.now(), |all| all.keys().any(|it| it.starts_with("topics/")));
        self.store.set_mode(match self.rng.below(16) {
            0 => StoreMode::Hung,
            1 if is_in_use => StoreMode::Unmounted,
            2 => StoreMode::Failing(*self.rng.pick(&[StoreErrorKind::Denied, StoreErrorKind::Unavailable])),
            3..9 => StoreMode::Flaky(*self.rng.pick(&[5, 30])),
            _ => StoreMode::Healthy,
        });
    }

    /// Changes the pages of listings, the code of denials, and the archived objects. Returns the names of the
    /// behaviours that the store now has.
    pub(super) fn inject_quirks(&mut self, cluster: &Cluster) -> Vec<&'static str> {
        let mut injected = Vec::new();
        let paging = match self.quirks.below(12) {
            0..3 => Paging { empty_pages: self.quirks.below(4), max_names: 3, ..Paging::default() },
            3 => Paging { directory: "topics/", empty_pages: 100, delay: ms(200), ..Paging::default() },
            4 => {
                let directory = *self.quirks.pick(&["", "backup/"]);
                Paging { directory, empty_pages: u64::MAX, ..Paging::default() }
            }
            _ => Paging::default(),
        };
        self.store.set_paging(paging);
        if paging != Paging::default() {
            injected.push("awkward listings");
        }
        let code = *self.quirks.pick(&["AccessDenied", "RequestTimeTooSkewed", "ExpiredToken"]);
        self.store.set_denial_code(code);
        let mut archived = Vec::new();
        if self.quirks.one_in(6) {
            archived = self.store.with_objects(cluster.world.now(), |all| all.keys().cloned().collect());
            archived.retain(|_| self.quirks.one_in(3));
            injected.push("archived objects");
        }
        tracing::info!(?paging, archived = archived.len(), "injecting fault: the store is awkward");
        self.store.set_archived(archived);
        injected
    }

    /// Leaves the store as a careless copy of the bucket would: the newest backup in `directory` may be an object of
    /// zero bytes, and listings may have short and empty pages.
    pub(super) fn inject_restore_quirks(&mut self, cluster: &Cluster, directory: &str) -> Vec<&'static str> {
        if !self.quirks.one_in(3) {
            return Vec::new();
        }
        let name = format!("{directory}{:020}-{:016x}", 1_u64 << 50, 0);
        self.store.with_objects(cluster.world.now(), |all| all.insert(name, bytes::Bytes::new()));
        self.store.set_paging(Paging { empty_pages: 2, max_names: 20, ..Paging::default() });
        vec!["empty backups", "awkward listings"]
    }

    pub(super) fn heal(&self) {
        self.store.set_mode(StoreMode::Healthy);
        self.store.set_paging(Paging::default());
        self.store.set_archived([]);
    }

    /// Checks that after one more sweep, a partition has exactly one manifest and the objects that it names. Call this
    /// last, because it appends records that the other checks do not expect.
    pub(super) fn check_objects(&self, cluster: &Cluster, clients: &Rc<Clients>, nemesis: &mut Nemesis<'_>) {
        // A leader sweeps before its first round.
        cluster.brokers().iter().for_each(|broker| cluster.world.stop(broker.broker));
        assert!(cluster.world.run_until(ms(120_000), || !cluster.brokers().iter().any(|it| it.is_running())));
        nemesis.quiesce();
        let mut directories = Vec::new();
        for partition_id in clients.partition_ids() {
            let client = ScenarioClient { cluster, clients, partition_id };
            client.produce(vec![(0, Some(0))]);
            let topic_id = client.retry(async |_, router, id| router.partition(id)).topic_id;
            directories.push(format!("topics/{topic_id}/{}/", partition_id.1));
        }
        let find_problem = || {
            let check = |all: &mut _| directories.iter().find_map(|directory| find_mismatch(all, directory));
            self.store.with_objects(cluster.world.now(), check)
        };
        let is_clean = (0..30).any(|_| {
            cluster.world.run_for(ms(1_000));
            find_problem().is_none()
        });
        assert!(is_clean, "after a sweep, {:?}", find_problem());
    }

    /// Waits until no segment waits for its upload, and no partition is stalled.
    pub(super) fn wait_for_uploads(&self, cluster: &Cluster) {
        let backlog = || -> (i64, i64) {
            let cores = cluster.brokers().iter().flat_map(|broker| broker.stats());
            cores
                .fold((0, 0), |sum, it| (sum.0 + it.remote.lag_bytes.get(), sum.1 + it.remote.stalled_partitions.get()))
        };
        let has_caught_up = (0..120).any(|_| {
            cluster.world.run_for(ms(1_000));
            backlog() == (0, 0)
        });
        assert!(has_caught_up, "uploads did not catch up after faults stopped: {:?} bytes and partitions", backlog());
    }
}

/// Compares the objects in a partition's `directory` with those that its manifest and pages name.
fn find_mismatch(objects: &BTreeMap<String, bytes::Bytes>, directory: &str) -> Option<String> {
    let (mut manifests, mut stored, mut named) = (0, BTreeSet::new(), BTreeSet::new());
    for (name, bytes) in objects.iter().filter_map(|(name, bytes)| Some((name.strip_prefix(directory)?, bytes))) {
        if name.starts_with("manifest.") {
            manifests += 1;
        } else {
            stored.insert(name.split('.').take(2).collect::<Vec<_>>().join("."));
        }
        if name.starts_with("manifest.") || name.ends_with(".page") {
            let json = std::str::from_utf8(bytes).expect("manifests and pages are JSON");
            named.extend(json.split(r#""stem":""#).skip(1).filter_map(|it| Some(it.split_once('"')?.0.to_owned())));
        }
    }
    let differences: Vec<_> = stored.symmetric_difference(&named).collect();
    (manifests > 1 || !differences.is_empty()).then(|| {
        format!("{directory} has {manifests} manifests, and these are only stored or only named: {differences:?}")
    })
}
