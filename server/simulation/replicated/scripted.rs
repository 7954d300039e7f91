//! A blocking client for scripted cluster scenarios.

use std::rc::Rc;

use engine_runtime::io::sim::CrashKind;

use super::known::{Record, TopicPartition};
use super::load::{self, Clients};
use super::{Router, ms};
use crate::cluster::{Broker, Cluster};
use crate::connection::ConnectionLost;

pub(super) const TOPIC_RESOURCE: i8 = 2;
pub(super) const BROKER_RESOURCE: i8 = 4;

/// The only client of a partition.
pub(super) struct ScenarioClient<'a> {
    pub cluster: &'a Cluster,
    pub clients: &'a Rc<Clients>,
    pub partition_id: TopicPartition,
}

impl ScenarioClient<'_> {
    /// Retries `act` until it succeeds. Panics after 60 s of virtual time.
    pub(super) fn retry<T: 'static>(
        &self,
        act: impl AsyncFn(&Clients, &mut Router, TopicPartition) -> Result<T, ConnectionLost> + 'static,
    ) -> T {
        let (clients, partition_id) = (self.clients.clone(), self.partition_id);
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let (mut router, deadline) = (clients.router(io.clone(), 0), io.now() + ms(60_000));
            loop {
                if let Ok(result) = act(&clients, &mut router, partition_id).await {
                    return result;
                }
                assert!(io.now() < deadline, "retries timed out: {:?}", router.partition(partition_id));
                router.back_off().await;
            }
        })
    }

    pub(super) fn produce(&self, records: Vec<Record>) {
        self.retry(async move |clients, router, partition_id| {
            let batch = load::batch_of(&router.io, &records, (-1, -1, -1), false);
            load::send(clients, router, partition_id, &mut [(records.clone(), batch)].into()).await
        });
    }

    /// Reassigns the partition and waits until the first of `replicas` leads and the ISR has `in_sync` members.
    pub(super) fn move_to(&self, replicas: &'static [i32], in_sync: usize) {
        self.retry(async move |_, router, partition_id| {
            let observed = router.partition(partition_id)?;
            if observed.replicas != replicas {
                return load::reassign(router, partition_id, Some(replicas.to_vec())).await.and(Err(ConnectionLost));
            }
            if observed.leader != replicas[0] {
                return load::elect_preferred(router).await.and(Err(ConnectionLost));
            }
            (observed.isr.len() == in_sync).then_some(()).ok_or(ConnectionLost)
        });
    }

    pub(super) fn set_config(
        &self,
        resource_type: i8,
        resource: &'static str,
        name: &'static str,
        value: &'static str,
    ) {
        self.retry(async move |_, router, _| load::set_config(router, resource_type, resource, name, value).await);
    }

    /// Requests a reassignment and a preferred leader election without waiting for them to finish.
    pub(super) fn request_replicas(&self, replicas: Vec<i32>) {
        self.retry(async move |_, router, partition_id| {
            load::reassign(router, partition_id, Some(replicas.clone())).await?;
            load::elect_preferred(router).await
        });
    }

    /// Returns whether the controller node reports a leader that is running.
    pub(super) fn has_leader(&self) -> bool {
        let (clients, partition_id) = (self.clients.clone(), self.partition_id);
        let leader = self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let mut router = clients.router(io, 0);
            router.refresh_from(1).await.and_then(|()| router.partition(partition_id)).map(|observed| observed.leader)
        });
        self.cluster.brokers().iter().any(|it| it.is_running() && leader.as_ref().ok() == Some(&it.node_id))
    }

    pub(super) fn kill(&self, broker: &Broker) {
        self.cluster.world.crash(broker.broker, CrashKind::Kill);
    }
}
