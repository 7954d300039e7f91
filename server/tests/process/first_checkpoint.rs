//! Tests a restart before any checkpoint includes a new topic.

use std::fs;
use std::os::unix::fs::MetadataExt;

use crate::broker::{Broker, Folder, await_some};
use crate::client::Client;

/// Enough records to trigger a drain to a segment, but far too few to fill the journal and trigger a checkpoint.
const RECORDS: usize = 24;

fn value(number: usize) -> Vec<u8> {
    vec![number as u8; 64 << 10]
}

#[test]
fn uncheckpointed_topic_keeps_its_files_without_warnings() {
    let folder = Folder::new("first-checkpoint");
    let broker = Broker::start(&folder, "").expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_topic().expect("the broker responds"), 0);
    for number in 0..RECORDS {
        assert_eq!(client.produce(&value(number)).expect("the broker responds"), (0, number as i64));
    }
    let segment = folder.data().join("t-0/00000000000000000000.log");
    let file = await_some("a drain", || fs::metadata(&segment).ok().filter(|file| file.blocks() > 0));
    drop(broker);

    let broker = Broker::start(&folder, "").expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let values = client.consume().expect("the broker responds");
    assert!(values.into_iter().eq((0..RECORDS).map(value)));
    assert_eq!(fs::metadata(&segment).expect("the path exists").ino(), file.ino(), "the same file");
    let log = broker.log();
    assert!(!log.contains("t-0") && !log.contains("directory"), "{log}");
}
