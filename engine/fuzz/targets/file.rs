//! Fuzzes the on-disk formats. Replaces one file in a data directory and inspects both as `corelog log` does, which
//! exercises the decoders and the journal and segment scans used by recovery and reads.
//!
//! No content of a segment, index, journal, checkpoint or metadata log may cause a panic or excessive memory use. The
//! first input byte selects the file. All checksums are 0, because `crc32c` is stubbed.
#![no_main]

use corelog_fuzz::{Directory, METADATA_RECORDS, apply_metadata_records};
use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};

thread_local! {
    static DIRECTORY: Directory = Directory::of_killed_node();
}

// The time limit of an input does not apply to `init`.
fuzz_target!(init: DIRECTORY.with(|_| ()), |data: &[u8]| {
    let Some((kind, input)) = data.split_first() else { return };
    match kind % (METADATA_RECORDS + 1) {
        METADATA_RECORDS => _ = apply_metadata_records(input),
        kind => _ = DIRECTORY.with(|directory| directory.inspect(kind, input)),
    }
});

// libFuzzer's own mutations rarely set a 64-bit field to a value at which arithmetic overflows.
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let extremes = [[0xff; 8], i64::MAX.to_le_bytes(), i64::MAX.to_be_bytes(), i64::MIN.to_le_bytes()];
    let seed = seed as usize;
    let Some(extreme) = extremes.get(seed % 16).filter(|_| (9..=max_size).contains(&size)) else {
        return fuzzer_mutate(data, size, max_size);
    };
    data[1 + seed / 16 % (size - 8)..][..8].copy_from_slice(extreme);
    size
});
