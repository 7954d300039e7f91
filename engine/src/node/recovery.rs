//! A shard's startup recovery: it reads journals, takes over its logs and releases the old journal files.
//!
//! Records that are only in the old journals are copied into a new journal file, and a checkpoint is written. The
//! copies carry a higher owner epoch, a per-log counter that makes later recoveries ignore the originals. The old files
//! are released only after every shard has done this.
//!
//! Invariant: a crash at any point leaves either the old files or their complete replacement.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine_metadata::configs::effective::TopicConfigResolver;
use engine_metadata::configs::topic_configs::TopicConfig;
use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::{Class, Io, OpenMode};
use engine_runtime::limits::{
    COORDINATOR_SNAPSHOT_BYTES, JOURNAL_FILES, MIN_MEMORY_PER_CORE, max_ordinary_batch_bytes, segment_descriptors,
};
use engine_storage::log::journal::reserve::StartupReserve;
use engine_storage::log::journal::{Journal, JournalConfig, JournalStart, lock};
use engine_storage::log::recovery::checkpoint::{self, Checkpoint};
use engine_storage::log::recovery::{self, JournalScan, RecoveredJournal};
use engine_storage::log::{Log, PartitionId};
use engine_storage::shard::disk::JournalDisk;
use engine_storage::shard::disk::hung_disks::HungDisks;
use engine_storage::shard::partition::data_dirs::DataDirs;
use engine_storage::shard::replicas::ReplicationStart;
use engine_storage::shard::{Shard, ShardStart};
use wire::protocol::Uuid;

use super::core::{Core, Message, ShardRecovery};
use super::data_dir::{journal_dir, journals_dir, make_dir, quarantine_dir};
use super::{JournalLocation, StartError};

/// The shard's side of startup.
impl Core {
    pub(super) async fn start_shard(&self) -> Result<(), StartError> {
        let metadata = self.config().metadata_core();
        let mut early = VecDeque::new();
        let start = loop {
            match self.next_startup_message(&mut early).await {
                Message::ReadJournals(journals, allowance) => {
                    self.0.memory_budget.join(allowance, self.0.config.shards);
                    let read = self.read_journals(journals).await;
                    self.send(metadata, Message::JournalsRead(read));
                }
                Message::Start(start) => break *start,
                Message::Ready(Err(error)) => return Err(error),
                _ => unreachable!("expected ReadJournals or Start as a shard's first startup messages"),
            }
        };
        let old = start.journal.clone();
        let adopted = self.adopt(start).await;
        self.send(metadata, Message::Adopted(adopted.clone()));
        let mut requests = VecDeque::new();
        let mut has_released = false;
        loop {
            match self.next_startup_message(&mut early).await {
                Message::Release => {
                    assert!(adopted.is_ok(), "old journal files must be kept until recovery has succeeded");
                    let released = self.release(old.as_ref()).await;
                    has_released = released.is_ok();
                    self.send(metadata, Message::Released(released));
                }
                Message::Ready(ready) => {
                    ready?;
                    adopted?;
                    assert!(has_released, "a shard must release its old journal files before serving requests");
                    let shard = self.0.shard.borrow().clone().expect("successful recovery must have created the shard");
                    shard.run();
                    if self.config().cluster.is_some() {
                        let (core, shard) = (self.clone(), shard.clone());
                        self.0.io.spawn(Class::Replication, async move {
                            futures_lite::future::or(core.send_isr_changes(&shard), core.send_log_ends(&shard)).await
                        });
                        if self.0.io.core() == 0 && self.config().max_disk.is_some() {
                            self.0.io.spawn(Class::Background, self.clone().revert_blocking_copies());
                        }
                    }
                    self.0.io.spawn(Class::Background, self.clone().send_remote_changes(shard.remote.clone()));
                    let core = self.clone();
                    self.0.io.spawn(Class::Foreground, async move { core.forward(&shard).await });
                    requests.into_iter().chain(early).for_each(|message| self.receive(message));
                    return Ok(());
                }
                // Another core received `Ready` first and is already sending requests.
                request => requests.push_back(request),
            }
        }
    }

