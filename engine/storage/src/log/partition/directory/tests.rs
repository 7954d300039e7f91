//! Tests for partition directories that are occupied, cannot be created, or hold foreign files.

use engine_runtime::io::sim::{Faults, World};

use super::*;

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 3 };
const OTHER: PartitionId = PartitionId { topic_id: Uuid([8; 16]), partition: 3 };

/// Creates a directory for `id`, preferably at `dir`, and returns the path actually used.
async fn created_dir(io: &Io, dir: &str, id: PartitionId) -> PathBuf {
    let mut dir = PathBuf::from(dir);
    create(io, &mut dir, id).await.expect("the usual or the fallback directory can be created");
    dir
}

async fn put(io: &Io, path: &str) {
    io.open(Path::new(path), OpenMode::Create).await.expect("the file can be created");
}

#[test]
fn occupied_name_leads_to_fallback_directory() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, |io| async move {
        let other = Path::new("/").join(fallback_name(ID));
        assert_eq!(created_dir(&io, "/t-3", OTHER).await, Path::new("/t-3"), "the name is unused");
        assert_eq!(created_dir(&io, "/t-3", OTHER).await, Path::new("/t-3"), "a directory left by a crash is reused");
        assert_eq!(created_dir(&io, "/t-3", ID).await, other);
        let contents = DirContents::read(&io, &other).await.expect("the directory exists");
        assert_eq!(
            (contents.metadata.topic_id, contents.has_records, contents.has_foreign),
            (Some(ID.topic_id), false, false)
        );
        let entries = io.read_dir(Path::new("/")).await.expect("readable");
        assert_eq!(fallback_partitions(&entries), BTreeSet::from([ID]));
        io.create_dir(Path::new("/backup-3")).await.expect("the directory can be created");
        put(&io, "/backup-3/all.tar").await;
        assert_eq!(created_dir(&io, "/backup-3", ID).await, other);
        assert_eq!(
            io.read_dir(Path::new("/backup-3")).await.expect("readable").len(),
            1,
            "no file is added to the backup directory"
        );
    });
    world.fail_path_changes(node, Path::new("/u-3"), Some(libc::EIO));
    let found = world.block_on(node, |io| async move { created_dir(&io, "/u-3", OTHER).await });
    assert_eq!(found, Path::new("/").join(fallback_name(OTHER)));
}

/// Regression test: the retry used the usual directory, but the next startup looked in the fallback directory.
#[test]
fn retry_keeps_partly_created_fallback_directory() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    let other = Path::new("/").join(fallback_name(ID));
    world.fail_path_changes(node, Path::new("/t-3"), Some(libc::EIO));
    world.fail_path_changes(node, &other.join(PARTITION_METADATA), Some(libc::EIO));
    let dir = world.block_on(node, |io| async move {
        let mut dir = PathBuf::from("/t-3");
        create(&io, &mut dir, ID).await.expect_err("neither directory can be created");
        assert_eq!(fallback_partitions(&io.read_dir(Path::new("/")).await.expect("readable")), BTreeSet::from([ID]));
        dir
    });
    world.fail_path_changes(node, Path::new("/t-3"), None);
    world.fail_path_changes(node, &other.join(PARTITION_METADATA), None);
    let found =
        world.block_on(node, |io| async move { created_dir(&io, dir.to_str().expect("the path is UTF-8"), ID).await });
    assert_eq!(found, other);
}

#[test]
fn padded_metadata_file_is_readable() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, |io| async move {
        let dir = Path::new("/t-3");
        created_dir(&io, "/t-3", ID).await;
        put(&io, "/t-3/00000000000000000000.log").await;
        let file = io.open(&dir.join(PARTITION_METADATA), OpenMode::ReadWrite).await.expect("the metadata file exists");
        file.truncate(BLOCK as u64).await.expect("the disk has space");
        assert_eq!(created_dir(&io, "/t-3", ID).await, dir, "the partition still owns the directory");
    });
}

#[test]
fn remove_keeps_foreign_files() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, |io| async move {
        let dir = Path::new("/t-3");
        created_dir(&io, "/t-3", ID).await;
        for own in ["00000000000000000000.log", "00000000000000000000.index", "00000000000000000000.txnindex"] {
            put(&io, &format!("/t-3/{own}")).await;
        }
        for foreign in ["notes.txt", "app.log", "00000000000000000000.log.gz"] {
            put(&io, &format!("/t-3/{foreign}")).await;
        }
        io.create_dir(Path::new("/t-3/more")).await.expect("the directory can be created");
        remove(&io, &Trash::default(), dir).await.expect_err("foreign files remain");
        let left: Vec<_> = io.read_dir(dir).await.expect("readable").into_iter().map(|entry| entry.name).collect();
        assert_eq!(left, ["00000000000000000000.log.gz", "app.log", "more", "notes.txt"]);
    });
}

#[test]
fn fallback_name_identifies_partition() {
    assert_eq!(parse_fallback_name(&fallback_name(ID)), Some(ID));
    for other in ["@journal", "@doomed-0", "t-3", "@quarantine", "@AAAAAAAAAAAAAAAAAAAABQ--1"] {
        assert!(parse_fallback_name(other).is_none_or(|id| id.partition < 0), "{other}");
    }
}
