//! The main loop of the thread dedicated to cluster metadata, called the "metadata core". It runs the node's member of
//! the controller quorum, forwards the other threads' controller requests to it, and publishes its metadata images.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_control::controller::sessions::SessionTiming;
use engine_control::quorum::METADATA_DIRECTORY;
use engine_control::quorum::member::{Member, MemberConfig, MemberError};
use engine_metadata::{MetadataImage, NewImage, features};
use engine_runtime::io::{Class, YieldBudget};
use engine_runtime::limits::max_unauthenticated_peers;
use engine_runtime::link::frame::Sender;
use engine_storage::shard::context::topic_patterns::COMPILE_PATTERN;
use engine_storage::shard::message::Request;
use futures_lite::future::{or, pending};
use wire::protocol::Uuid;

use super::core::{Core, Message};
use super::events::EventLog;
use super::{ChosenClusterId, NodeConfig, StartError, meta_properties};

/// The longest time for which an image that the shards are applying holds up Metadata requests. A hung disk can keep a
/// shard from finishing.
const MAX_PUBLICATION_WAIT: Duration = Duration::from_secs(3);

impl NodeConfig {
    fn member_config(
        &self,
        data_dir: &Path,
        cluster_id: Option<ChosenClusterId>,
        directory_alias: Option<Uuid>,
    ) -> MemberConfig {
        let cluster = self.cluster.as_ref();
        MemberConfig {
            directory: data_dir.join(METADATA_DIRECTORY),
            controllers: cluster.map(|cluster| cluster.controllers.clone()).unwrap_or_default(),
            cluster_id,
            bootstrap_servers: cluster.map(|cluster| cluster.bootstrap_servers.clone()).unwrap_or_default(),
            initial_records: self.initial_records.clone(),
            directory_alias,
            listen: cluster.map(|cluster| cluster.listen),
            trust: cluster.map(|cluster| cluster.trust.clone()).unwrap_or_default(),
            settings: self.settings.clone(),
            timing: SessionTiming::from_settings(&self.settings),
            limits: self.limits(),
            compile_pattern: COMPILE_PATTERN,
            max_unauthenticated: max_unauthenticated_peers(self.descriptors.unwrap_or(usize::MAX)),
            snapshot_after_bytes: self.snapshot_after_bytes,
        }
    }
}

impl Core {
    /// Starts the task through which this node takes part in the controller quorum, and waits until the node has formed
    /// or joined a cluster.
    pub(super) async fn join(
        &self,
        data_dir: &Path,
        cluster_id: Option<ChosenClusterId>,
    ) -> Result<(Rc<Member>, Sender), StartError> {
        assert!(self.0.member.borrow().is_none(), "a node must start only one quorum member");
        let member = Rc::<Member>::default();
        let directory_alias = meta_properties::directory_id(self.io(), data_dir).await;
        let config = self.config().member_config(data_dir, cluster_id, directory_alias);
        self.io().spawn(Class::Foreground, self.clone().run_member(member.clone(), config));
        self.0.member.replace(Some(member.clone()));
        let joined = self.unless_expelled(member.joined()).await?;
        Ok((member, joined.sender))
    }

    /// Runs `member`, and records the reason when it stops. Only its disk can stop a single node that has started.
    async fn run_member(self, member: Rc<Member>, config: MemberConfig) {
        let result = member.clone().run(self.io().clone(), config).await;
        let error = result.expect_err("the quorum member must run until it fails");
        match (&self.config().cluster, &error) {
            (None, _) if member.is_publishing() => {
                return self.0.failure.set(format!("cannot write the metadata log: {error}"));
            }
            (Some(_), MemberError::Failed(_)) => {
                tracing::error!("fatal error ({error}); this node stops acknowledging writes and will exit");
            }
            _ => {}
        }
        self.0.expelled.replace(Some(error));
        self.0.expelled_notify.notify();
    }

    /// Awaits `work`, unless the quorum member stops first.
    pub(super) async fn unless_expelled<T>(&self, work: impl Future<Output = T>) -> Result<T, StartError> {
        or(async { Ok(work.await) }, async { Err(StartError::Expelled(self.expelled().await)) }).await
    }

