//! Node startup, as driven by the metadata core.
//!
//! The shards read all checkpoints and journals in parallel, even if the core count has changed. The metadata core
//! reads the metadata log, merges what the journals contain for each partition, and hands each shard its logs.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use crate::link::frame::Sender;
use crate::quorum::Quorum;
use crate::quorum::member::Member;
use crate::shard::message::owner;

use super::core::{Core, Message, StartOf};
use super::data_dir::{
    GONE, claim, find_metadata, journals_dir, make_dir, make_room_for_metadata, quarantine_dir,
    refuse_older_directories, refuse_to_empty_metadata, remove_gone_journals, warn_of_partitions,
};
use super::losses::Losses;
use super::meta_properties::Directories;
use super::strays::{LostJournals, Places, Survey};
use super::{StartError, identity};
use crate::io::{Class, File};
use crate::log::journal::reserve::Reserve;
use crate::log::recovery::{self, Recovered, RecoveredJournal};
use crate::metadata::MetadataImage;

/// The source of a node's metadata: its own single-node controller, or the controller quorum.
enum Source {
    Alone(Box<Quorum>),
    /// The quorum member, this node's identity, and the data directory that holds the metadata log.
    Cluster(Rc<Member>, Sender, PathBuf),
}

/// The metadata core's side of startup.
impl Core {
    pub(super) async fn start_metadata(&self) -> Result<(), StartError> {
        let result = if self.config().is_broker() { self.start_all().await } else { self.start_controller().await };
        let ready = result.as_ref().map(drop).map_err(StartError::clone);
        for shard in 0..self.shards() {
            self.send(shard, Message::Ready(ready.clone()));
        }
        let (source, image) = result?;
        *self.0.shown.borrow_mut() = image;
        let core = self.clone();
        self.0.io.spawn(Class::Foreground, async move {
            match source {
                Source::Alone(quorum) => core.serve_controller(*quorum).await,
                Source::Cluster(member, _, data_dir) => core.serve_member(member, data_dir).await,
            }
        });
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

    fn hold_for_ever(&self, lock_files: Vec<File>) {
        let io = self.io().clone();
        self.io().spawn(Class::Background, async move {
            let _lock_files = lock_files;
            loop {
                io.sleep(std::time::Duration::from_secs(3600)).await;
            }
        });
    }

    /// Starts a controller-only node. Any journals and logs from an earlier broker role are left untouched.
    async fn start_controller(&self) -> Result<(Source, Arc<MetadataImage>), StartError> {
        self.hold_for_ever(self.claim_data_dirs().await?);
        let cluster = self.config().cluster.as_ref().expect("a controller-only node must have a cluster config");
        let data_dir = find_metadata(self.io(), &self.config().data_dirs).await?;
        let (member, sender) = self.join(cluster, data_dir).await?;
        self.unless_expelled(member.caught_up()).await?;
        let image = member.begin_to_publish();
        Ok((Source::Cluster(member, sender, data_dir.to_owned()), image))
    }

    async fn start_all(&self) -> Result<(Source, Arc<MetadataImage>), StartError> {
        let (io, config) = (&self.0.io, &self.0.config);
        let data_dirs = &config.data_dirs;
        config.max_disk.map_or(Ok(()), |most| most.check(config.all_journal_bytes())).map_err(StartError)?;
        let lock_files = self.claim_data_dirs().await?;
        let data_dir = find_metadata(io, data_dirs).await?;
        refuse_to_empty_metadata(data_dir, config)?;
        make_room_for_metadata(io, data_dir).await.map_err(StartError::io(data_dir.display()))?;
        let source = self.open_metadata(data_dir).await?;
        let (cluster_id, sender) = match &source {
            Source::Alone(quorum) => (quorum.image().cluster_id.clone(), None),
            Source::Cluster(_, sender, _) => (sender.cluster_id.to_string(), Some(*sender)),
        };
        let mut directories = Directories::look(io, data_dirs, &cluster_id, config.node_id).await?;
        refuse_older_directories(io, &directories.older).await?;
        for data_dir in data_dirs {
            let (root, quarantine) = (journals_dir(data_dir), quarantine_dir(data_dir));
            make_dir(io, &root).await.map_err(StartError::io(root.display()))?;
            remove_gone_journals(io, &root).await.map_err(StartError::io(root.display()))?;
            make_dir(io, &quarantine).await.map_err(StartError::io(quarantine.display()))?;
        }
        let started = io.now();
        let mut recovered = self.recover().await?;
        tracing::info!(
            bytes_read = recovered.bytes_read,
            partitions = recovered.logs.len(),
            corrupt_groups = recovered.corrupt_groups,
            millis = io.now().since(started).as_millis() as u64,
            "finished reading journals"
        );
        let cannot_look = "failed to scan the data directories";
        let image = match &source {
            Source::Alone(quorum) => quorum.image(),
            Source::Cluster(member, ..) => {
                // Check before registering, so that a failed startup does not cost this broker its ISR or ELR
                // membership.
                let image = self.unless_expelled(member.caught_up()).await?;
                let survey =
                    Survey::new(io, data_dirs, &recovered, &image).await.map_err(StartError::io(cannot_look))?;
                if !config.accept_loss {
                    Losses::of(data_dir, config.node_id, &directories, &survey).refusal?;
                }
                let without_files = survey.lost_ids();
                self.register_in(member, data_dir, &mut recovered, without_files).await?
            }
        };
        warn_of_partitions(&image, config.bounds().partitions);
        let survey = Survey::new(io, data_dirs, &recovered, &image).await.map_err(StartError::io(cannot_look))?;
        let losses = Losses::of(data_dir, config.node_id, &directories, &survey);
        if !config.accept_loss {
            losses.refusal?;
        }
        let journals = match (losses.lacks_journals, config.accept_loss) {
            (false, _) => LostJournals::None,
            (true, false) => LostJournals::ToBeRestored,
            (true, true) => LostJournals::Accepted,
        };
        let places = survey.remove_strays(journals).await.map_err(StartError::io(cannot_look))?;
        directories.note_start(io, data_dirs).await;
        self.hand_out(recovered, &image, &places, directories, sender).await?;
        self.hold_for_ever(lock_files);
        Ok((source, image))
    }

    async fn open_metadata(&self, data_dir: &Path) -> Result<Source, StartError> {
        let config = self.config();
        if let Some(cluster) = &config.cluster {
            return self
                .join(cluster, data_dir)
                .await
                .map(|(member, sender)| Source::Cluster(member, sender, data_dir.to_owned()));
        }
        let quorum = Quorum::open(self.io().clone(), data_dir, config.settings.clone()).await;
        let mut quorum = quorum.map_err(|error| StartError(error.to_string()))?;
        quorum.bound(config.bounds());
        Ok(Source::Alone(Box::new(quorum)))
    }

    /// Has the shards read all journals (journal `n` on shard `n % shards`), and merges the results.
    async fn recover(&self) -> Result<Recovered, StartError> {
        let mut parts = vec![Vec::new(); self.shards()];
        for (at, data_dir) in self.0.config.data_dirs.iter().enumerate() {
            let root = journals_dir(data_dir);
            let numbers = recovery::journals(&self.0.io, &root).await.map_err(StartError::io(root.display()))?;
            numbers.into_iter().for_each(|number| parts[number % self.shards()].push((at, number)));
        }
        for (shard, journals) in parts.into_iter().enumerate() {
            self.send(shard, Message::ReadJournals(journals));
        }
        let (mut readings, mut early) = (Vec::new(), VecDeque::new());
        let mut result = Ok(());
        for _ in 0..self.shards() {
            match self.next_of_start(&mut early).await {
                Message::JournalsRead(Ok(read)) => readings.extend(read),
                Message::JournalsRead(Err(error)) => result = result.and(Err(error)),
                _ => unreachable!("expected JournalsRead from a shard during startup"),
            }
        }
        result.map(|()| recovery::combine(readings))
    }

    /// Sends each shard its recovered logs, waits until all have made them durable, and then releases the old journal
    /// files.
    async fn hand_out(
        &self,
        recovered: Recovered,
        image: &Arc<MetadataImage>,
        places: &Places,
        mut directories: Directories,
        sender: Option<Sender>,
    ) -> Result<(), StartError> {
        let shards = self.shards();
        let Recovered { logs, mut journals, is_unproved, clock_s, .. } = recovered;
        // Release reserved space before any core writes: a core may have reserved less than others, or may inherit
        // their logs.
        for journal in &journals {
            let reserve = Reserve::as_kept(&self.0.io, &journal.dir, self.0.config.bytes_of_start()).await;
            if let Err(error) = reserve.give_up_if_needed(shards).await {
                tracing::warn!("{}: failed to release the disk space reserved for startup: {error}", journal.dir.display());
            }
        }
        // A journal that is not in its shard's data directory is adopted and then deleted, like that of a removed core.
        let mut journal_of = |shard| {
            let dir = self.0.config.own_journal_dir(shard);
            let at = journals.iter().position(|journal| journal.dir == dir);
            at.map(|at| journals.remove(at))
        };
        let start = |shard| StartOf {
            image: image.clone(),
            journal: journal_of(shard),
            logs: Vec::new(),
            is_unproved,
            clock_s,
            places: places.of(shard, shards),
            sender,
        };
        let mut starts: Vec<StartOf> = (0..shards).map(start).collect();
        for (id, log) in logs {
            if image.has_partition(id.topic_id, id.partition) {
                starts[owner(id, shards)].logs.push(log);
            }
        }
        for (shard, start) in starts.into_iter().enumerate() {
            self.send(shard, Message::Start(Box::new(start)));
        }
        let mut early = VecDeque::new();
        let mut result = Ok(());
        for _ in 0..shards {
            let Message::Adopted(adopted) = self.next_of_start(&mut early).await else {
                unreachable!("expected Adopted from a shard during startup")
            };
            result = result.and(adopted);
        }
        result.clone()?;
        if !directories.count_journals(&self.0.io, &self.0.config.data_dirs, shards).await {
            // The journal count could not be updated, so keep the old journals: the next startup will expect them.
            journals.clear();
        }
        for shard in 0..shards {
            self.send(shard, Message::Release);
        }
        for _ in 0..shards {
            let Message::Released(released) = self.next_of_start(&mut early).await else {
                unreachable!("expected Released from a shard during startup")
            };
            result = result.and(released);
        }
        result?;
        for journal in journals {
            if let Err(error) = self.remove_journal(&journal).await {
                // Harmless: all its entries have an older owner epoch than the adopted logs.
                tracing::warn!(
                    "failed to delete {} ({error}); will retry at the next startup",
                    journal.dir.display()
                );
            }
        }
        early.into_iter().for_each(|message| self.receive(message));
        Ok(())
    }

    /// Deletes a journal that no shard uses any more. Renames it first, because a partly deleted journal would look
    /// corrupt to the next startup.
    async fn remove_journal(&self, journal: &RecoveredJournal) -> io::Result<()> {
        let io = &self.0.io;
        let mut gone = journal.dir.clone().into_os_string();
        // A random part avoids colliding with an earlier journal that could not be deleted.
        gone.push(format!(".{:016x}{GONE}", io.random_u64()));
        let root = journal.dir.parent().expect("a journal directory must have a parent");
        io.rename(&journal.dir, Path::new(&gone)).await?;
        io.sync_dir(root).await?;
        remove_gone_journals(io, root).await
    }
}
