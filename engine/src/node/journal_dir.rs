//! Pairs a separate journal directory (`--journal-dir`) with the node's data directories.
//!
//! Every startup copies the journals that it finds into new ones, so moving them needs no code here. This module
//! ensures that startup finds the right journals. Both sides store a [`Pairing`] with a random token. The token changes
//! at each startup and every [`TOKEN_INTERVAL`], so an older copy of either side does not match the other side.
//!
//! Invariant: while the journal directory may hold a journal, the data side has a durable pairing that accepts the
//! directory's token.

mod pairing;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use engine_control::quorum::METADATA_DIRECTORY;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{Class, File, Io, OpenMode};
use engine_storage::log::journal::{DiskFailure, lock};
use engine_storage::log::recovery;
use pairing::Pairing;

use super::data_dir::{journals_dir, metadata_reserve};
use super::{NodeConfig, StartError, identity, meta_properties};

/// How often a running node changes the token. A copy from the last interval of a run is not detected as outdated.
const TOKEN_INTERVAL: Duration = Duration::from_secs(10);

/// Where a broker keeps its journals and their checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum JournalLocation {
    /// In the data directories.
    #[default]
    DataDirs,
    /// In this directory, which must exist (`--journal-dir`).
    Separate(PathBuf),
    /// In the data directories, after startup has moved them out of this directory (`--retire-journal-dir`).
    Retiring(PathBuf),
}

/// Returns the pairing file of the data side. It is next to the metadata log, of which a node has exactly one.
fn data_side(data_dir: &Path) -> PathBuf {
    data_dir.join(METADATA_DIRECTORY).join("journal-dir")
}

fn journal_side(dir: &Path) -> PathBuf {
    dir.join("@journal-owner")
}

/// The journal directory of a starting broker, if it has one, locked and checked.
pub(super) struct JournalDir<'a> {
    io: &'a Io,
    config: &'a NodeConfig,
    /// The data directory that holds the metadata log.
    data_dir: &'a Path,
    /// The directory and its lock file.
    claimed: Option<(&'a Path, File)>,
    /// The pairing on the journal side, if the data side accepts it.
    pairing: Option<Pairing>,
    /// True if the data side had a pairing file when this startup began.
    was_paired: bool,
}

impl<'a> JournalDir<'a> {
    /// Locks the configured journal directory, and checks it against `data_dir`, which holds the metadata log.
    ///
    /// # Errors
    /// If the directory is in use, foreign or outdated. Also if the node's journals are in a
    /// directory that is not configured.
    pub(super) async fn claim(io: &'a Io, config: &'a NodeConfig, data_dir: &'a Path) -> Result<Self, StartError> {
        if let Some(dir) =
            find_listed(io, &config.data_dirs).await.map_err(StartError::io("cannot read the data directories"))?
        {
            return Err(StartError::Failed(format!(
                "{} is a journal directory, not a data directory; remove it from --data-dir",
                dir.display()
            )));
        }
        let claimed = match &config.journal_location {
            JournalLocation::DataDirs => None,
            JournalLocation::Retiring(dir) if io.read_dir(dir).await.is_err_and(|error| is_absent(&error)) => None,
            JournalLocation::Separate(dir) | JournalLocation::Retiring(dir) => Some((&**dir, lock_dir(io, dir).await?)),
        };
        let dir = claimed.as_ref().map(|(dir, _)| *dir);
        let (was_paired, pairing) = check(io, data_dir, dir, config.accept_loss).await?;
        Ok(JournalDir { io, config, data_dir, claimed, pairing, was_paired })
    }

    /// Returns all directories whose journals startup must read.
    pub(super) fn sources(&self) -> Vec<PathBuf> {
        self.config.data_dirs.iter().cloned().chain(self.claimed.as_ref().map(|(dir, _)| dir.to_path_buf())).collect()
    }

