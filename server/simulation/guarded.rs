//! Runs the other workloads, with all their faults, over SASL as a user whose ACLs keep changing.
//!
//! Each resource type has either no ACL, which allows everyone, or one that allows this user. Any denial is therefore a
//! bug, whatever the order of the changes, and the workload's checkers report it. The `secured` tests cover requests
//! that must be denied.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use engine_metadata::acls::{Operation, PatternType, Permission, ResourceType};
use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use engine_runtime::io::{Class, Io};
use testkit::TestRng;

use crate::cluster::{BrokerOptions, Cluster};
use crate::connection::{self, Connection};
use crate::secured::change_acl;
use crate::seed::Outcome;

const USER: &str = "admin";
/// Limit on ACL changes per seed, because some seeds run for simulated hours.
const MAX_CHANGES: usize = 300;

thread_local! {
    /// Number of ACL changes made by the seed running on this thread.
    static APPLIED_CHANGES: Cell<u64> = const { Cell::new(0) };
}

/// Runs one seed of `workload` with SASL and changing ACLs.
pub(crate) fn run_seed(workload: fn(u64) -> Outcome, seed: u64) -> Outcome {
    connection::USER.set(Some(USER));
    let mut outcome = workload(seed);
    connection::USER.set(None);
    outcome.tally.insert("changes of ACLs", APPLIED_CHANGES.take());
    outcome
}

/// Enables SASL and the authorizer on all brokers and starts changing ACLs. Does nothing unless called under
/// `run_seed`.
pub(crate) fn prepare(cluster: &Cluster) {
    if connection::USER.get().is_none() {
        return;
    }
    let settings = [
        ("listeners", "SASL_PLAINTEXT"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("sasl.jaas.config", "PlainLoginModule required user_admin=admin;"),
        ("authorizer.class.name", STANDARD_AUTHORIZER),
        ("allow.everyone.if.no.acl.found", "true"),
    ];
    for broker in cluster.brokers() {
        let mut options: BrokerOptions = broker.options();
        options.settings.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
        broker.set_options(options);
    }
    let (io, addresses) = (cluster.world.io(cluster.clients, 0), cluster.brokers().iter().map(|it| it.address));
    io.spawn(
        Class::Foreground,
        change_acls(io.clone(), addresses.collect(), TestRng::new(cluster.world.seed(), 0x61636c)),
    );
}

async fn change_acls(io: Io, addresses: Vec<SocketAddr>, mut rng: TestRng) {
    for _ in 0..MAX_CHANGES {
        io.sleep(Duration::from_millis(rng.between(1, 300))).await;
        let Ok(mut connection) = Connection::open(&io, *rng.pick(&addresses), 0).await else { continue };
        let kind = *rng.pick(&[ResourceType::Topic, ResourceType::Group, ResourceType::TransactionalId]);
        let (resource, rule) = ((kind, PatternType::Literal, "*"), (USER, Operation::All, Permission::Allow));
        if change_acl(&mut connection, resource, rule, rng.one_in(2)).await.is_ok() {
            APPLIED_CHANGES.set(APPLIED_CHANGES.get() + 1);
        }
    }
}
