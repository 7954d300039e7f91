//! `meta.properties`, as Kafka has it in each data directory: whose it is. Beside Kafka's keys it names all data directories of
//! its broker, so that a start notices one that is not given, or in whose place there is another disk; how many journals
//! there are; and which starts it has been part of. One that has missed a start, for it was away or is put back from a copy, is older
//! than the others: what it says of a partition must not be taken for news.
//!
//! No record depends on it: where it cannot be read or written the start goes on without, and says so.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::StartError;
use crate::io::buffer::{Buffer, round_up};
use crate::io::fault::DiskFault;
use crate::io::{Io, OpenMode};
use crate::protocol::Uuid;

const NAME: &str = "meta.properties";
/// Begins the key of each data directory; its id follows, and its path is the value.
const DIRECTORY: &str = "corelog.directory.";
/// The key of the number of journals.
const JOURNALS: &str = "corelog.journals";
/// That of the last start that it was part of: starts of a broker with several data directories are counted.
const STARTS: &str = "corelog.starts";
/// That of the last start of which every directory had noted that it was part.
const WHOLE_STARTS: &str = "corelog.starts.whole";
/// That of whether a start with several directories has begun and has not taken over all journals yet.
const IS_STARTING: &str = "corelog.starting";
/// Begins the last line, the CRC-32C of all before it: what says another cluster's name must not be a flipped bit.
const SUM: &str = "corelog.crc32c=";

/// What one says.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MetaProperties {
    cluster_id: String,
    node_id: i32,
    directory_id: Uuid,
    /// All data directories of the broker, and where they were.
    directories: BTreeMap<Uuid, String>,
    /// The journals from the first one to that number are there, whatever start is cut off.
    journals: usize,
    /// See [`STARTS`].
    starts: u64,
    /// See [`WHOLE_STARTS`].
    whole_starts: u64,
    /// See [`IS_STARTING`].
    is_starting: bool,
}

impl MetaProperties {
    fn parse(text: &str) -> Option<MetaProperties> {
        let (text, sum) = text.split_once(SUM)?;
        if sum.trim_end() != format!("{:08x}", crc32c::crc32c(text.as_bytes())) {
            return None;
        }
        let pairs = || text.lines().filter_map(|line| line.split_once('='));
        let value = |wanted: &str| pairs().find(|(key, _)| *key == wanted).map(|(_, value)| value);
        let directory = |(key, path): (&str, &str)| Some((key.strip_prefix(DIRECTORY)?.parse().ok()?, path.to_owned()));
        let number = |key: &str| value(key).and_then(|number| number.parse().ok()).unwrap_or(0);
        Some(MetaProperties {
            cluster_id: value("cluster.id")?.to_owned(),
            node_id: value("node.id")?.parse().ok()?,
            directory_id: value("directory.id")?.parse().ok()?,
            directories: pairs().filter_map(directory).collect(),
            journals: number(JOURNALS) as usize,
            starts: number(STARTS),
            whole_starts: number(WHOLE_STARTS),
            is_starting: value(IS_STARTING).is_some(),
        })
    }

    fn text(&self) -> String {
        let MetaProperties {
            cluster_id,
            node_id,
            directory_id,
            directories,
            journals,
            starts,
            whole_starts,
            is_starting,
        } = self;
        let mut text = format!("version=1\ncluster.id={cluster_id}\nnode.id={node_id}\ndirectory.id={directory_id}\n");
        text.push_str(&format!("{JOURNALS}={journals}\n{STARTS}={starts}\n{WHOLE_STARTS}={whole_starts}\n"));
        if *is_starting {
            text.push_str(&format!("{IS_STARTING}=true\n"));
        }
        directories.iter().for_each(|(id, path)| text.push_str(&format!("{DIRECTORY}{id}={path}\n")));
        let sum = crc32c::crc32c(text.as_bytes());
        format!("{text}{SUM}{sum:08x}\n")
    }
}

