//! A starting node's part in the migration of a cluster whose stored version is too old to serve at.
//! [`engine_control::controller::migration`] has the controller's part.

use std::sync::Arc;
use std::time::Duration;

use engine_control::controller::node_info::NodeAnnouncement;
use engine_control::controller::{ControllerRequest, migration};
use engine_control::quorum::member::Member;
use engine_metadata::brokers::NodeInfo;
use engine_metadata::{MetadataImage, features};
use engine_runtime::io::WarningThrottle;
use futures_lite::future::or;

use super::StartError;
use super::core::Core;

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The time that a migration may take before the node says what it waits for.
const EXPLANATION_DELAY: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

impl Core {
    /// Waits until the node has the current metadata, and can serve at its version. Only an operator can end some
    /// waits, so the node logs the reason and the remedy.
    pub(super) async fn await_servable_image(&self, member: &Member) -> Result<Arc<MetadataImage>, StartError> {
        let report = async {
            loop {
                let image = member.caught_up().await;
                if features::can_serve(&image) {
                    return image;
                }
                self.report_versions(member, &image).await;
                self.io().sleep(REPORT_INTERVAL).await;
            }
        };
        // This also runs without a controller, because the other voters may be too old for a link.
        let explain = async {
            let warnings = WarningThrottle::new(WARNING_INTERVAL);
            loop {
                self.io().sleep(EXPLANATION_DELAY).await;
                let image = member.image();
                let is_too_old = !image.cluster_id.is_empty() && !features::can_serve(&image);
                if is_too_old && warnings.admit(self.io().now()).is_some() {
                    tracing::warn!("{}", migration::wait_reason(&image, &self.config().settings));
                }
            }
        };
        self.unless_expelled(or(report, explain)).await
    }

    /// Reports the levels of this build. Keeps the rest of the node's entry in `image`, because the registration still
    /// has to compare its disk generation with the disk.
    async fn report_versions(&self, member: &Member, image: &MetadataImage) {
        let config = self.config();
        if config.cluster.is_none() {
            return;
        }
        let features = features::local_node_info(config.settings.max_version(), None).features;
        let announcement = NodeAnnouncement {
            id: config.node_id,
            directory_id: member.joined().await.directory_id,
            address: self.cluster_address(),
            node_info: NodeInfo { features, ..image.node_infos.get(&config.node_id).cloned().unwrap_or_default() },
            static_defaults: config.settings.topic_defaults(),
        };
        if !announcement.records_to_update(image).is_empty() {
            member.request(self.io(), ControllerRequest::AnnounceNode(announcement)).await;
        }
    }
}