    async fn read_journals(&self, journals: Vec<(PathBuf, usize)>) -> Result<Vec<JournalScan>, StartError> {
        let mut readings = Vec::with_capacity(journals.len());
        for (data_dir, number) in journals {
            let data_dir = data_dir.as_path();
            let (root, quarantine) = (journals_dir(data_dir), quarantine_dir(data_dir));
            let read =
                recovery::read_journal(&self.0.io, &root, number, Some(&quarantine), Some(&self.0.memory_budget)).await;
            readings
                .push(read.map_err(StartError::io_at("cannot read the journal in", &journal_dir(data_dir, number)))?);
        }
        Ok(readings)
    }

    /// Recycles or deletes the previous run's journal files. Called at startup, once every core has copied the records
    /// that it needs from them into its new journal.
    async fn release(&self, old: Option<&RecoveredJournal>) -> Result<(), StartError> {
        let Some(shard) = self.0.shard.borrow().clone() else { return Ok(()) };
        match old {
            Some(old) => self
                .recycle_old_files(old, &shard)
                .await
                .map_err(StartError::io_at("cannot recycle the old journal files in", &old.dir))?,
            None => {
                shard.health.ensure_startup_reserve().await;
            }
        }
        shard.health.reserve_startup_files().await;
        Ok(())
    }

    /// Takes over the recovered partition logs assigned to this shard at startup, and makes them durable.
    ///
    /// Recovered records that are not yet in segment files are copied into this shard's write-ahead journal. A
    /// checkpoint then saves the logs' state. If the disk is full, the error tells the operator what to do.
    async fn adopt(&self, start: ShardRecovery) -> Result<(), StartError> {
        let config = &self.0.config;
        let dir = config.own_journal_dir(self.0.io.core());
        let Err(error) = self.adopt_into(start, dir.clone()).await else { return Ok(()) };
        let exhausted = DiskFault::exhausted(&error);
        let error = StartError::io_at("cannot recover the logs and start the journal in", &dir)(error);
        if exhausted != Some(Exhausted::Space) {
            return Err(error);
        }
        let space = self.0.io.disk_space(&dir).await;
        Err(match space.is_ok_and(|space| space.files_available == 0) {
            true => error.with_remedy("the filesystem is out of inodes (see df -i); delete some files"),
            false => error.with_remedy(
                "free some disk space or enlarge the disk, and start again. The space reserved for startup may be too \
                 small if --cores, --journal or the --data-dir order has changed since the disk filled up, or if a \
                 batch is larger than 1/16 of a core's journal",
            ),
        })
    }

