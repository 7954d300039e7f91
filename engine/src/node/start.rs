//! Node startup, coordinated by the metadata core (the thread that handles cluster metadata).
//!
//! The shards read all checkpoints and journals in parallel, even if the core count has changed. The metadata core
//! reads the metadata log, merges what the journals contain for each partition, and hands each shard its logs.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use engine_control::controller::policy;
use engine_control::quorum::member::Member;
use engine_metadata::configs::topic_policy::patterns::TopicPatterns;
use engine_metadata::{MetadataImage, features};
use engine_runtime::io::{Class, File, YieldBudget};
use engine_runtime::link::frame::Sender;
use engine_runtime::memory::{Allowance, CachePool};
use engine_storage::log::journal::device::NodeDevices;
use engine_storage::log::journal::reserve::StartupReserve;
use engine_storage::log::recovery::{self, Recovered, RecoveredJournal};
use engine_storage::log::segment::trash::{self, Trash};
use engine_storage::shard::context::node_events::NodeEvents;
use engine_storage::shard::context::rate_limits::NodeRateLimiters;
use engine_storage::shard::context::topic_patterns::COMPILE_PATTERN;
use engine_storage::shard::context::transaction_ends::TransactionEnds;
use engine_storage::shard::disk::hung_disks::DiskReports;
use engine_storage::shard::replicas::{CatchUps, Dialer};

use super::core::{Core, Message, ShardRecovery};
use super::data_dir::{
    DELETED_SUFFIX, check_metadata_dir_active, check_stale_directories, claim, find_metadata, free_space_for_metadata,
    journals_dir, make_dir, quarantine_dir, remove_deleted_journals, warn_if_too_many_partitions,
};
use super::journal_dir::JournalDir;
use super::losses::{Losses, Resolution};
use super::meta_properties::{self, Directories};
use super::strays::{DirScan, PartitionLocations};
use super::{JournalLocation, StartError, identity};

/// The state with which the metadata core begins to serve.
struct Started {
    member: Rc<Member>,
    /// The data directory that contains the metadata log.
    data_dir: PathBuf,
    /// The first image that clients see.
    image: Arc<MetadataImage>,
    /// True if the previous run of this broker has flushed every record.
    has_stopped_cleanly: bool,
}

/// The part of startup that runs on the core that handles cluster metadata. That core coordinates the others.
impl Core {
    pub(super) async fn start_metadata(&self) -> Result<(), StartError> {
        let result = if self.config().is_broker() { self.start_broker().await } else { self.start_controller().await };
        let ready = result.as_ref().map(drop).map_err(StartError::clone);
        for core in 0..self.config().metadata_core() {
            self.send(core, Message::Ready(ready.clone()));
        }
        let Started { member, data_dir, image, has_stopped_cleanly } = result?;
        self.io().stats().replication.finalized_version.set(features::version(&image).level().into());
        *self.0.published.borrow_mut() = image.into();
        let core = self.clone();
        self.0
            .io
            .spawn(Class::Foreground, async move { core.serve_member(member, data_dir, has_stopped_cleanly).await });
        Ok(())
    }

    async fn claim_data_dirs(&self) -> Result<Vec<File>, StartError> {
        let (io, mut lock_files) = (self.io(), Vec::new());
        for data_dir in &self.config().data_dirs {
            let lock_file = claim(io, data_dir).await?;
            identity::claim_for(io, &lock_file, data_dir, self.config().node_id).await?;
            lock_files.push(lock_file);
        }
        Ok(lock_files)
    }

