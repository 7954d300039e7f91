//! A blocking client for scripted cluster scenarios.

use std::rc::Rc;

use engine::io::sim::CrashKind;
use engine::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};

use super::known::{Place, Record};
use super::load::{self, Clients};
use super::{Router, ms};
use crate::cluster::{Broker, Cluster};
use crate::connection::Lost;

pub(super) const TOPIC_RESOURCE: i8 = 2;
pub(super) const BROKER_RESOURCE: i8 = 4;

/// The only client of a partition.
pub(super) struct Client<'a> {
    pub cluster: &'a Cluster,
    pub clients: &'a Rc<Clients>,
    pub place: Place,
}

impl Client<'_> {
    /// Retries `act` until it succeeds. Panics after 60 s of virtual time.
    pub(super) fn insist(&self, act: impl AsyncFn(&Clients, &mut Router, Place) -> Result<(), Lost> + 'static) {
        let (clients, place) = (self.clients.clone(), self.place);
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let (mut router, deadline) = (clients.router(io.clone(), 0), io.now() + ms(60_000));
            while act(&clients, &mut router, place).await.is_err() {
                assert!(io.now() < deadline, "retries timed out: {:?}", router.of(place));
                router.back_off().await;
            }
        });
    }

    pub(super) fn put(&self, records: Vec<Record>) {
        self.insist(async move |clients, router, place| {
            let batch = load::batch_of(&router.io, &records, (-1, -1, -1), false);
            load::send(clients, router, place, &mut [(records.clone(), batch)].into()).await
        });
    }

    /// Reassigns the partition and waits until the first of `replicas` leads and the ISR has `in_sync` members.
    pub(super) fn move_to(&self, replicas: &'static [i32], in_sync: usize) {
        self.insist(async move |_, router, place| {
            let shown = router.of(place)?;
            if shown.replicas != replicas {
                return load::reassign(router, place, Some(replicas.to_vec())).await.and(Err(Lost));
            }
            if shown.leader != replicas[0] {
                return load::elect_preferred(router).await.and(Err(Lost));
            }
            (shown.isr.len() == in_sync).then_some(()).ok_or(Lost)
        });
    }

    pub(super) fn set(&self, resource_type: i8, resource: &'static str, name: &'static str, value: &'static str) {
        self.insist(async move |_, router, _| {
            let configs = vec![AlterableConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
            let resources = vec![AlterConfigsResource { resource_type, resource_name: resource.into(), configs }];
            let answer = router.ask_any(IncrementalAlterConfigsRequest { resources, validate_only: false }, 1).await?;
            let told: IncrementalAlterConfigsResponse<'_> = answer.message();
            (told.responses[0].error_code == 0).then_some(()).ok_or(Lost)
        });
    }

    /// Requests a reassignment and a preferred leader election without waiting for them to finish.
    pub(super) fn wish(&self, replicas: Vec<i32>) {
        self.insist(async move |_, router, place| {
            load::reassign(router, place, Some(replicas.clone())).await?;
            load::elect_preferred(router).await
        });
    }

    /// Returns whether the controller node reports a leader that is running.
    pub(super) fn has_leader(&self) -> bool {
        let (clients, place) = (self.clients.clone(), self.place);
        let leader = self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let mut router = clients.router(io, 0);
            router.refresh_from(1).await.and_then(|()| router.of(place)).map(|shown| shown.leader)
        });
        self.cluster.brokers().iter().any(|it| it.is_running() && leader.as_ref().ok() == Some(&it.node_id))
    }

    pub(super) fn kill(&self, broker: &Broker) {
        self.cluster.world.crash(broker.broker, CrashKind::Kill);
    }
}
