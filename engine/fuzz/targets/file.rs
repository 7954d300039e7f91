//! Fuzzes the on-disk formats. Replaces one file in a data directory and inspects both as `corelog log` does, which
//! exercises the decoders and the journal and segment scans used by recovery and reads.
//!
//! No content of a segment, index, journal, checkpoint or metadata log may cause a panic or excessive memory use. The
//! first input byte selects the file. All checksums are 0, because `crc32c` is stubbed.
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
        let mut emit = |line: inspect::ReportLine| drop(line.to_string());
        let data_dirs = ["/data".into()];
        let _ = inspect::dump(&io, &path, true, &mut emit).await;
        let _ = inspect::checkpoints(&io, &data_dirs, &mut emit).await;
        let _ = inspect::verify(&io, &data_dirs, false, &mut |_, _| {}, &mut emit).await;
    });
});