    /// Pairs the directory with the data directories under a new token. Must complete before any journal is written.
    pub(super) async fn pair(&mut self) -> io::Result<()> {
        let (io, Some((dir, lock_file))) = (self.io, &self.claimed) else { return Ok(()) };
        if self.pairing.is_none() && !self.is_kept() {
            return Ok(());
        }
        identity::write(lock_file, self.config.node_id).await?;
        // A pairing that a killed startup removed must not come back after a power failure.
        io.sync_dir(&self.data_dir.join(METADATA_DIRECTORY)).await?;
        let (id, token) = self.pairing.as_ref().map_or_else(|| (io.random_u64(), 0), |found| (found.id, found.token));
        let pairing = self.pairing.insert(Pairing { id, token, next_token: token, dir: dir.to_path_buf() });
        // Write a token that was found, too: after a kill it may exist only in the device's cache.
        pairing.write(io, &journal_side(dir)).await?;
        io.sync_dir(dir).await?;
        change_token(io, self.data_dir, pairing).await?;
        io.sync_dir(&self.data_dir.join(METADATA_DIRECTORY)).await
    }

    fn is_kept(&self) -> bool {
        matches!(self.config.journal_location, JournalLocation::Separate(_))
    }

    /// Completes startup once every shard has adopted its logs. Keeps the directory locked and its token changing,
    /// or ends the pairing if the journals are now in the data directories.
    pub(super) async fn finish(self, failure: DiskFailure) -> io::Result<()> {
        if !self.is_kept() {
            return self.unpair().await;
        }
        if let Err(error) = metadata_reserve(self.io, self.data_dir, None).await.replenish().await {
            tracing::warn!(
                "cannot reserve disk space for the next startup in directory {} ({error}); if that disk is full, free \
                 some space before restarting",
                self.data_dir.display()
            );
        }
        let ((_, lock_file), mut pairing) = self.claimed.zip(self.pairing).expect("the directory must be paired");
        let (io, data_dir) = (self.io.clone(), self.data_dir.to_owned());
        self.io.spawn(Class::Background, async move {
            let _lock_file = lock_file;
            loop {
                io.sleep(TOKEN_INTERVAL).await;
                if !failure.is_set()
                    && let Err(error) = change_token(&io, &data_dir, &mut pairing).await
                {
                    let message = format!("updating the pairing of the journal directory failed: {error}");
                    match DiskFault::classify(&error) {
                        DiskFault::Flush => failure.set(message),
                        _ => tracing::warn!("{message}; the update will be retried"),
                    }
                }
            }
        });
        Ok(())
    }

    async fn unpair(&self) -> io::Result<()> {
        let (io, dir) = (self.io, self.claimed.as_ref().map(|(dir, _)| *dir));
        if let Some(dir) = dir {
            io.sync_dir(&journals_dir(dir)).await?;
            if has_journals(io, dir).await? {
                tracing::warn!("directory {} still holds journals; keep --retire-journal-dir for now", dir.display());
                return Ok(());
            }
        }
        if self.was_paired {
            metadata_reserve(io, self.data_dir, None).await.release().await?;
            io.remove_file(&data_side(self.data_dir)).await?;
        }
        // An earlier startup may have been killed between the removal and this flush.
        io.sync_dir(&self.data_dir.join(METADATA_DIRECTORY)).await?;
        if let Some(dir) = dir {
            io.remove_file(&journal_side(dir)).await.or_else(|error| is_absent(&error).then_some(()).ok_or(error))?;
            tracing::info!("the journal directory {} is retired; remove --retire-journal-dir", dir.display());
        }
        Ok(())
    }
}

/// Replaces the token on both sides. The data side accepts both tokens in between, so a crash leaves a matching pair.
/// After an error, the next call continues with the same new token, which the journal side may already have.
async fn change_token(io: &Io, data_dir: &Path, pairing: &mut Pairing) -> io::Result<()> {
    if pairing.next_token == pairing.token {
        pairing.next_token = io.random_u64();
    }
    pairing.write(io, &data_side(data_dir)).await?;
    let changed = Pairing { token: pairing.next_token, ..pairing.clone() };
    changed.write(io, &journal_side(&changed.dir)).await?;
    *pairing = changed;
    pairing.write(io, &data_side(data_dir)).await
}

async fn lock_dir(io: &Io, dir: &Path) -> Result<File, StartError> {
    let failed =
        |remedy| move |error| StartError::io_at("cannot use the journal directory", dir)(error).with_remedy(remedy);
    let remedy = "mount its device, or create the directory if it is new. The directory must be writable";
    let entries = io.read_dir(dir).await.map_err(failed(remedy))?;
    if entries.iter().any(|entry| entry.name == METADATA_DIRECTORY || entry.name == meta_properties::NAME) {
        return Err(StartError::Failed(format!(
            "{} is a data directory; give --journal-dir its own directory",
            dir.display()
        )));
    }
    // The operator may just have created the directory, so its entry must be flushed.
    super::data_dir::make_dir(io, dir).await.map_err(failed(remedy))?;
    let file = io.open(&dir.join(identity::NAME), OpenMode::Create).await.map_err(failed(remedy))?;
    lock(io, &file).await.map_err(failed("stop the other broker, or give each broker its own --journal-dir"))?;
    identity::check_format(io, &file, dir).await?;
    Ok(file)
}