    /// In a cluster, returns a data directory that the node has used before and that has lost its contents, if any.
    ///
    /// # Errors
    /// If such a directory does not exist at all, which suggests a missing mount. This check precedes the creation of
    /// the directories, so that it fails again at the next start.
    async fn find_emptied_dir(&self) -> Result<Option<&Path>, StartError> {
        let (io, config) = (self.io(), self.config());
        if config.cluster.is_none() {
            return Ok(None);
        }
        let emptied = meta_properties::emptied_dirs(io, &config.data_dirs).await;
        for dir in emptied.iter().filter(|_| !config.accept_loss) {
            if io.read_dir(dir).await.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                return Err(StartError::Failed(format!(
                    "the data directory {} does not exist, but this broker has used it before. Mount its disk. If the \
                     disk was replaced, create the empty directory, and the broker copies its replicas again",
                    dir.display()
                )));
            }
        }
        Ok(emptied.first().copied())
    }

    /// Returns true if any directory of this node has a journal, which shows that the node has run as a broker.
    async fn has_journals(&self) -> bool {
        let separate = match &self.config().journal_location {
            JournalLocation::Separate(dir) | JournalLocation::Retiring(dir) => Some(dir),
            JournalLocation::DataDirs => None,
        };
        for dir in self.config().data_dirs.iter().chain(separate) {
            if recovery::journals(self.io(), &journals_dir(dir)).await.is_ok_and(|found| !found.is_empty()) {
                return true;
            }
        }
        false
    }

    fn hold_locks(&self, lock_files: Vec<File>) {
        let io = self.io().clone();
        self.io().spawn(Class::Background, async move {
            let _lock_files = lock_files;
            loop {
                io.sleep(std::time::Duration::from_secs(3600)).await;
            }
        });
    }

    /// Waits for the current metadata, and checks that its topic rules allow the settings of this node.
    async fn await_admitted_image(&self, member: &Member) -> Result<Arc<MetadataImage>, StartError> {
        let image = self.await_servable_image(member).await?;
        let config = self.config();
        let patterns = TopicPatterns::new(COMPILE_PATTERN);
        let yield_budget = YieldBudget::new(self.io());
        policy::check_static_defaults(&image, &config.settings, config.is_broker(), &patterns, &yield_budget)
            .await
            .map_err(StartError::Failed)?;
        Ok(image)
    }

    /// Starts a controller-only node. Any journals and logs from an earlier broker role are left untouched.
    async fn start_controller(&self) -> Result<Started, StartError> {
        let cluster_id = meta_properties::chosen_cluster_id(self.io(), self.config()).await?;
        self.hold_locks(self.claim_data_dirs().await?);
        let candidates = self.config().metadata_dir_first();
        let data_dir = find_metadata(self.io(), &candidates, None).await?;
        let (member, _) = self.join(data_dir, cluster_id).await?;
        self.await_admitted_image(&member).await?;
        let image = member.start_publishing();
        Ok(Started { member, data_dir: data_dir.to_owned(), image, has_stopped_cleanly: false })
    }

    async fn start_broker(&self) -> Result<Started, StartError> {
        let (io, config) = (&self.0.io, &self.0.config);
        let data_dirs = &config.data_dirs;
        config.log_dirs()?;
        if let Some(limit) = config.max_disk {
            let has_run = self.has_journals().await;
            limit.check(config.all_journal_bytes(), config.all_reserve_bytes(), has_run).map_err(StartError::Failed)?;
        }
        let emptied = self.find_emptied_dir().await?;
        let cluster_id = meta_properties::chosen_cluster_id(io, config).await?;
        let lock_files = self.claim_data_dirs().await?;
        // A sole controller cannot get the metadata from anywhere else.
        let has_peers = config.cluster.as_ref().is_some_and(|cluster| {
            !cluster.bootstrap_servers.is_empty() || cluster.controllers.keys().any(|id| *id != config.node_id)
        });
        let candidates = config.metadata_dir_first();
        let data_dir = find_metadata(io, &candidates, emptied.filter(|_| has_peers)).await?;
        check_metadata_dir_active(data_dir, config)?;
        let mut journal_dir = JournalDir::claim(io, config, data_dir).await?;
        for dir in data_dirs {
            trash::remove_leftovers(io, dir)
                .await
                .map_err(StartError::io_at("cannot remove the deleted files in", dir))?;
        }
        free_space_for_metadata(io, data_dir)
            .await
            .map_err(StartError::io_at("cannot free disk space for the metadata log in", data_dir))?;
        let (member, sender) = self.join(data_dir, cluster_id).await?;
        let instance_id = sender.cluster_id.to_string();
        let mut directories = Directories::load(io, data_dirs, &instance_id, config.node_id).await?;
        check_stale_directories(io, &directories.stale).await?;
        let sources = journal_dir.sources();
        for data_dir in &sources {
            let (root, quarantine) = (journals_dir(data_dir), quarantine_dir(data_dir));
            make_dir(io, &root).await.map_err(StartError::io_at("cannot create the journal directory", &root))?;
            remove_deleted_journals(io, &root)
                .await
                .map_err(StartError::io_at("cannot delete the obsolete journals in", &root))?;
            make_dir(io, &quarantine)
                .await
                .map_err(StartError::io_at("cannot create the quarantine directory", &quarantine))?;
        }
        let started = io.now();
        let mut recovered = self.recover(&sources).await?;
        let has_stopped_cleanly = recovered.has_stopped_cleanly;
        tracing::info!(
            bytes_read = recovered.bytes_read,
            partitions = recovered.logs.len(),
            corrupt_groups = recovered.corrupt_groups,
            millis = io.now().since(started).as_millis() as u64,
            "finished reading journals (write-ahead logs) for startup recovery"
        );
        let scan_failed = "failed to scan the data directories";
        let image = self.await_admitted_image(&member).await?;
        let image = match config.cluster {
            // A single node registers only when its listeners are open, because it may not know its ports before.
            None => member.start_publishing(),
            Some(_) => {
                // Check before registering, so that a failed startup does not cost this broker its ISR or ELR
                // membership.
                let scan =
                    DirScan::new(io, data_dirs, &recovered, &image).await.map_err(StartError::io(scan_failed))?;
                let losses = Losses::detect(data_dir, config.node_id, &directories, &scan);
                let Resolution { suspects_unknown_logs, replicas_to_copy, .. } =
                    losses.resolve(config, &directories, &scan)?;
                if replicas_to_copy > 0 {
                    tracing::warn!(
                        replicas = replicas_to_copy,
                        "a data directory is empty or has lost its journal; other brokers have the affected \
                         partitions, so this broker copies them again"
                    );
                }
                let without_files = scan.lost_ids();
                self.register_broker(&member, data_dir, &mut recovered, without_files, suspects_unknown_logs).await?
            }
        };
        warn_if_too_many_partitions(&image, config.limits().partitions);
        let scan = DirScan::new(io, data_dirs, &recovered, &image).await.map_err(StartError::io(scan_failed))?;
        let losses = Losses::detect(data_dir, config.node_id, &directories, &scan);
        let Resolution { journals, .. } = losses.resolve(config, &directories, &scan)?;
        let locations = scan.remove_strays(journals).await.map_err(StartError::io(scan_failed))?;
        match scan.quarantine_unknown_logs().await {
            Err(error) if !config.accept_loss => {
                let error =
                    StartError::io("cannot save the records of topics that the metadata log does not know")(error);
                return Err(error.with_remedy("free disk space, or start with --accept-loss to discard these records"));
            }
            Err(error) => {
                tracing::error!("discarding the records of topics that the metadata log does not know: {error}")
            }
            Ok(()) => {}
        }
        directories.set_cluster_id(&image.cluster_id);
        directories.record_startup(io, data_dirs).await;
        journal_dir
            .pair()
            .await
            .map_err(StartError::io("cannot pair the journal directory with the data directories"))?;
        let sender = config.cluster.is_some().then_some(sender);
        let early = self.distribute_logs(recovered, &image, &locations, directories, sender).await?;
        journal_dir
            .finish(self.0.failure.clone())
            .await
            .map_err(StartError::io("cannot record the location of the journals"))?;
        early.into_iter().for_each(|message| self.receive(message));
        self.hold_locks(lock_files);
        Ok(Started { member, data_dir: data_dir.to_owned(), image, has_stopped_cleanly })
    }

    /// Recovers the partitions' state from all journals (write-ahead logs) at startup. Journal `n` is read by shard
    /// `n % shards`, and this core merges the results.
    async fn recover(&self, sources: &[PathBuf]) -> Result<Recovered, StartError> {
        // A network core gets no journals, but needs the allowance.
        let mut parts = vec![Vec::new(); self.config().serving_cores()];
        for data_dir in sources {
            let root = journals_dir(data_dir);
            let numbers = recovery::journals(&self.0.io, &root)
                .await
                .map_err(StartError::io_at("cannot list the journals in", &root))?;
            numbers.into_iter().for_each(|number| parts[number % self.shards()].push((data_dir.clone(), number)));
        }
        let allowance = Allowance::new(self.config().node_memory_bytes());
        for (core, journals) in parts.into_iter().enumerate() {
            self.send(core, Message::ReadJournals(journals, allowance.clone()));
        }
        let (mut readings, mut early) = (Vec::new(), VecDeque::new());
        let mut result = Ok(());
        for _ in 0..self.shards() {
            match self.next_startup_message(&mut early).await {
                Message::JournalsRead(Ok(read)) => readings.extend(read),
                Message::JournalsRead(Err(error)) => result = result.and(Err(error)),
                _ => unreachable!("expected JournalsRead from a shard during startup"),
            }
        }
        result.map(|()| recovery::combine(readings))
    }

    /// Hands each recovered partition log to the shard of its slot. Only here can a log change its shard.
    ///
    /// Waits until every shard has durably rewritten the records that existed only in the previous run's write-ahead
    /// journals. The old journal files are then recycled or deleted. Returns the other messages that arrived meanwhile.
    async fn distribute_logs(
        &self,
        recovered: Recovered,
        image: &Arc<MetadataImage>,
        locations: &PartitionLocations,
        mut directories: Directories,
        sender: Option<Sender>,
    ) -> Result<VecDeque<Message>, StartError> {
        let shards = self.shards();
        let Recovered { logs, mut journals, has_unknown_loss, clock_s, .. } = recovered;
        // Release reserved space before any core writes: a core may have reserved less than others, or may inherit
        // their logs.
        let copy_limit = self.config().copy_limit();
        let (mut has_released, mut was_reduced, mut failed) = (false, false, None);
        for journal in &journals {
            let file_bytes = self.config().journal_file_bytes(Some(journal));
            let reserve = StartupReserve::from_existing(&self.0.io, &journal.dir, copy_limit, file_bytes).await;
            was_reduced |= reserve.was_reduced();
            match reserve.release_if_needed(shards).await {
                Ok(released) => has_released |= released,
                Err(error) => failed = Some((&journal.dir, error)),
            }
        }
        if has_released {
            tracing::warn!(
                "the disk is nearly full; the broker released its emergency reserve of disk space so that it can \
                 start. Free some disk space"
            );
        }
        if let Some((dir, error)) = failed {
            tracing::warn!(
                "failed to release the broker's emergency reserve of disk space in directory {} ({error}). Startup \
                 continues, but may fail if the disk is full. In that case, free some space and restart",
                dir.display()
            );
        }
        // A journal that is not in its shard's data directory is adopted and then deleted, like that of a removed core.
        let mut journal_of = |shard| {
            let dir = self.0.config.own_journal_dir(shard);
            let at = journals.iter().position(|journal| journal.dir == dir);
            at.map(|at| journals.remove(at))
        };
        let node_events = Arc::new(NodeEvents::default());
        let rate_limiters = Arc::new(NodeRateLimiters::default());
        let cache_pool = Arc::new(CachePool::new(self.shards()));
        let transaction_ends = Arc::new(TransactionEnds::default());
        let disk_reports = DiskReports::for_node(self.config().data_dirs.len());
        let trash = Arc::new(Trash::new(&self.config().data_dirs, self.config().deletion_step_bytes));
        let devices = Arc::new(NodeDevices::default());
        let dialer = Arc::new(Dialer::default());
        let catch_ups = Arc::new(CatchUps::default());
        let start = |shard| ShardRecovery {
            dialer: dialer.clone(),
            catch_ups: catch_ups.clone(),
            shard_stats: self.0.shard_stats.clone(),
            devices: devices.clone(),
            image: image.clone(),
            journal: journal_of(shard),
            logs: Vec::new(),
            has_unknown_loss,
            clock_s,
            keeps_reserve_reduced: was_reduced && has_released,
            locations: locations.filtered(|id| image.shard_on(id, self.config().node_id, shards) == shard),
            sender,
            node_events: node_events.clone(),
            rate_limiters: rate_limiters.clone(),
            cache_pool: cache_pool.clone(),
            transaction_ends: transaction_ends.clone(),
            disk_reports: disk_reports.clone(),
            trash: trash.clone(),
        };
        let mut starts: Vec<ShardRecovery> = (0..shards).map(start).collect();
        for (id, log) in logs {
            if let Some(state) = image.partition(id.topic_id, id.partition) {
                starts[self.shard_of_state(state)].logs.push(log);
            }
        }
        for (shard, start) in starts.into_iter().enumerate() {
            self.send(shard, Message::Start(Box::new(start)));
        }
        for core in shards..self.config().metadata_core() {
            self.send(core, Message::Serve(image.clone(), transaction_ends.clone()));
        }
        let mut early = VecDeque::new();
        let mut result = Ok(());
        for _ in 0..shards {
            let Message::Adopted(adopted) = self.next_startup_message(&mut early).await else {
                unreachable!("expected Adopted from a shard during startup")
            };
            result = result.and(adopted);
        }
        result.clone()?;
        if !directories.set_journal_count(&self.0.io, &self.0.config.data_dirs, shards).await {
            // The journal count could not be updated, so keep the old journals: the next startup will expect them.
            journals.clear();
        }
        for shard in 0..shards {
            self.send(shard, Message::Release);
        }
        for _ in 0..shards {
            let Message::Released(released) = self.next_startup_message(&mut early).await else {
                unreachable!("expected Released from a shard during startup")
            };
            result = result.and(released);
        }
        result?;
        for journal in journals {
            if let Err(error) = self.remove_journal(&journal).await {
                // Harmless: all its entries have an older owner epoch than the adopted logs.
                tracing::warn!(
                    "failed to delete directory {} ({error}); this journal (write-ahead log) is no longer needed, \
                     and deleting it will be retried at the next startup",
                    journal.dir.display()
                );
            }
        }
        Ok(early)
    }

    /// Deletes a journal that no shard uses any more. Renames it first, because a partly deleted journal would look
    /// corrupt to the next startup.
    async fn remove_journal(&self, journal: &RecoveredJournal) -> io::Result<()> {
        let io = &self.0.io;
        let mut renamed = journal.dir.clone().into_os_string();
        // A random part avoids colliding with an earlier journal that could not be deleted.
        renamed.push(format!(".{:016x}{DELETED_SUFFIX}", io.random_u64()));
        let root = journal.dir.parent().expect("a journal directory must have a parent");
        io.rename(&journal.dir, Path::new(&renamed)).await?;
        io.sync_dir(root).await?;
        remove_deleted_journals(io, root).await
    }
}