/// The data directories of a broker by their ids.
pub(super) struct Directories {
    said: Vec<Option<MetaProperties>>,
    wanted: Vec<MetaProperties>,
    /// Where directories were that are not among these.
    pub missing: Vec<String>,
    /// Those that are older than the others.
    pub older: Vec<PathBuf>,
    /// So many journals there must be, from the first one on.
    pub journals: usize,
}

impl Directories {
    /// Looks whose `data_dirs` are.
    ///
    /// # Errors
    /// If one is another cluster's or node's, or a copy of another one.
    pub(super) async fn look(
        io: &Io,
        data_dirs: &[PathBuf],
        cluster_id: &str,
        node_id: i32,
    ) -> Result<Directories, StartError> {
        let mut said: Vec<Option<MetaProperties>> = Vec::with_capacity(data_dirs.len());
        for dir in data_dirs {
            let found = read(io, dir).await;
            if let Some(found) = &found {
                check(dir, found, cluster_id, node_id)?;
                let same = |other: &Option<MetaProperties>| {
                    other.as_ref().is_some_and(|other| other.directory_id == found.directory_id)
                };
                if let Some(at) = said.iter().position(same) {
                    let (one, other) = (data_dirs[at].display(), dir.display());
                    return Err(StartError(format!(
                        "the data directories {one} and {other} are copies of one; leave out the older one"
                    )));
                }
            }
            said.push(found);
        }
        let new_id = || Uuid((u128::from(io.random_u64()) << 64 | u128::from(io.random_u64()) | 1).to_be_bytes());
        let ids: Vec<Uuid> =
            said.iter().map(|said| said.as_ref().map_or_else(new_id, |said| said.directory_id)).collect();
        // One that was away may know of fewer; of those of the last start some may not have noted yet that there are fewer.
        let newest = said.iter().flatten().max_by_key(|said| (said.starts, Reverse(said.journals)));
        let journals = newest.map_or(0, |said| said.journals);
        let known = said.iter().flatten().flat_map(|said| &said.directories);
        let missing: BTreeMap<&Uuid, &String> = known.filter(|(id, _)| !ids.contains(id)).collect();
        let missing = missing.into_values().cloned().collect();
        let paths = data_dirs.iter().map(|dir| dir.display().to_string());
        let directories: BTreeMap<Uuid, String> = ids.iter().copied().zip(paths).collect();
        let whole_starts = said.iter().flatten().map(|said| said.whole_starts).max().unwrap_or(0);
        let starts = said.iter().flatten().map(|said| said.starts).max().unwrap_or(0);
        // A single one has nobody to be older than, unless there were others.
        let starts = if data_dirs.len() > 1 || starts > 0 { starts + 1 } else { 0 };
        let is_older = |(_, said): &(&PathBuf, &Option<MetaProperties>)| {
            said.as_ref().is_some_and(|said| said.starts < whole_starts)
        };
        let older = data_dirs.iter().zip(&said).filter(is_older).map(|(dir, _)| dir.clone()).collect();
        let wanted = ids.iter().map(|id| MetaProperties {
            cluster_id: cluster_id.to_owned(),
            node_id,
            directory_id: *id,
            directories: directories.clone(),
            journals,
            starts,
            whole_starts,
            is_starting: data_dirs.len() > 1,
        });
        Ok(Directories { wanted: wanted.collect(), said, missing, older, journals })
    }

    /// Whether one is left out after a start that was cut off: any journal may be the only one that knows a log then. One that is
    /// given may be missing by its id alone, for that start may not have come to write it.
    pub(super) fn is_left_out_too_early(&self) -> bool {
        let given = &self.wanted[0].directories;
        let mut used = self.said.iter().flatten().filter(|said| said.is_starting).flat_map(|said| &said.directories);
        used.any(|(id, path)| !given.contains_key(id) && !given.values().any(|given| given == path))
    }

    /// The files of those that do not say whose they are.
    pub(super) fn unsaid(&self, data_dirs: &[PathBuf]) -> impl Iterator<Item = PathBuf> {
        data_dirs.iter().zip(&self.said).filter(|(_, said)| said.is_none()).map(|(dir, _)| dir.join(NAME))
    }