/// Checks, without writing, that `dir` is the journal directory that `data_dir` expects. Returns whether the data side
/// has a pairing file, and the pairing of `dir` if it matches.
pub(super) async fn check(
    io: &Io,
    data_dir: &Path,
    dir: Option<&Path>,
    accept_loss: bool,
) -> Result<(bool, Option<Pairing>), StartError> {
    let read = async |path: PathBuf| match Pairing::read(io, &path).await {
        Ok(pairing) => Ok((pairing.is_some(), pairing)),
        Err(error) if error.kind() == io::ErrorKind::InvalidData && accept_loss => Ok((true, None)),
        Err(error) => Err(StartError::io_at("cannot read the journal directory's pairing file", &path)(error)),
    };
    let (was_paired, expected) = read(data_side(data_dir)).await?;
    if let Some(dir) = dir {
        let (_, found) = read(journal_side(dir)).await?;
        let problem = match found.zip(expected.as_ref()).filter(|(found, expected)| found.id == expected.id) {
            Some((found, expected)) if [expected.token, expected.next_token].contains(&found.token) => {
                return Ok((true, Some(found)));
            }
            Some(_) => "and the data directories are from different points in time. Restore the latest state of both",
            None => {
                "holds journals that belong to other data directories. Check --journal-dir and --data-dir, and that \
                 all disks are mounted"
            }
        };
        if has_journals(io, dir).await.map_err(StartError::io_at("cannot list the journals in", dir))? {
            return Err(StartError::Failed(format!(
                "the journal directory {} {problem}. If losing the records is acceptable, move the journal \
                 directory's contents away",
                dir.display()
            )));
        }
    }
    // `--accept-loss` has other uses, so a forgotten `--journal-dir` must not discard the journals.
    let Some(expected) = expected.filter(|_| !accept_loss || dir.is_none()) else { return Ok((was_paired, None)) };
    let found = match dir {
        Some(dir) => format!("the directory {} does not hold them", dir.display()),
        None => "that directory is missing or not configured".to_owned(),
    };
    Err(StartError::Failed(format!(
        "this broker keeps its journals (write-ahead logs) in {0}, but {found}. Mount its device and start with \
         --journal-dir {0}, or with --retire-journal-dir {0} to move the journals to the data directories. If the \
         device is lost, --accept-loss with an empty --journal-dir starts the broker with empty partitions",
        expected.dir.display()
    )))
}

/// Returns the journal directory for `corelog log`: the one among `dirs`, or else the one that the node last used.
///
/// # Errors
/// If a pairing file is unreadable, or the node's journal directory is not found.
pub(crate) async fn locate(io: &Io, dirs: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    if let Some(listed) = find_listed(io, dirs).await? {
        return Ok(Some(listed.clone()));
    }
    for dir in dirs {
        let Some(expected) = Pairing::read(io, &data_side(dir)).await? else { continue };
        if Pairing::read(io, &journal_side(&expected.dir)).await?.is_none_or(|found| found.id != expected.id) {
            return Err(io::Error::other(format!(
                "the broker's journals are no longer in {}; mount that device, or also list the journal directory",
                expected.dir.display()
            )));
        }
        return Ok(Some(expected.dir));
    }
    Ok(None)
}

/// Returns the first of `dirs` that is a journal directory.
async fn find_listed<'a>(io: &Io, dirs: &'a [PathBuf]) -> io::Result<Option<&'a PathBuf>> {
    for dir in dirs {
        match io.open(&journal_side(dir), OpenMode::Read).await {
            Err(error) if is_absent(&error) => {}
            opened => return opened.map(|_| Some(dir)),
        }
    }
    Ok(None)
}

async fn has_journals(io: &Io, dir: &Path) -> io::Result<bool> {
    match recovery::journals(io, &journals_dir(dir)).await {
        Err(error) if is_absent(&error) => Ok(false),
        journals => Ok(!journals?.is_empty()),
    }
}

fn is_absent(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}
