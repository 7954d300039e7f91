//! The task by which each serving core publishes its part of the node's statistics.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_runtime::io::YieldBudget;
use engine_runtime::memory::{Class, Reservation};
use wire::protocol::Uuid;

use crate::broker::Broker;
use crate::connection::Connections;
use crate::security::audit::truncate_text;
use crate::stats::clients::SharedQuery;
use crate::stats::ranking::Ranking;
use crate::stats::report::{ClientReport, Traffic};
use crate::stats::topics::MetricsOptions;

/// The partitions or topics that a core publishes between two yields. That takes about 0.1 ms.
const STEP: usize = 128;
/// The rounds for which traffic waits for the first sample of its topic, which another core may have to take.
const MAX_UNKNOWN_ROUNDS: u32 = 10;

/// The memory that sampling adds to a partition: its state between two samples, and its entry in the list of changes.
const SAMPLE_BYTES: usize = 64;

/// Publishes one core's statistics.
pub struct Publisher {
    broker: Rc<Broker>,
    connections: Rc<Connections>,
    /// The generation of partition rows for which this core has sampled all of its partitions.
    row_generation: u64,
    /// The traffic of topics that are not in the table, and the rounds that it has waited.
    unknown: BTreeMap<Uuid, (Traffic, u32)>,
    /// The memory for sampling this core's partitions, and its share of the table and of the controller's replies.
    memory: Reservation,
    /// This core's part of the memory of the HTTP server.
    http_memory: Reservation,
}

impl Publisher {
    /// Task that publishes whenever the core is signalled: once per second, and for each query. Never returns.
    pub async fn run(broker: Rc<Broker>, connections: Rc<Connections>) {
        let (core, config) = (broker.core.clone(), broker.config.clone());
        let [memory, http_memory] =
            [Class::Partitions, Class::Http].map(|it| core.memory_budget().empty_reservation(it));
        let mut publisher =
            Publisher { broker, connections, row_generation: 0, unknown: BTreeMap::new(), memory, http_memory };
        loop {
            let seen = core.signals().generation();
            let queries = config.shared.queries.unanswered_by(core.io().core());
            publisher.http_memory.force_resize(config.shared.http_memory.recent_peak() / config.node.serving_cores());
            publisher.publish_partitions().await;
            publisher.publish_traffic().await;
            for query in queries {
                publisher.answer(&query).await;
            }
            core.signals().notified_since(seen).await;
        }
    }

    async fn publish_partitions(&mut self) {
        let (io, shared) = (self.broker.io(), &self.broker.config.shared);
        if io.core() == 0 {
            let image = self.broker.image();
            let options = MetricsOptions::new(&image.broker_values(self.broker.settings()));
            shared.topics.with(io, |table| table.configure(options)).await;
            shared.set_image(image.share());
        }
        let Some(sampler) = self.broker.core.partition_sampler() else { return };
        let (generation, bytes) = shared.topics.with(io, |table| (table.row_generation(), table.memory_bytes())).await;
        let reply_bytes: i64 = shared.core_stats().iter().map(|core| core.replication.cached_reply_bytes.get()).sum();
        let share_bytes = (bytes + reply_bytes as usize) / self.broker.core.shards();
        self.memory.force_resize(share_bytes + io.stats().partitions.get() as usize * SAMPLE_BYTES);
        if std::mem::replace(&mut self.row_generation, generation) != generation {
            sampler.request_all().await;
        }
        // Partitions that change in the meantime wait for the next round.
        let pending = sampler.pending();
        for done in (0..pending).step_by(STEP) {
            let (samples, now) = (sampler.take(STEP.min(pending - done)), io.now());
            shared.topics.with(io, |table| samples.iter().for_each(|sample| table.apply(sample, now))).await;
            io.yield_now().await;
        }
    }

    async fn publish_traffic(&mut self) {
        let (io, shared) = (self.broker.io(), &self.broker.config.shared);
        let fresh = self.broker.traffic.take().into_iter().map(|(topic, traffic)| (topic, (traffic, 0)));
        let mut entries = std::mem::take(&mut self.unknown).into_iter().chain(fresh).peekable();
        while entries.peek().is_some() {
            let step = shared.topics.with(io, |table| {
                for (topic, (traffic, rounds)) in entries.by_ref().take(STEP) {
                    match table.contains(topic) || rounds == MAX_UNKNOWN_ROUNDS {
                        true => table.add(topic, traffic),
                        false => self.unknown.entry(topic).or_insert((Traffic::default(), rounds + 1)).0 += traffic,
                    }
                }
            });
            step.await;
            io.yield_now().await;
        }
    }

    async fn answer(&self, query: &SharedQuery) {
        let (io, clients) = (self.broker.io(), self.connections.clients());
        let (yield_budget, now, mut ranking) = (YieldBudget::new(io), io.now(), Ranking::new(query.lock().max_clients));
        crate::stats::record_heartbeat(io);
        self.broker.core.publish_stats();
        io.stats().connections.open.set(clients.len() as i64);
        for client in clients.iter().filter(|client| client.authenticated_user().is_some()) {
            yield_budget.spend(1).await;
            ranking.add(client.stats.recent_rate(now), client);
        }
        let (busiest, omitted) = ranking.take();
        for (rate, client) in busiest {
            yield_budget.spend(2).await;
            let report = ClientReport {
                core: io.core(),
                connection_id: client.connection_id,
                principal: truncate_text(client.principal()).to_owned(),
                address: client.peer.to_string(),
                listener: client.listener.config.name().to_owned(),
                ..client.stats.report(now)
            };
            query.lock().clients.add(rate, report);
        }
        let mut query = query.lock();
        query.clients.add_omitted(omitted);
        query.missing.remove(&io.core());
    }
}