    /// Has each say what is true now, and that it is part of this start.
    pub(super) async fn note_start(&mut self, io: &Io, data_dirs: &[PathBuf]) {
        if self.write(io, data_dirs).await {
            self.wanted.iter_mut().for_each(|wanted| wanted.whole_starts = wanted.starts);
            self.write(io, data_dirs).await;
        }
    }

    /// Has each say what is true now; whether all do.
    async fn write(&mut self, io: &Io, data_dirs: &[PathBuf]) -> bool {
        for ((dir, wanted), said) in data_dirs.iter().zip(&self.wanted).zip(&mut self.said) {
            if said.as_ref() == Some(wanted) {
                continue;
            }
            match write(io, dir, &wanted.text()).await {
                Ok(()) => *said = Some(wanted.clone()),
                Err(error) => tracing::warn!("{}/{NAME} cannot be written: {error}", dir.display()),
            }
        }
        self.said.iter().flatten().eq(&self.wanted)
    }

    /// So many journals have taken over all that there was; whether all say so, and those beyond may go.
    pub(super) async fn count_journals(&mut self, io: &Io, data_dirs: &[PathBuf], journals: usize) -> bool {
        self.wanted.iter_mut().for_each(|wanted| (wanted.journals, wanted.is_starting) = (journals, false));
        self.write(io, data_dirs).await
    }
}

fn check(dir: &Path, found: &MetaProperties, cluster_id: &str, node_id: i32) -> Result<(), StartError> {
    if found.cluster_id == cluster_id && found.node_id == node_id {
        return Ok(());
    }
    Err(StartError(format!(
        "the data directory {} is that of node {} of the cluster {}, and this is node {node_id} of {cluster_id}; leave it \
         out, or give the others that belong to it",
        dir.display(),
        found.node_id,
        found.cluster_id
    )))
}

async fn read(io: &Io, dir: &Path) -> Option<MetaProperties> {
    let read = async {
        let file = io.open(&dir.join(NAME), OpenMode::Read).await?;
        let len = file.len().await? as usize;
        let text = file.read_at(0, round_up(len)).await?;
        io::Result::Ok(String::from_utf8_lossy(&text).into_owned())
    };
    match read.await {
        Ok(text) => {
            let found = MetaProperties::parse(&text);
            if found.is_none() {
                tracing::warn!("{}/{NAME} is damaged, and is written anew", dir.display());
            }
            found
        }
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!("{}/{NAME} cannot be read: {error}", dir.display());
            }
            None
        }
    }
}

