//! Tests `corelog txn`.

use wire::protocol::ErrorCode;

use crate::broker::Folder;
use crate::cli::{Cli, Ran};
use crate::staging::{NO_VERIFICATION, OPEN_BY_DEFAULT, Stage, WITH_ACLS, acl, single_broker};

#[test]
fn a_known_transaction_is_fenced_and_only_a_hanging_one_gets_a_marker() {
    let folder = Folder::new("txn-abort");
    let broker = single_broker(&folder, &[NO_VERIFICATION]);
    let (cli, stage) = (Cli::new(broker.address), Stage(broker.address));
    assert_eq!(cli.ok("txn list"), "No transaction is open.\n");
    cli.fails("txn abort payments --yes", 1, "does not exist");
    ["a", "b", "c", "d"].into_iter().for_each(|topic| stage.create(topic, &[&[0]], &[]));
    let (payments, refunds) =
        (stage.open_transaction("payments", &["a", "b"]), stage.open_transaction("refunds", &["d"]));
    assert_eq!(cli.ok("txn list --hanging"), "No transaction hangs in the 6 partitions that you may describe.\n");
    let lost = stage.hang_transaction("lost", "c");

    let table = cli.ok("txn list");
    assert!(table.contains("payments") && table.contains("a-0,b-0") && !table.contains("lost"), "{table}");
    assert!(cli.ok("txn list --all").contains("lost"));
    let hanging = cli.run("txn list --hanging --json").expect_status(3).json()["transactions"].clone();
    assert_eq!(hanging.as_array().map(Vec::len), Some(1), "{hanging}");
    assert_eq!((hanging[0]["topic"].as_str(), hanging[0]["producer_id"].as_i64()), (Some("c"), Some(lost.id)));
    cli.ok("txn list --hanging --topic a");

    let abort_lost = format!("txn abort --partition c-0 --producer-id {}", lost.id);
    for words in [abort_lost.as_str(), "txn abort payments"] {
        cli.fails(words, 2, "--yes");
        assert!(cli.ok(&format!("{words} --dry-run")).starts_with("Would abort"));
    }
    assert_eq!(["a", "b", "c"].map(|topic| stage.stable_offset(topic)), [0; 3]);

    // Naming one partition of a transaction that its coordinator knows aborts it in all partitions.
    let aborted = cli.ok(&format!("txn abort --partition a-0 --producer-id {} --yes", payments.id));
    assert_eq!(aborted, "Aborted the transaction of payments in 2 partitions, and fenced its producer.\n");
    assert_eq!(["a", "b", "c"].map(|topic| stage.stable_offset(topic)), [4, 4, 0]);
    assert_eq!(stage.commit_transaction(&payments), ErrorCode::ProducerFenced.code());
    assert!(cli.ok("txn abort payments --yes").contains("no transaction that can be aborted"));

    for words in [abort_lost.as_str(), "txn abort refunds"] {
        let twice = [0, 1].map(|_| cli.command(&format!("{words} --yes --json")).spawn().expect("the process runs"));
        let results =
            twice.map(|it| Ran::from(it.wait_with_output().expect("the process ends")).expect_status(0).json());
        assert!(results.iter().any(|it| it["aborted"] == true), "{results:?}");
    }
    assert!(stage.stable_offset("c") >= 4 && stage.stable_offset("d") == 4);
    assert_ne!(stage.commit_transaction(&refunds), 0);
    assert_eq!(cli.ok("txn list --hanging"), "No transaction hangs in the 6 partitions that you may describe.\n");

    cli.fails("txn abort --partition c-7 --producer-id 1 --yes", 1, "has no partition 7");
    cli.fails("txn abort --partition c --producer-id 1", 2, "orders-3");
    cli.fails("txn abort --partition c-0", 2, "--producer-id");
    cli.fails("txn list --hanging --topic absent", 1, "does not exist");
}

#[test]
fn a_transaction_that_an_acl_hides_is_not_taken_for_a_hanging_one() {
    let folder = Folder::new("txn-hidden");
    let broker = single_broker(&folder, &[WITH_ACLS, OPEN_BY_DEFAULT, NO_VERIFICATION]);
    let (cli, stage) = (Cli::new(broker.address), Stage(broker.address));
    ["a", "b"].into_iter().for_each(|topic| stage.create(topic, &[&[0]], &[]));
    let (secret, lost) = (stage.open_transaction("secret", &["a"]), stage.hang_transaction("lost", "b"));
    cli.ok(&format!("txn abort --partition b-0 --producer-id {} --yes", lost.id));

    stage.allow_only(acl::TRANSACTIONAL_ID, "secret", acl::CREATE);
    cli.fails("txn list --hanging", 1, "Describe on every transactional id");
    cli.fails(&format!("txn abort --partition a-0 --producer-id {} --yes", secret.id), 1, "No marker was written");
    cli.fails("txn abort secret --yes", 1, "Describe on the transactional id secret");
    assert_eq!(["a", "b"].map(|topic| stage.stable_offset(topic)), [0, 4]);
}
