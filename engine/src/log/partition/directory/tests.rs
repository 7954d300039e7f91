//! Tests for partition directories that are occupied, cannot be created, or hold foreign files.

use super::*;
use crate::io::sim::{Faults, World};

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 3 };
const OTHER: PartitionId = PartitionId { topic_id: Uuid([8; 16]), partition: 3 };

/// Creates a directory for `id`, preferably at `dir`, and returns the path actually used.
async fn made(io: &Io, dir: &str, id: PartitionId) -> PathBuf {
    let mut dir = PathBuf::from(dir);
    make(io, &mut dir, id).await.expect("the usual or the fallback directory can be created");
    dir
}

async fn put(io: &Io, path: &str) {
    io.open(Path::new(path), OpenMode::Create).await.expect("the file can be created");
}

#[test]
fn a_log_has_its_own_directory_whatever_has_its_name() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, |io| async move {
        let other = Path::new("/").join(other_name(ID));
        assert_eq!(made(&io, "/t-3", OTHER).await, Path::new("/t-3"), "the name is unused");
        assert_eq!(made(&io, "/t-3", OTHER).await, Path::new("/t-3"), "a directory left by a crash is reused");
        assert_eq!(made(&io, "/t-3", ID).await, other);
        let said = Contents::of(&io, &other).await.expect("the directory exists");
        assert_eq!((said.label.topic_id, said.has_records, said.has_foreign), (Some(ID.topic_id), false, false));
        let entries = io.read_dir(Path::new("/")).await.expect("readable");
        assert_eq!(others(&entries), BTreeSet::from([ID]));
        io.create_dir(Path::new("/backup-3")).await.expect("the directory can be created");
        put(&io, "/backup-3/all.tar").await;
        assert_eq!(made(&io, "/backup-3", ID).await, other);
        assert_eq!(io.read_dir(Path::new("/backup-3")).await.expect("readable").len(), 1, "no file is added to the backup directory");
    });
    world.stick_names(node, Path::new("/u-3"), Some(libc::EIO));
    let found = world.block_on(node, |io| async move { made(&io, "/u-3", OTHER).await });
    assert_eq!(found, Path::new("/").join(other_name(OTHER)));
}

/// Regression test: the retry used the usual directory, but the next startup looked in the fallback directory.
#[test]
fn a_log_whose_other_directory_was_begun_goes_on_with_that() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    let other = Path::new("/").join(other_name(ID));
    world.stick_names(node, Path::new("/t-3"), Some(libc::EIO));
    world.stick_names(node, &other.join(PARTITION_METADATA), Some(libc::EIO));
    let dir = world.block_on(node, |io| async move {
        let mut dir = PathBuf::from("/t-3");
        make(&io, &mut dir, ID).await.expect_err("neither directory can be created");
        assert_eq!(others(&io.read_dir(Path::new("/")).await.expect("readable")), BTreeSet::from([ID]));
        dir
    });
    world.stick_names(node, Path::new("/t-3"), None);
    world.stick_names(node, &other.join(PARTITION_METADATA), None);
    let found = world.block_on(node, |io| async move { made(&io, dir.to_str().expect("the path is UTF-8"), ID).await });
    assert_eq!(found, other);
}

#[test]
fn a_crash_before_the_metadata_file_had_its_length_leaves_it_readable() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, |io| async move {
        let dir = Path::new("/t-3");
        made(&io, "/t-3", ID).await;
        put(&io, "/t-3/00000000000000000000.log").await;
        let file = io.open(&dir.join(PARTITION_METADATA), OpenMode::ReadWrite).await.expect("the metadata file exists");
        file.truncate(BLOCK as u64).await.expect("the disk has space");
        assert_eq!(made(&io, "/t-3", ID).await, dir, "the partition still owns the directory");
    });
}

#[test]
fn only_what_a_log_has_put_there_is_removed() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, |io| async move {
        let dir = Path::new("/t-3");
        made(&io, "/t-3", ID).await;
        for own in ["00000000000000000000.log", "00000000000000000000.index", "00000000000000000000.txnindex"] {
            put(&io, &format!("/t-3/{own}")).await;
        }
        for foreign in ["notes.txt", "app.log", "00000000000000000000.log.gz"] {
            put(&io, &format!("/t-3/{foreign}")).await;
        }
        io.create_dir(Path::new("/t-3/more")).await.expect("the directory can be created");
        remove(&io, dir).await.expect_err("foreign files remain");
        let left: Vec<_> = io.read_dir(dir).await.expect("readable").into_iter().map(|entry| entry.name).collect();
        assert_eq!(left, ["00000000000000000000.log.gz", "app.log", "more", "notes.txt"]);
    });
}

#[test]
fn the_other_directory_has_a_name_that_says_whose_it_is() {
    assert_eq!(partition_of_other(&other_name(ID)), Some(ID));
    for other in ["@journal", "@doomed-0", "t-3", "@quarantine", "@AAAAAAAAAAAAAAAAAAAABQ--1"] {
        assert!(partition_of_other(other).is_none_or(|id| id.partition < 0), "{other}");
    }
}