/// A crash leaves the old one or the new one. On a full disk it is written in its place, and a crash may leave none that counts.
async fn write(io: &Io, dir: &Path, text: &str) -> io::Result<()> {
    let new = dir.join(format!("{NAME}.new"));
    let mut blocks = Buffer::copy_of(text.as_bytes());
    blocks.pad_to_block();
    let blocks = blocks.freeze();
    let written = async {
        let file = io.open(&new, OpenMode::Create).await?;
        file.write_at(0, blocks.clone()).await?;
        file.truncate(text.len() as u64).await?;
        file.sync().await?;
        io.rename(&new, &dir.join(NAME)).await
    };
    match written.await {
        Err(error) if DiskFault::lack(&error).is_some() => {
            // What it has taken is somebody else's room.
            let _ = io.remove_file(&new).await;
            let file = io.open(&dir.join(NAME), OpenMode::ReadWrite).await?;
            file.write_at(0, blocks).await?;
            file.truncate(text.len() as u64).await?;
            file.sync().await?;
        }
        written => written?,
    }
    // Also after a write in place: that file may have got its name from a write that has failed here.
    io.sync_dir(dir).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::sim::{CrashKind, Faults, World};

    #[test]
    fn a_directory_that_is_foreign_copied_or_missing_is_told() {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let look = |dirs: &'static [&'static str], cluster: &'static str| {
            world.block_on(node, move |io| async move {
                let dirs: Vec<PathBuf> = dirs.iter().map(PathBuf::from).collect();
                for dir in &dirs {
                    let _ = io.create_dir(dir).await;
                }
                let mut found = Directories::look(&io, &dirs, cluster, 7).await.map_err(|error| error.to_string())?;
                assert!(found.older.is_empty());
                found.note_start(&io, &dirs).await;
                Ok::<_, String>(found.missing)
            })
        };
        assert_eq!(look(&["/a", "/b"], "one"), Ok(vec![]));
        assert_eq!(look(&["/b", "/a"], "one"), Ok(vec![]), "their order says nothing");
        assert_eq!(look(&["/a", "/c"], "one"), Ok(vec!["/b".to_owned()]));
        assert_eq!(look(&["/a", "/c"], "one"), Ok(vec![]), "it was told once, and is not theirs any more");
        let foreign = look(&["/a"], "two").expect_err("another cluster's");
        assert!(foreign.contains("/a is that of node 7 of the cluster one"), "{foreign}");
        world.block_on(node, |io| async move {
            let text = read(&io, Path::new("/a")).await.expect("it was written").text();
            write(&io, Path::new("/b"), &text).await.expect("no faults");
        });
        let copied = look(&["/a", "/b"], "one").expect_err("a copy");
        assert!(copied.contains("/a and /b are copies of one"), "{copied}");
    }

    #[test]
    fn what_is_written_despite_a_lack_outlives_a_loss_of_power() {
        let count = |world: &World, node, journals| {
            world.block_on(node, move |io| async move {
                let dirs = [PathBuf::from("/")];
                let mut found = Directories::look(&io, &dirs, "one", 7).await.expect("it is its own");
                (found.journals, found.count_journals(&io, &dirs, journals).await)
            })
        };
        for (seed, nth) in (0..8).flat_map(|seed| (3..12).map(move |nth| (seed, nth))) {
            let world = World::new(seed, Faults::none());
            let node = world.add_node();
            assert_eq!(count(&world, node, 3), (0, true));
            let at = world.disk_operations(node) + nth;
            world.fail_operations(node, at..at + 1, libc::EMFILE);
            let (_, is_written) = count(&world, node, 1);
            world.fail_operations(node, 0..0, libc::EMFILE);
            world.crash(node, CrashKind::PowerLoss);
            assert!(count(&world, node, 1).0 == 1 || !is_written, "seed {seed}, operation {nth}");
        }
    }

    #[test]
    fn a_directory_that_has_missed_a_start_is_older_but_not_one_that_a_crash_kept_from_noting_it() {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let start = |dirs: &'static [&'static str], noted: usize| {
            world.block_on(node, move |io| async move {
                let dirs: Vec<PathBuf> = dirs.iter().map(PathBuf::from).collect();
                for dir in &dirs {
                    let _ = io.create_dir(dir).await;
                }
                let mut found = Directories::look(&io, &dirs, "one", 7).await.expect("all are its own");
                match noted {
                    2 => found.note_start(&io, &dirs).await,
                    noted => drop(found.write(&io, &dirs[..noted]).await),
                }
                found.older
            })
        };
        let none: Vec<PathBuf> = Vec::new();
        assert_eq!(start(&["/a", "/b"], 2), none);
        assert_eq!(start(&["/a", "/b"], 1), none);
        assert_eq!(start(&["/a", "/b"], 2), none, "the start before was cut off");
        assert_eq!(start(&["/a", "/c"], 2), none);
        assert_eq!(start(&["/b", "/a"], 0), [PathBuf::from("/b")], "it was away");
        assert_eq!(start(&["/b"], 0), none, "by itself nothing is older");
        assert_eq!(start(&["/c", "/a"], 2), none);
        assert_eq!(start(&["/a"], 2), none);
        assert_eq!(start(&["/a", "/c"], 0), [PathBuf::from("/c")], "the other one went on alone");
    }
}