    async fn adopt_into(&self, start: ShardRecovery, dir: PathBuf) -> io::Result<()> {
        let (io, config) = (&self.0.io, &self.0.config);
        assert!(self.0.shard.borrow().is_none(), "a shard must run startup recovery only once");
        let hung_disks = HungDisks::new(io, &config.data_dirs, config.journal_base(io.core()), start.disk_reports);
        let known = start.journal;
        let max_file_bytes = config.max_journal_file_bytes();
        let file_bytes = config.journal_file_bytes(known.as_ref());
        make_dir(io, &dir).await?;
        let free = known.as_ref().map(|journal| journal.free.clone()).unwrap_or_default();
        let reusable = open_reusable(io, &dir, &free, file_bytes, JOURNAL_FILES).await?;
        let reusable = reusable.into_iter().map(|(_, file)| file).collect();
        let begin = known.as_ref().map_or_else(|| JournalStart::new(io), |journal| journal.start);
        let next_name = known.as_ref().map_or(0, |journal| journal.next_name);
        let generation = known.as_ref().map_or(0, |journal| journal.generation);
        let mut devices = BTreeMap::new();
        let mut device_of = async |dir: &Path| {
            let filesystem = io.disk_space(dir).await.map_or(0, |space| space.id);
            let stats = io.stats().dirs.disk(filesystem, dir);
            let open = || start.devices.open(filesystem, config.journal_bypass.min_load_percent(), stats);
            devices.entry(filesystem).or_insert_with(open).clone()
        };
        let mut data_dirs = Vec::new();
        for data_dir in &config.data_dirs {
            data_dirs.push((data_dir.clone(), device_of(data_dir).await));
        }
        let journal = Journal::new(
            io.clone(),
            JournalConfig {
                dir: dir.clone(),
                file_bytes,
                max_file_bytes,
                memory_bytes: config.shard_memory_bytes(),
                min_write_interval: config.min_journal_write_interval(),
                device: device_of(&dir).await,
            },
            begin,
            reusable,
            next_name,
            self.0.failure.clone(),
        );
        journal.arena().count_in(&self.0.memory_budget);
        let reserve = StartupReserve::from_existing(io, &dir, config.copy_limit(), file_bytes).await;
        let mut checkpoint = Checkpoint::after(io.clone(), dir.clone(), generation);
        if known.is_none_or(|journal| journal.generation == 0 && journal.needed.is_empty()) {
            checkpoint.write_first(begin.file_sequence).await?;
        }
        journal.start().await?;
        let replay_from = journal.current_file_sequence();
        self.prepare_to_serve(start.image.clone(), start.transaction_ends.clone());
        io.use_page_thread(journal.arena().block_bytes());
        self.0.link_identity.set(start.sender);
        let data_dirs = DataDirs::new(&data_dirs, config.active_dirs(), io.core());
        data_dirs.refresh_free_space(io).await;
        let journal_disk = self.journal_disk().await;
        let replication = match start.sender.zip(config.cluster.as_ref()) {
            Some((own, cluster)) => {
                start.shard_stats.add(self.io().stats());
                Some(ReplicationStart {
                    own,
                    trust: cluster.trust.clone(),
                    dialer: start.dialer,
                    catch_ups: start.catch_ups,
                    hung_disks,
                })
            }
            None => {
                io.spawn(Class::Background, hung_disks.log_changes());
                None
            }
        };
        let shard = Shard::new(ShardStart {
            remote_store: config.remote_store.clone(),
            exchange: self.0.exchange.clone(),
            io: io.clone(),
            data_dirs,
            journal_disk,
            trash: start.trash,
            settings: config.settings.clone(),
            image: start.image.clone(),
            replication,
            prevalidator: self.0.prevalidator.clone(),
            number: (io.core(), config.shards),
            journal: journal.clone(),
            failure: self.0.failure.clone(),
            max_batch_bytes: max_ordinary_batch_bytes(max_file_bytes),
            checkpoint,
            memory_budget: self.0.memory_budget.clone(),
            node_memory_bytes: config.node_memory_bytes(),
            journal_bypass: config.journal_bypass,
            snapshot_after_bytes: config.snapshot_after_bytes.unwrap_or(COORDINATOR_SNAPSHOT_BYTES),
            max_replay_bytes: config.shard_memory_bytes().max(MIN_MEMORY_PER_CORE) / 2,
            descriptors: segment_descriptors(config.descriptors, config.shards),
            found_dirs: start.locations.found,
            reserve,
            max_disk: config.max_disk,
            clock_s: start.clock_s,
            node_events: start.node_events,
            rate_limiters: start.rate_limiters,
            cache_pool: start.cache_pool,
            transaction_ends: start.transaction_ends,
        });
        shard.spawn_commit_task();
        let configs = TopicConfigResolver::new(start.image.broker_values(&config.settings));
        // Logs are sorted by topic, so cache the last topic's config.
        let mut last: Option<(Uuid, TopicConfig)> = None;
        let mut found = Vec::with_capacity(start.logs.len());
        for recovered in start.logs {
            let topic = start
                .image
                .topics
                .get(&recovered.record.id.topic_id)
                .expect("every recovered log must belong to a topic in the image");
            let owner_epoch = recovered.record.owner_epoch + 1;
            let (assignment, dir) = shard.locate_partition(&start.image, topic, recovered.record.id);
            let mut log = Log::restore(recovered.record, &topic.name, dir, Default::default());
            log.set_owner_epoch(owner_epoch);
            if config.accept_loss && log.is_suspended() {
                tracing::warn!(
                    partition = %log.name,
                    "this partition was read-only because its latest records may have been lost. It accepts produce \
                     requests again because the broker was started with --accept-loss"
                );
                log.accept_loss();
            }
            let id = log.id;
            let state = &topic.partitions[id.partition as usize];
            assert_eq!(self.shard_of_state(state), io.core(), "{} was recovered on the wrong shard", log.name);
            let known = last.filter(|(topic_id, _)| *topic_id == topic.id);
            let (_, topic_config) = *last.insert(known.unwrap_or_else(|| (topic.id, configs.resolve(&topic.configs))));
            shard.add_partition(&start.image, topic, &topic_config, log, assignment);
            let mut pieces = recovered.steps;
            if planted!(TakenOverWithoutCopy) {
                pieces.clear();
            }
            found.push((id, pieces));
        }
        // Replay only after all logs are restored: producer state in the journal is newer than that in any checkpoint.
        let replayed = Vec::from_iter(found.iter().filter(|(_, steps)| !steps.is_empty()).map(|(id, _)| *id));
        shard.adopter.adopt(found).await?;
        shard.lead_replayed_logs(&replayed);
        let is_lost = |id: PartitionId| start.has_unknown_loss || start.locations.recreated.contains(&id);
        shard.create_missing_partitions(&start.image, |id| is_lost(id) && !config.accept_loss);
        shard.update_partition_memory(&start.image);
        shard.moves.resume_moves(start.locations.moves).await;
        journal.wait_until_flushed_or_failed(&self.0.failure).await;
        if self.0.failure.is_set() {
            return Err(io::Error::other("the disk failed during log recovery"));
        }
        shard.housekeeper.write_checkpoint(replay_from).await?;
        journal.enforce_file_limit();
        if start.keeps_reserve_reduced {
            shard.health.reduce_reserve();
        }
        *self.0.shard.borrow_mut() = Some(shard);
        Ok(())
    }

