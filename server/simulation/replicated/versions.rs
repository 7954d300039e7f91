//! Mixes builds of different versions in a cluster, and upgrades it while faults are active.
//!
//! The setting `corelog.version.max` makes a broker act as the last release, or as the next build, which has
//! [`Version::NEXT`]. Until the upgrade, each start of a broker picks either build, so brokers are upgraded and rolled
//! back in any order.

use std::rc::Rc;

use engine_metadata::configs::broker_configs::MAX_VERSION;
use engine_metadata::features::CORELOG_VERSION;
use engine_runtime::version::Version;
use testkit::TestRng;
use wire::protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest, UpdateFeaturesResponse};

use super::load::Clients;
use crate::cluster::{Broker, Cluster};

/// The random stream that picks the builds.
const STREAM: u64 = 0x7665_7273;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The seed has no upgrade.
    Unchanged,
    /// No broker has started, and the cluster is to be formed by the release.
    Bootstrap,
    Mixed,
    /// Every broker starts with the next build from now on.
    Upgrading,
    Upgraded,
}

/// The operator's choice of builds in one seed.
pub(super) struct Builds {
    phase: Phase,
    rng: TestRng,
}

impl Builds {
    /// Uses the current build throughout, unless `is_mixed`.
    pub(super) fn new(seed: u64, is_mixed: bool) -> Builds {
        let rng = TestRng::new(seed, STREAM);
        Builds { phase: if is_mixed { Phase::Bootstrap } else { Phase::Unchanged }, rng }
    }

    /// Picks the build for the next start of `broker`.
    pub(super) fn pick(&mut self, broker: &Broker) {
        let is_next = match self.phase {
            Phase::Unchanged => return broker.set_setting(MAX_VERSION, None),
            Phase::Bootstrap => false,
            Phase::Mixed => !self.rng.one_in(2),
            Phase::Upgrading | Phase::Upgraded => true,
        };
        let version = if is_next { Version::NEXT } else { Version::OLDEST_RUNNING };
        broker.set_setting(MAX_VERSION, Some(&version.to_string()));
    }

    /// Takes the operator's next step. Returns true if the step finalized the next version.
    pub(super) fn advance(&mut self, cluster: &Cluster, clients: &Rc<Clients>) -> bool {
        match self.phase {
            // Only the active controller's build decides the version of a new cluster.
            Phase::Bootstrap if cluster.brokers().iter().any(Broker::is_ready) => self.phase = Phase::Mixed,
            Phase::Mixed if self.rng.one_in(8) => self.phase = Phase::Upgrading,
            Phase::Upgrading => {
                let is_previous =
                    |broker: &&Broker| broker.options().settings.get(MAX_VERSION) != Some(&Version::NEXT.to_string());
                if let Some(broker) = cluster.brokers().iter().filter(is_previous).find(|broker| broker.is_running()) {
                    cluster.world.stop(broker.broker);
                } else if finalize(cluster, clients) {
                    self.phase = Phase::Upgraded;
                    return true;
                }
            }
            Phase::Unchanged | Phase::Bootstrap | Phase::Mixed | Phase::Upgraded => {}
        }
        false
    }
}

/// Asks a random broker to finalize the next version, and returns true if it confirms.
fn finalize(cluster: &Cluster, clients: &Rc<Clients>) -> bool {
    let clients = clients.clone();
    cluster.world.block_on(cluster.clients, move |io| async move {
        let feature = CORELOG_VERSION.into();
        let max_version_level = Version::NEXT.level();
        let feature_updates = vec![FeatureUpdateKey { feature, max_version_level, ..Default::default() }];
        let request = UpdateFeaturesRequest { feature_updates, ..Default::default() };
        let reply = clients.router(io, 0).request_any(request, 2).await;
        reply.is_ok_and(|reply| reply.message::<UpdateFeaturesResponse<'_>>().error_code == 0)
    })
}
