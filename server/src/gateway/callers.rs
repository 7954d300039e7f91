//! The connections of each caller, and the limits on concurrent requests.
//!
//! Each request occupies a thread. Requests of different [`Workload`]s have separate limits, so that searches and
//! streams cannot delay a page. One caller gets at most half of each limit.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_STANDARD, Engine};
use corelog_broker::security::caller::{Caller, encode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::connector::{CallerConnector, LocalNode};
use crate::admin::ConnectionPool;
use crate::admin::clock::now;

/// A caller's connections are closed after this time without a request.
const IDLE_TIME: Duration = Duration::from_secs(30);
/// How long a request waits for others to finish.
const MAX_WAIT: Duration = Duration::from_secs(8);
/// Beyond this number of callers, those without a request in progress are forgotten at once.
const MAX_CALLERS: usize = 256;

/// A kind of request with its own limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    Ordinary,
    /// Reads records.
    Scan,
    /// Reads the details of all partitions, and observes the cluster for seconds.
    Explain,
    /// Sends server-sent events until the client disconnects.
    Stream,
    /// Has a large body. The request needs this permit before the body is read, in addition to that of its endpoint.
    Upload,
    /// Goes to the schema registry, and may wait for its parsers or its topic.
    Schemas,
}

impl Workload {
    const ALL: [Workload; 6] =
        [Workload::Ordinary, Workload::Scan, Workload::Explain, Workload::Stream, Workload::Upload, Workload::Schemas];

    /// Returns the most concurrent requests of all callers.
    fn limit(self) -> usize {
        match self {
            Workload::Ordinary | Workload::Schemas => 16,
            Workload::Scan | Workload::Explain | Workload::Upload => 4,
            Workload::Stream => 48,
        }
    }
}

type Limits = [Arc<Semaphore>; Workload::ALL.len()];

fn limits(divisor: usize) -> Limits {
    Workload::ALL.map(|workload| Arc::new(Semaphore::new(workload.limit() / divisor)))
}

struct CallerState {
    connections: Arc<ConnectionPool>,
    limits: Limits,
}

/// The user and the address of a caller, and a hash of its listener and its groups, which can be large. ACLs and quotas
/// can depend on nothing else.
pub(crate) type CallerKey = (Option<String>, IpAddr, String);

pub(crate) fn key_of(caller: &Caller) -> CallerKey {
    let hash = digest(&SHA256, &encode(&(&caller.listener, &caller.groups)));
    (caller.user.clone(), caller.peer.ip(), BASE64_STANDARD.encode(hash))
}

/// The callers that have recently sent a request.
pub(crate) struct Callers {
    node: Arc<LocalNode>,
    limits: Limits,
    /// With the time of the last request.
    states: Mutex<BTreeMap<CallerKey, (Arc<CallerState>, Instant)>>,
}

/// The permission to run one request.
pub(crate) struct Permit {
    state: Arc<CallerState>,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Permit {
    pub(crate) fn connections(&self) -> Arc<ConnectionPool> {
        self.state.connections.clone()
    }
}

impl Callers {
    pub(crate) fn new(node: Arc<LocalNode>) -> Callers {
        Callers { node, limits: limits(1), states: Mutex::default() }
    }

    /// Waits until a request of `caller` may run. Returns `None` if that takes too long.
    pub(crate) async fn admit(&self, caller: Caller, workload: Workload) -> Option<Permit> {
        let state = self.state_of(caller);
        let acquire = async {
            let own = state.limits[workload as usize].clone().acquire_owned().await.ok()?;
            Some([own, self.limits[workload as usize].clone().acquire_owned().await.ok()?])
        };
        let permits = tokio::time::timeout(MAX_WAIT, acquire).await.ok()??;
        Some(Permit { state, _permits: permits })
    }

    /// Closes the connections of the callers that have been idle for a while.
    pub(crate) fn close_idle(&self) {
        self.states().retain(|_, (state, used)| Arc::strong_count(state) > 1 || now() < *used + IDLE_TIME);
    }

    fn state_of(&self, caller: Caller) -> Arc<CallerState> {
        let mut states = self.states();
        if states.len() >= MAX_CALLERS {
            states.retain(|_, (state, _)| Arc::strong_count(state) > 1);
        }
        let (state, used) = states.entry(key_of(&caller)).or_insert_with(|| {
            let connector = CallerConnector { node: self.node.clone(), caller };
            let connections = ConnectionPool::new(vec![self.node.address()], connector);
            (Arc::new(CallerState { connections, limits: limits(2) }), now())
        });
        *used = now();
        state.clone()
    }

    fn states(&self) -> MutexGuard<'_, BTreeMap<CallerKey, (Arc<CallerState>, Instant)>> {
        self.states.lock().expect("the lock of the callers is not poisoned")
    }
}
