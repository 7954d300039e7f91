//! Puts a file into a data directory, and reads both as `corelog log` does: by the decoders, the walk through the journal and the
//! scan of segments that a start and readers use.
//!
//! Holds: whatever is in a segment, an index, a journal, a checkpoint or the metadata log, nothing panics or takes memory out
//! of proportion. The first byte chooses the file (`directory.rs`). Checksums are all 0 here (`crc32c`).
#![no_main]

use corelog_fuzz::Directory;
use engine::inspect;
use libfuzzer_sys::fuzz_target;

thread_local! {
    static DIRECTORY: Directory = Directory::of_killed_node();
}

fuzz_target!(|data: &[u8]| {
    let Some((kind, content)) = data.split_first() else { return };
    let (world, node, path) = DIRECTORY.with(|directory| directory.with_file(*kind, content));
    world.block_on(node, |io| async move {
        let mut show = |line: inspect::Line| drop(line.to_string());
        let data_dirs = ["/data".into()];
        let _ = inspect::dump(&io, &path, true, &mut show).await;
        let _ = inspect::checkpoints(&io, &data_dirs, &mut show).await;
        let _ = inspect::verify(&io, &data_dirs, false, &mut |_, _| {}, &mut show).await;
    });
});