    async fn journal_disk(&self) -> JournalDisk {
        let (io, config) = (&self.0.io, &self.0.config);
        let dir = config.journal_base(io.core()).to_owned();
        if !matches!(config.journal_location, JournalLocation::Separate(_)) {
            return JournalDisk { dir, data_dir: Some(config.journal_data_dir(io.core())) };
        }
        let filesystem = io.disk_space(&dir).await.ok().map(|space| space.id);
        for (number, data_dir) in config.data_dirs.iter().enumerate() {
            if io.disk_space(data_dir).await.is_ok_and(|space| Some(space.id) == filesystem) {
                return JournalDisk { dir, data_dir: Some(number) };
            }
        }
        JournalDisk { dir, data_dir: None }
    }

    /// Recycles or deletes the journal and checkpoint files of earlier runs, which are no longer needed.
    async fn recycle_old_files(&self, old: &RecoveredJournal, shard: &Rc<Shard>) -> io::Result<()> {
        let io = &self.0.io;
        checkpoint::remove_others(io, &old.dir, Some(shard.housekeeper.checkpoint_generation())).await?;
        // On a nearly full disk, keep no more files than before: any extra space is needed for other cores' startup
        // reserves.
        let max_files = match shard.health.is_startup_space_low().await? {
            true => old.needed.len().saturating_sub(shard.adopter.journal_files_created()),
            false => JOURNAL_FILES,
        };
        let mut files = open_reusable(io, &old.dir, &old.needed, shard.adopter.journal_file_bytes(), max_files).await?;
        while !shard.health.ensure_startup_reserve().await
            && let Some((path, _)) = files.pop()
        {
            io.remove_file(&path).await?;
        }
        shard.adopter.add_free_journal_files(files.into_iter().map(|(_, file)| file).collect());
        Ok(())
    }
}

/// Opens and locks old journal files so that they can be reused for new writes. Keeps up to `max_files` of the files in
/// `names` whose size is `file_bytes`, and deletes the rest.
async fn open_reusable(
    io: &Io,
    dir: &Path,
    names: &[String],
    file_bytes: u64,
    max_files: usize,
) -> io::Result<Vec<(PathBuf, engine_runtime::io::File)>> {
    let mut files = Vec::new();
    for name in names {
        let path = dir.join(name);
        let file = io.open(&path, OpenMode::ReadWrite).await?;
        if file.len().await? == file_bytes && files.len() < max_files {
            lock(io, &file).await?;
            files.push((path, file));
        } else {
            io.remove_file(&path).await?;
        }
    }
    Ok(files)
}
