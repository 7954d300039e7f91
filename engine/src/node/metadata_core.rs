//! The metadata core after startup: serves controller requests and publishes metadata images to all cores.

use crate::metadata::NewImage;
use crate::quorum::Quorum;
use crate::shard::message::Request;
use crate::shard::storage::housekeeping::LOOK_INTERVAL;

use super::core::{Core, Message};

impl Core {
    /// Serves controller requests in order, in single-node mode, until the metadata log fails. Requests that are queued
    /// together share one commit and one image.
    pub(super) async fn serve_controller(&self, mut quorum: Quorum) {
        loop {
            let queued = async {
                let all = || Some(self.0.controls.take()).filter(|queued| !queued.is_empty());
                Some(self.0.control_bell.until(all).await)
            };
            let look = async {
                self.0.io.sleep(LOOK_INTERVAL).await;
                None
            };
            let Some(queued) = futures_lite::future::or(queued, look).await else {
                if quorum.is_there() {
                    continue;
                }
                self.0.failure.set("metadata log files were deleted while the broker was running".to_owned());
                return;
            };
            let (askers, requests): (Vec<_>, Vec<_>) =
                queued.into_iter().map(|(from, token, request)| ((from, token), request)).unzip();
            let (replies, image) = quorum.handle_all(requests).await;
            if quorum.has_failed() {
                self.0.failure.set("a write to the metadata log failed".to_owned());
                return;
            }
            if let Some(image) = image {
                self.publish(image).await;
            }
            assert_eq!(askers.len(), replies.len(), "the controller must return one reply per request");
            for ((from, token), reply) in askers.into_iter().zip(replies) {
                self.send(from, Message::ControlReply(token, reply));
            }
        }
    }

    /// Applies a metadata image on every shard, and only then makes it visible to clients.
    pub(super) async fn publish(&self, (image, delta): NewImage) {
        let (old, new) = (self.image().offset, image.offset);
        assert!(new >= old, "the published metadata offset decreased from {old} to {new}");
        self.ask_all(|| Request::Apply(image.clone(), delta.clone())).await;
        *self.0.shown.borrow_mut() = image.clone();
        self.ask_all(|| Request::Show(image.clone())).await;
    }

    async fn ask_all(&self, request: impl Fn() -> Request) {
        let asked: Vec<_> = (0..self.shards()).map(|shard| self.request(shard, request())).collect();
        for reply in asked {
            reply.await;
        }
    }
}
