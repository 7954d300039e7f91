//! A shard's startup recovery: it reads journals, adopts its logs and releases the old journal files.
//!
//! Records that were not yet drained to segments are copied into a new journal file under a new owner epoch, and a
//! checkpoint is written. The old files are released only after every shard has done so.
//!
//! Invariant: a crash at any point leaves either the old files or their complete replacement.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::shard::message::owner;
use crate::shard::replicas::Cluster;
use crate::shard::storage::data_dirs::DataDirs;
use crate::shard::{Shard, ShardStart};

use super::StartError;
use super::core::{Core, Message, StartOf};
use super::data_dir::{journal_dir, journals_dir, make_dir, quarantine_dir};
use crate::io::buffer::bound_pool;
use crate::io::fault::{DiskFault, Lack};
use crate::io::{Class, Io, OpenMode};
use crate::limits::{
    COORDINATOR_SNAPSHOT_BYTES, JOURNAL_FILES, LEAST_MEMORY_PER_CORE, POOL_SHARE, largest_batch, segment_descriptors,
};
use crate::log::journal::reserve::Reserve;
use crate::log::journal::{Journal, JournalConfig, JournalStart, lock};
use crate::log::recovery::checkpoint::{self, Checkpoint};
use crate::log::recovery::{self, Reading, RecoveredJournal};
use crate::log::{Log, PartitionId};
use crate::metadata::configs::in_force::{TopicConfig, TopicConfigs};
use crate::protocol::Uuid;

