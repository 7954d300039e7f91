//! The main loop of the thread dedicated to cluster metadata, called the "metadata core". After startup, it serves
//! controller requests and publishes metadata images to the node's other threads.

use crate::io::YieldBudget;
use crate::metadata::{NewImage, features};
use crate::quorum::SingleNodeController;
use crate::shard::message::Request;
use crate::shard::storage::housekeeping::FILE_CHECK_INTERVAL;

use super::core::{Core, Message};
use super::events::EventLog;

impl Core {
    /// Runs the controller of a single-node broker: serves its requests in order, until the metadata log fails.
    /// Requests that are queued together are committed together and produce one new metadata image.
    pub(super) async fn serve_controller(&self, mut controller: SingleNodeController) {
        loop {
            let queued = async {
                let all = || Some(self.0.controls.take()).filter(|queued| !queued.is_empty());
                Some(self.0.control_notify.wait_until(all).await)
            };
            let timeout = async {
                self.0.io.sleep(FILE_CHECK_INTERVAL).await;
                None
            };
            let Some(queued) = futures_lite::future::or(queued, timeout).await else {
                if controller.files_exist() {
                    continue;
                }
                self.0.failure.set("metadata log files were deleted while the broker was running".to_owned());
                return;
            };
            let (requesters, requests): (Vec<_>, Vec<_>) =
                queued.into_iter().map(|(from, token, request)| ((from, token), request)).unzip();
            let (replies, image) = controller.handle_all(requests).await;
            if controller.has_failed() {
                self.0.failure.set("a write to the metadata log failed".to_owned());
                return;
            }
            if let Some((image, delta)) = image {
                let before = self.image();
                self.publish((image.clone(), delta.clone())).await;
                EventLog::new(self.io()).record(&before, &image, &delta, &YieldBudget::new(self.io())).await;
            }
            assert_eq!(requesters.len(), replies.len(), "the controller must return one reply per request");
            for ((from, token), reply) in requesters.into_iter().zip(replies) {
                self.send(from, Message::ControlReply(token, reply));
            }
        }
    }

    /// Applies a metadata image on every shard, and only then makes it visible to clients.
    pub(super) async fn publish(&self, (image, delta): NewImage) {
        let (old, new) = (self.image().offset, image.offset);
        assert!(new >= old, "the published metadata offset decreased from {old} to {new}");
        self.broadcast(|| Request::Apply(image.clone(), delta.clone())).await;
        *self.0.published.borrow_mut() = image.clone().into();
        self.broadcast(|| Request::Publish(image.clone())).await;
        self.io().stats().replication.finalized_version.set(features::version(&image).level().into());
    }

    async fn broadcast(&self, request: impl Fn() -> Request) {
        let replies: Vec<_> = (0..self.shards()).map(|shard| self.request(shard, request())).collect();
        for reply in replies {
            reply.await;
        }
    }
}