    /// Relays between `member`, this node's participant in the controller quorum, and the threads that own partitions.
    /// Publishes new metadata images to those threads, and forwards their controller requests to `member`. Never
    /// returns.
    pub(super) async fn serve_member(&self, member: Rc<Member>, data_dir: PathBuf, has_stopped_cleanly: bool) {
        let events = EventLog::new(self.io(), self.config().node_id, has_stopped_cleanly);
        let cluster = async {
            match self.config().cluster {
                Some(_) => self.serve_cluster(&member, &data_dir, &events).await,
                None => pending().await,
            }
        };
        let publish = async {
            loop {
                let (before, (image, delta)) = (self.image(), member.next_image().await);
                self.publish((image.clone(), delta.clone())).await;
                member.on_published(image.offset);
                let unclean_elections = events.record(&before, &image, &delta, &YieldBudget::new(self.io())).await;
                if member.is_active() {
                    self.io().stats().replication.unclean_elections.add(unclean_elections as u64);
                }
            }
        };
        let forward = async {
            loop {
                let (from, token, request) =
                    self.0.control_notify.wait_until(|| self.0.controls.borrow_mut().pop_front()).await;
                let core = self.clone();
                let reply = member.request(self.io(), request);
                self.io().spawn(Class::Foreground, async move {
                    let reply = reply.await.expect("the quorum member must reply to every controller request");
                    core.send(from, Message::ControlReply(token, reply));
                });
            }
        };
        or(or(or(publish, forward), member.report_load(async || self.load_report().await)), cluster).await
    }

    /// Applies a metadata image on every shard, and only then makes it visible to clients.
    ///
    /// A shard fails the requests of a deleted or moved partition as soon as it applies the image. Such an image is
    /// therefore announced first, for [`Core::wait_for_announced_image`].
    async fn publish(&self, (image, delta): NewImage) {
        let (old, new) = (self.image().offset, image.offset);
        assert!(new >= old, "the published metadata offset decreased from {old} to {new}");
        let mut announcements = Vec::new();
        if delta.topics.iter().any(|id| self.image().topics.contains_key(id)) {
            let announce = async move |core: Core| core.0.announced_image.set((new, core.io().now()));
            announcements.extend((0..self.config().metadata_core()).map(|to| self.call(to, announce)));
        }
        let apply = |shard| self.request(shard, Request::Apply(image.clone(), delta.clone()));
        for applied in Vec::from_iter((0..self.shards()).map(apply)) {
            applied.await;
        }
        *self.0.published.borrow_mut() = image.clone().into();
        let show = |to| {
            let image = image.clone();
            self.call(to, async move |core: Core| core.show(image))
        };
        for call in Vec::from_iter((0..self.config().metadata_core()).map(show)).into_iter().chain(announcements) {
            call.await;
        }
        self.io().stats().replication.finalized_version.set(features::version(&image).level().into());
    }

    /// Makes `image` visible to the clients of this core.
    fn show(&self, image: Arc<MetadataImage>) {
        let is_applied = self.0.shard.borrow().as_ref().is_none_or(|it| image.offset <= it.applied_image().offset);
        assert!(is_applied, "a metadata image must be applied before it is published");
        self.0.image_observer.get().inspect(|observe| observe(&image));
        *self.0.published.borrow_mut() = image.into();
        self.0.image_notify.notify();
    }

    /// Returns the controller's term in this node's metadata, and an offset at or before which that term has begun.
    /// Returns `None` if the node is stopping.
    pub async fn term_start(&self) -> Option<(u64, u64)> {
        let read = async |core: Core| core.0.member.borrow().as_ref().map(|member| member.term_start());
        self.call(self.config().metadata_core(), read).await?
    }

    /// Waits until this core's metadata explains the errors that the shards have returned so far.
    ///
    /// A client asks for metadata after such an error. If it still found a deleted topic, it could keep its position
    /// for a new topic of the same name.
    pub async fn wait_for_announced_image(&self) {
        let (offset, announced_at) = self.0.announced_image.get();
        let shown = self.0.image_notify.wait_until(|| (self.image().offset >= offset).then_some(()));
        self.io().timeout_at(announced_at + MAX_PUBLICATION_WAIT, shown).await;
    }
}