/// The shard's side of startup.
impl Core {
    pub(super) async fn start_shard(&self) -> Result<(), StartError> {
        let metadata = self.shards();
        let mut early = VecDeque::new();
        let start = loop {
            match self.next_of_start(&mut early).await {
                Message::ReadJournals(journals) => {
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
            match self.next_of_start(&mut early).await {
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
                        self.0.io.spawn(Class::Replication, async move { core.change_isrs(&shard).await });
                    }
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

    async fn read_journals(&self, journals: Vec<(usize, usize)>) -> Result<Vec<Reading>, StartError> {
        let mut readings = Vec::with_capacity(journals.len());
        for (data_dir, number) in journals {
            let data_dir = &self.0.config.data_dirs[data_dir];
            let (root, quarantine) = (journals_dir(data_dir), quarantine_dir(data_dir));
            let read = recovery::read_journal(&self.0.io, &root, number, Some(&quarantine)).await;
            readings.push(read.map_err(StartError::io(journal_dir(data_dir, number).display()))?);
        }
        Ok(readings)
    }

    /// Releases the previous run's journal files, now that every core has adopted their contents.
    async fn release(&self, old: Option<&RecoveredJournal>) -> Result<(), StartError> {
        let Some(shard) = self.0.shard.borrow().clone() else { return Ok(()) };
        match old {
            Some(old) => self.give_up_old_files(old, &shard).await.map_err(StartError::io(old.dir.display()))?,
            None => {
                shard.health.keep_reserve().await;
            }
        }
        shard.health.keep_files_for_start().await;
        Ok(())
    }

    /// Opens the journal, durably copies all undrained records into it and writes a checkpoint. Adds a remedy to the
    /// error if the disk is full.
    async fn adopt(&self, start: StartOf) -> Result<(), StartError> {
        let config = &self.0.config;
        let dir = config.own_journal_dir(self.0.io.core());
        let Err(error) = self.adopt_into(start, dir.clone()).await else { return Ok(()) };
        let lack = DiskFault::lack(&error);
        let error = StartError::io(dir.display())(error);
        if lack != Some(Lack::Space) {
            return Err(error);
        }
        let space = self.0.io.disk_space(&dir).await;
        Err(match space.is_ok_and(|space| space.files_available == 0) {
            true => error.or("the filesystem is out of inodes (see df -i); delete some files"),
            false => error.or(
                "free some disk space. Starting with the same --cores, --journal and --data-dir order as \
                 last time needs no extra space, unless a batch is larger than 1/16 of a core's journal",
            ),
        })
    }

    async fn adopt_into(&self, start: StartOf, dir: PathBuf) -> io::Result<()> {
        let (io, config) = (&self.0.io, &self.0.config);
        assert!(self.0.shard.borrow().is_none(), "a shard must run startup recovery only once");
        let file_bytes = config.journal_file_bytes();
        let known = start.journal;
        make_dir(io, &dir).await?;
        let free = known.as_ref().map(|journal| journal.free.clone()).unwrap_or_default();
        let reusable = open_reusable(io, &dir, &free, file_bytes, JOURNAL_FILES).await?;
        let reusable = reusable.into_iter().map(|(_, file)| file).collect();
        let begin = known.as_ref().map_or_else(|| JournalStart::new(io), |journal| journal.start);
        let next_name = known.as_ref().map_or(0, |journal| journal.next_name);
        let generation = known.as_ref().map_or(0, |journal| journal.generation);
        let journal = Journal::new(
            io.clone(),
            JournalConfig { dir: dir.clone(), file_bytes },
            begin,
            reusable,
            next_name,
            self.0.failure.clone(),
        );
        let reserve = Reserve::as_kept(io, &dir, config.bytes_of_start()).await;
        let mut checkpoint = Checkpoint::after(io.clone(), dir.clone(), generation);
        if known.is_none_or(|journal| journal.generation == 0 && journal.needed.is_empty()) {
            checkpoint.write_first(begin.file_sequence).await?;
        }
        journal.begin().await?;
        let replay_from = journal.current_file_sequence();
        let memory = config.memory_bytes / config.shards as u64;
        bound_pool((memory / POOL_SHARE) as usize);
        *self.0.shown.borrow_mut() = start.image.clone();
        let data_dirs = DataDirs::new(&config.data_dirs, config.lasting_dirs(), io.core());
        data_dirs.look(io).await;
        let shard = Shard::new(ShardStart {
            io: io.clone(),
            data_dirs,
            journal_dir: config.journal_data_dir(io.core()),
            settings: config.settings.clone(),
            image: start.image.clone(),
            cluster: start
                .sender
                .zip(config.cluster.as_ref())
                .map(|(own, cluster)| Cluster::new(io, own, cluster.trust.clone(), &config.settings)),
            shown: self.0.shown.clone(),
            number: (io.core(), config.shards),
            journal: journal.clone(),
            failure: self.0.failure.clone(),
            largest_batch: largest_batch(file_bytes),
            checkpoint,
            accounts: self.0.accounts.clone(),
            past_journal: config.past_journal_bytes.unwrap_or(usize::MAX),
            snapshot_after_bytes: config.snapshot_after_bytes.unwrap_or(COORDINATOR_SNAPSHOT_BYTES),
            most_extent_bytes: (file_bytes * JOURNAL_FILES as u64).min(memory.max(LEAST_MEMORY_PER_CORE) / 2),
            most_replayed: memory.max(LEAST_MEMORY_PER_CORE) / 2,
            descriptors: segment_descriptors(config.descriptors, config.shards),
            found: start.places.found,
            reserve,
            max_disk: config.max_disk,
            journal_bytes: config.all_journal_bytes(),
            clock_s: start.clock_s,
        });
        shard.run_settling();
        let configs = TopicConfigs::new(start.image.broker_values(&config.settings));
        // Logs are sorted by topic, so cache the last topic's config.
        let mut last: Option<(Uuid, TopicConfig)> = None;
        let mut found = Vec::with_capacity(start.logs.len());
        for recovered in start.logs {
            let topic =
                start.image.topics.get(&recovered.record.id.topic_id).expect("every recovered log must belong to a topic in the image");
            let ownership = recovered.record.ownership + 1;
            let (home, dir) = shard.place_of(topic, recovered.record.id);
            let mut log = Log::restore(recovered.record, dir, Default::default());
            log.set_ownership(ownership);
            if config.accept_loss && log.is_suspended() {
                tracing::warn!(partition = %log.id, "records may be missing from the end of this log; resuming the partition because of \
                     --accept-loss");
                log.accept_loss();
            }
            let id = log.id;
            assert_eq!(owner(id, config.shards), io.core(), "partition {id} was recovered on the wrong shard");
            let known = last.filter(|(topic_id, _)| *topic_id == topic.id);
            let (_, in_force) = *last.insert(known.unwrap_or_else(|| (topic.id, configs.of(&topic.configs))));
            shard.add(topic, &in_force, log, home);
            let mut pieces = recovered.pieces;
            if planted!(TakenOverWithoutCopy) {
                pieces.clear();
            }
            found.push((id, pieces));
        }
        // Replay only after all logs are restored: producer state in the journal is newer than that in any checkpoint.
        for (id, pieces) in found {
            shard.adopter.adopt(id, pieces).await?;
        }
        let is_lost = |id: PartitionId| start.is_unproved || start.places.begun_anew.contains(&id);
        shard.apply_new(&start.image, |id| is_lost(id) && !config.accept_loss);
        shard.count_partitions();
        shard.moves.go_on_moving(start.places.moves).await;
        journal.idle_or(&self.0.failure).await;
        if self.0.failure.is_set() {
            return Err(io::Error::other("the disk failed during log recovery"));
        }
        shard.house.write_checkpoint(replay_from).await?;
        journal.keep_to_bound();
        *self.0.shard.borrow_mut() = Some(shard);
        Ok(())
    }

    /// Recycles or deletes the journal and checkpoint files of earlier runs, which are no longer needed.
    async fn give_up_old_files(&self, old: &RecoveredJournal, shard: &Rc<Shard>) -> io::Result<()> {
        let io = &self.0.io;
        checkpoint::remove_others(io, &old.dir, Some(shard.house.checkpoint_generation())).await?;
        // On a nearly full disk, keep no more files than before: any extra space is needed for other cores' startup
        // reserves.
        let most = match shard.health.lacks_room_for_starts().await? {
            true => old.needed.len().saturating_sub(shard.adopter.journal_files_made()),
            false => JOURNAL_FILES,
        };
        let mut files = open_reusable(io, &old.dir, &old.needed, self.0.config.journal_file_bytes(), most).await?;
        while !shard.health.keep_reserve().await
            && let Some((path, _)) = files.pop()
        {
            io.remove_file(&path).await?;
        }
        shard.adopter.take_free_files(files.into_iter().map(|(_, file)| file).collect());
        Ok(())
    }
}

/// Opens and locks up to `max_files` of the named files that are `file_bytes` long, for the journal to reuse. Deletes
/// the rest.
async fn open_reusable(
    io: &Io,
    dir: &Path,
    names: &[String],
    file_bytes: u64,
    most: usize,
) -> io::Result<Vec<(PathBuf, crate::io::File)>> {
    let mut files = Vec::new();
    for name in names {
        let path = dir.join(name);
        let file = io.open(&path, OpenMode::ReadWrite).await?;
        if file.len().await? == file_bytes && files.len() < most {
            lock(io, &file).await?;
            files.push((path, file));
        } else {
            io.remove_file(&path).await?;
        }
    }
    Ok(files)
}
