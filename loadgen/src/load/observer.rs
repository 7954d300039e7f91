//! Samples the statistics of the brokers during a run, each on a connection of its own.
//!
//! The responses are parsed only after the run, because the monitor shares its CPU with a load thread. The counters are
//! totals, so a long run can drop every second sample and lose only detail.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use engine_client::connection::Connection;
use engine_client::error::within;
use engine_client::{Broker, Client, metadata};
use engine_runtime::io::{Class, Instant, Io};

use super::{CHECK_INTERVAL, Plan};
use crate::brokers::Surveyed;
use crate::brokers::contention::OwnLoad;
use crate::brokers::stats::{self, NodeStats};
use crate::brokers::usage::{self, Samples};
use crate::result::ClusterLoad;

/// A run has about this many samples, unless their interval would be outside of the next two limits.
const TYPICAL_SAMPLES: u32 = 12;
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The most samples that are kept of one broker.
const MAX_SAMPLES: usize = 240;
/// How long a broker may take to respond before the observer looks for it again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the report waits for the last samples.
const LAST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Observer {
    io: Io,
    brokers: Vec<Rc<Observed>>,
    /// Whether `brokers` are all those of the cluster.
    has_all: bool,
}

/// The brokers' own account of a run.
pub(super) struct Observations {
    pub(super) load: Option<ClusterLoad>,
    /// The CPU seconds of all brokers per second. `None` unless every broker reports them.
    pub(super) cores: Option<f64>,
    /// A sentence about each broker whose disk was full at any time.
    pub(super) full_disks: Vec<String>,
}

struct Observed {
    node_id: i32,
    /// The name and the address before the run.
    broker: Broker,
    host: IpAddr,
    /// The time of each response in seconds since the start, and its body.
    responses: RefCell<Vec<(f64, Vec<u8>)>>,
    /// The next sample is the last.
    is_stopping: Cell<bool>,
    is_done: Cell<bool>,
}

impl Observer {
    /// Takes samples from `start` on.
    pub(super) fn start(io: &Io, plan: &Plan, start: Instant) -> Observer {
        let client = Client::new(io.clone(), plan.cluster.clone());
        let interval = ((plan.warmup + plan.duration) / TYPICAL_SAMPLES).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let observe = |(it, stats): (&Surveyed, &NodeStats)| {
            let (responses, is_stopping, is_done) = Default::default();
            let observed = Rc::new(Observed {
                node_id: stats.node_id,
                broker: it.broker.clone(),
                host: it.address.ip(),
                responses,
                is_stopping,
                is_done,
            });
            io.spawn(Class::Foreground, observed.clone().sample(client.clone(), start, interval));
            observed
        };
        let brokers = Vec::from_iter(plan.survey.with_stats().map(observe));
        Observer { io: io.clone(), has_all: brokers.len() >= plan.cluster.brokers().len().max(1), brokers }
    }

    /// Takes a last sample of each broker.
    pub(super) fn stop(&self) {
        self.brokers.iter().for_each(|broker| broker.is_stopping.set(true));
    }

    /// Returns the load during `measured`, which is in seconds since the start.
    pub(super) async fn finish(self, own: &OwnLoad, measured: Range<f64>) -> Observations {
        let deadline = self.io.now() + LAST_SAMPLE_TIMEOUT;
        while !self.brokers.iter().all(|broker| broker.is_done.get()) && self.io.now() < deadline {
            self.io.sleep(CHECK_INTERVAL / 5).await;
        }
        let parse = |observed: &Rc<Observed>| {
            let responses = observed.responses.take().into_iter();
            let taken = responses.filter_map(|(at, body)| Some((at, NodeStats::parse(&body).ok()?))).collect();
            Samples { host: observed.host, taken }
        };
        let brokers = Vec::from_iter(self.brokers.iter().map(parse));
        let full_disk = |samples: &Samples| samples.taken.iter().find_map(|(_, stats)| stats.describe_full_disk());
        let cores = brokers.iter().map(|samples| samples.cpu_share(&measured, |times| Some(times.process_us)));
        Observations {
            cores: if self.has_all { cores.sum() } else { None },
            load: usage::summarize(&brokers, own, measured),
            full_disks: brokers.iter().filter_map(full_disk).collect(),
        }
    }
}

impl Observed {
    /// After a failure, updates the list of brokers, because a restarted broker may advertise another address.
    async fn connect(&self, client: &Client) -> Option<Connection> {
        let broker = client.cluster.brokers().remove(&self.node_id).unwrap_or_else(|| self.broker.clone());
        let Ok(mut connection) = within(&client.io, RESPONSE_TIMEOUT, client.connect(&broker)).await else {
            drop(within(&client.io, RESPONSE_TIMEOUT, metadata::fetch(client, &[])).await);
            return None;
        };
        connection.timeout = RESPONSE_TIMEOUT;
        Some(connection)
    }

    /// A broker that fails has no samples until it returns. That is no failure of the run.
    async fn sample(self: Rc<Self>, client: Rc<Client>, start: Instant, mut interval: Duration) {
        let io = &client.io;
        let mut connection = None;
        let mut due = start;
        while !self.is_done.get() {
            while io.now() < due && !self.is_stopping.get() {
                io.sleep_until(due.min(io.now() + CHECK_INTERVAL)).await;
            }
            let is_last = self.is_stopping.get();
            if connection.is_none() {
                connection = self.connect(&client).await;
            }
            if let Some(mut open) = connection.take()
                && let Ok(body) = stats::request(&mut open).await
            {
                connection = Some(open);
                let mut responses = self.responses.borrow_mut();
                if responses.len() == MAX_SAMPLES {
                    *responses = responses.drain(..).step_by(2).collect();
                    interval *= 2;
                }
                responses.push((io.now().since(start).as_secs_f64(), body));
            }
            due = (due + interval).max(io.now() + interval / 2);
            self.is_done.set(is_last);
        }
    }
}
