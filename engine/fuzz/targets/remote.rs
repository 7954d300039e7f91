//! Fuzzes the objects of the remote store: manifests, pages, indexes, log states, parts and backups.
//!
//! The first input byte selects the kind of object. The input is the object's contents, so its checksums are correct.
//! A valid object also passes through the planning of a restore and through the controller.
#![no_main]

use engine::node::remote_admin::fuzzing::exercise;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    exercise(data);
});
