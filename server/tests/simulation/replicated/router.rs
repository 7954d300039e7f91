//! Routes a client's requests to partition leaders, coordinators and the controller.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use engine::io::Io;
use engine::protocol::messages::find_coordinator::{FindCoordinatorRequest, FindCoordinatorResponse};
use engine::protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use engine::protocol::{Request, Uuid};
use futures_lite::future::or;

use super::known::Place;
use super::ms;
use crate::chance::Chance;
use crate::connection::{Answer, Connection, Lost};

/// A partition's metadata as reported by one broker.
#[derive(Debug, Clone, Default)]
pub(super) struct Shown {
    pub topic_id: Uuid,
    pub leader: i32,
    pub epoch: i32,
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
}

pub(crate) struct Router {
    pub io: Io,
    pub chance: Chance,
    addresses: Vec<SocketAddr>,
    connections: BTreeMap<i32, Connection>,
    /// Cached metadata by (topic, partition). It comes from an arbitrary broker and may be stale.
    pub(super) shown: BTreeMap<(String, i32), Shown>,
    /// Cached node id of the group coordinator.
    coordinator: Option<i32>,
}

impl Router {
    pub(crate) fn new(io: Io, addresses: Vec<SocketAddr>, chance: Chance) -> Router {
        Router { io, chance, addresses, connections: BTreeMap::new(), shown: BTreeMap::new(), coordinator: None }
    }

    pub(super) fn any(&mut self) -> i32 {
        self.chance.between(1, self.addresses.len() as u64) as i32
    }

    /// Pipelines `requests` to `broker` and returns the responses. Times out after 3 s.
    pub(super) async fn ask_all<'a, R: Request<'a>>(
        &mut self,
        broker: i32,
        requests: &[R],
        version: i16,
    ) -> Result<Vec<Answer>, Lost> {
        let (known, address) =
            (self.connections.remove(&broker), *self.addresses.get((broker - 1) as usize).ok_or(Lost)?);
        let asked = async {
            let mut connection = match known {
                Some(connection) => connection,
                None => Connection::open(&self.io, address, 0).await?,
            };
            let mut answers = Vec::new();
            for request in requests {
                connection.send(request, version).await?;
            }
            for _ in requests {
                answers.push(connection.receive(R::API_KEY, version).await?);
            }
            Ok((connection, answers))
        };
        let late = async {
            self.io.sleep(ms(3_000)).await;
            Err(Lost)
        };
        let (connection, answers) = or(asked, late).await?;
        self.connections.insert(broker, connection);
        Ok(answers)
    }

    pub(super) async fn ask<'a, R: Request<'a>>(
        &mut self,
        broker: i32,
        request: R,
        version: i16,
    ) -> Result<Answer, Lost> {
        Ok(self.ask_all(broker, &[request], version).await?.remove(0))
    }

    pub(super) async fn ask_any<'a, R: Request<'a>>(&mut self, request: R, version: i16) -> Result<Answer, Lost> {
        let broker = self.any();
        self.ask(broker, request, version).await
    }

    /// Sleeps briefly and refreshes the metadata. Call after an error.
    pub(super) async fn back_off(&mut self) {
        self.io.sleep(ms(self.chance.between(5, 120))).await;
        self.refresh().await.ok();
    }

    pub(super) async fn refresh(&mut self) -> Result<(), Lost> {
        let broker = self.any();
        self.refresh_from(broker).await
    }

    pub(super) async fn refresh_from(&mut self, broker: i32) -> Result<(), Lost> {
        let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        let answer = self.ask(broker, request, 12).await?;
        self.shown.clear();
        for topic in answer.message::<MetadataResponse<'_>>().topics {
            for it in topic.partitions {
                let (replicas, isr) = (it.replica_nodes, it.isr_nodes);
                let shown =
                    Shown { topic_id: topic.topic_id, leader: it.leader_id, epoch: it.leader_epoch, replicas, isr };
                self.shown
                    .insert((topic.name.as_deref().expect("the topic has a name").to_owned(), it.partition_index), shown);
            }
        }
        Ok(())
    }

    pub(super) fn of(&self, (topic, index): Place) -> Result<Shown, Lost> {
        self.shown.get(&(topic.name().to_owned(), index)).cloned().ok_or(Lost)
    }

    /// Returns whether every partition has a leader and a full ISR, which implies that no reassignment is in progress.
    pub(super) fn is_whole(&self) -> bool {
        !self.shown.is_empty() && self.shown.values().all(|it| it.leader > 0 && it.isr.len() == it.replicas.len())
    }

    /// Sends a request to the group's coordinator. Error codes are not inspected, so the coordinator is looked up again
    /// at random intervals.
    pub(crate) async fn ask_coordinator<'a, R: Request<'a>>(
        &mut self,
        group: &str,
        request: &R,
        version: i16,
    ) -> Result<Answer, Lost> {
        let coordinator = match self.coordinator.take().filter(|_| !self.chance.one_in(8)) {
            Some(known) => known,
            None => self.coordinator(0, group).await?,
        };
        let mut answers = self.ask_all(coordinator, std::slice::from_ref(request), version).await?;
        self.coordinator = Some(coordinator);
        Ok(answers.remove(0))
    }

    /// Finds the coordinator of a group (`key_type` 0) or of a transactional id (1).
    pub(super) async fn coordinator(&mut self, key_type: i8, key: &str) -> Result<i32, Lost> {
        let answer =
            self.ask_any(FindCoordinatorRequest { key: key.into(), key_type, ..Default::default() }, 3).await?;
        Some(answer.message::<FindCoordinatorResponse<'_>>().node_id).filter(|id| *id > 0).ok_or(Lost)
    }
}
