//! Tests that `corelog topic consume --group` commits no record without printing it, unless the user agrees.

use std::io::{BufRead, BufReader};

use super::{produce, start};
use crate::broker::{Folder, signal, terminate};
use crate::commands;

#[test]
fn a_filter_needs_consent_and_commits_nothing_after_the_last_printed_record() {
    let folder = Folder::new("consume-group-filter");
    let (_broker, cli) = start(&folder, 1);
    produce(&cli, 0..100);
    for filter in ["--key 90", "--grep ^90", "--header a", "--where a"] {
        let question = "Let group billing skip the records that the filter rejects?";
        cli.fails(&format!("topic consume t --group billing {filter} -n 1"), 2, question);
    }
    cli.fails("group describe billing", 1, "does not exist");
    assert_eq!(cli.ok("topic consume t --group billing --key 90 -n 1 --yes"), "90\n");
    assert_eq!(cli.ok("topic consume t --group billing -n 1"), "91\n");
}

#[test]
fn a_start_needs_consent_only_where_it_skips_records() {
    let folder = Folder::new("consume-group-from");
    let (_broker, cli) = start(&folder, 1);
    produce(&cli, 0..100);
    for (from, records) in [("latest", 100), ("-10", 90), ("40", 40)] {
        let question = format!("Let group g skip up to {records} records before --from?");
        cli.fails(&format!("topic consume t --group g --from {from} -n 1"), 2, &question);
    }
    assert_eq!(cli.ok("topic consume t --group other --from -1h -n 1"), "0\n");
    assert_eq!(cli.ok("topic consume t --group g --from -10 -n 1 --yes"), "90\n");
    assert_eq!(cli.ok("topic consume t --group g --from latest -n 1"), "91\n");
}

#[test]
fn a_member_reads_an_added_partition_from_its_start() {
    let folder = Folder::new("consume-group-added");
    let (_broker, cli) = start(&folder, 1);
    produce(&cli, 0..2);
    let mut member = cli.command("topic consume t --group g --from -1 --yes").spawn().expect("the process runs");
    let mut lines = BufReader::new(member.stdout.take().expect("a pipe")).lines().map(|line| line.expect("text"));
    assert_eq!(lines.next().as_deref(), Some("1"));
    signal(&member, "-STOP");
    cli.ok("topic alter t --partitions 2");
    commands::produce(&cli, "t --partition 1", "first\nsecond\n");
    signal(&member, "-CONT");
    let next = lines.next();
    terminate(&member);
    member.wait().expect("the process ends");
    assert_eq!(next.as_deref(), Some("first"));
}
