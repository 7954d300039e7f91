//! The metadata core when the broker runs: requests to the controller, and images for all cores.

use crate::metadata::NewImage;
use crate::quorum::Quorum;
use crate::shard::message::Request;
use crate::shard::storage::housekeeping::LOOK_INTERVAL;

use super::core::{Core, Message};

impl Core {
    /// Serves the controller's requests in their order, for ever. Those that have come meanwhile share a commit and an image.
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
                self.0.failure.set("files of the metadata log were removed under this broker".to_owned());
                return;
            };
            let (askers, requests): (Vec<_>, Vec<_>) =
                queued.into_iter().map(|(from, token, request)| ((from, token), request)).unzip();
            let (replies, image) = quorum.handle_all(requests).await;
            if quorum.has_failed() {
                self.0.failure.set("a write of the metadata log failed".to_owned());
                return;
            }
            if let Some(image) = image {
                self.publish(image).await;
            }
            assert_eq!(askers.len(), replies.len(), "each request has its reply");
            for ((from, token), reply) in askers.into_iter().zip(replies) {
                self.send(from, Message::ControlReply(token, reply));
            }
        }
    }

    /// Puts the image in force on every core, and then shows it to clients.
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
