//! The identity and connection state of a client.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_coordinator::fetching::FetchPartitions;
use engine_metadata::acls::{Subject, UserGroups};
use engine_metadata::brokers::EndpointType;
use engine_runtime::io::Instant;
use engine_runtime::io::local::Notify;
use engine_runtime::memory::{Class, Loan, MemoryBudget, Reservation};
use futures_lite::future;

use crate::consumer_pace::ConsumerPace;
use crate::security::audit::Actor;
use crate::security::listener::Listener;
use crate::security::principal::{ANONYMOUS, principal_of, user_of};
use crate::security::sasl::Identity;
use crate::stats::clients::ClientStats;
use crate::verified_partitions::VerifiedPartitions;

/// Whether a client can still send requests and receive responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientState {
    /// The client can send requests and receive responses.
    Connected,
    /// The client will send no more requests but can still receive responses. Requests waiting for new records may
    /// return early.
    Closing,
    /// The client can no longer receive responses.
    Disconnected,
}

/// The client at the other end of a connection.
pub struct Client {
    /// The client's principal, `User:name`, set on authentication.
    principal: OnceCell<Rc<str>>,
    /// The user's groups with their memory, if there are any. They never change during a request, because a
    /// re-authentication waits for all earlier requests.
    groups: RefCell<Option<Box<(UserGroups, Reservation)>>>,
    groups_epoch: Cell<u32>,
    is_token_authenticated: Cell<bool>,
    /// When the SASL session expires unless the client re-authenticates; `None` if it never expires.
    pub session_end: Cell<Option<Instant>>,
    /// The client's IP address, in canonical form.
    pub address: IpAddr,
    /// The client's IP address as a string, for matching ACL hosts.
    pub host: String,
    /// The remote socket address of the connection.
    pub peer: SocketAddr,
    /// The listener that accepted the connection.
    pub listener: Arc<Listener>,
    /// The id of the node whose HTTP API has opened the connection for its caller.
    gateway: Option<i32>,
    /// Identifies the connection within its core. Ids are never reused.
    pub connection_id: u64,
    /// Checksum of the partitions and offsets in the client's last Fetch that was redirected to a preferred read
    /// replica.
    ///
    /// It detects a redirect that did not work. If the client asks this leader for the same offsets again, the leader
    /// serves them itself.
    pub last_redirect: Cell<u32>,
    /// The partitions of the latest Fetch request without a session, and the memory for them. The next such request reads
    /// only those that have changed.
    pub last_partitions: Cell<Option<Box<(FetchPartitions, Loan)>>>,
    /// The partitions in which the transaction of the connection's producer has been verified.
    pub(crate) verified_partitions: Cell<Option<Box<VerifiedPartitions>>>,
    /// Whether the client has ever fetched records on this connection.
    pub is_consumer: Cell<bool>,
    /// How fast the client takes fetched records.
    pub pace: ConsumerPace,
    /// When one of the client's requests started waiting for memory to hold a large response; `None` if none is
    /// waiting.
    pub starved_since: Cell<Option<Instant>>,
    /// The traffic of the connection.
    pub stats: ClientStats,
    state: Cell<ClientState>,
    changed: Notify,
}

impl Client {
    /// Creates the unauthenticated client of a new connection.
    pub fn new(
        peer: SocketAddr,
        listener: Arc<Listener>,
        gateway: Option<i32>,
        connection_id: u64,
        now: Instant,
    ) -> Client {
        let address = peer.ip().to_canonical();
        Client {
            principal: OnceCell::new(),
            groups: RefCell::new(None),
            groups_epoch: Cell::new(0),
            is_token_authenticated: Cell::new(false),
            session_end: Cell::new(None),
            address,
            host: address.to_string(),
            peer,
            listener,
            gateway,
            connection_id,
            last_redirect: Cell::new(0),
            last_partitions: Cell::new(None),
            verified_partitions: Cell::new(None),
            is_consumer: Cell::new(false),
            pace: ConsumerPace::default(),
            starved_since: Cell::new(None),
            stats: ClientStats::new(now),
            state: Cell::new(ClientState::Connected),
            changed: Notify::default(),
        }
    }

    /// Records the client's identity after authentication or re-authentication. A client must re-authenticate as the
    /// same user, but its groups may change. They are charged to `budget`.
    pub fn set_identity(&self, identity: Identity, budget: &MemoryBudget) {
        self.principal.get_or_init(|| principal_of(&identity.user).into());
        assert_eq!(self.user(), identity.user, "a connection's user never changes");
        self.is_token_authenticated.set(identity.is_token_authenticated);
        if identity.groups != self.groups() {
            let mut memory = budget.empty_reservation(Class::Connections);
            memory.force_resize(identity.groups.bytes());
            self.groups.replace((!identity.groups.is_empty()).then(|| Box::new((identity.groups, memory))));
            self.groups_epoch.update(|epoch| epoch + 1);
        }
    }

    /// Returns the groups of the latest authentication.
    pub fn groups(&self) -> UserGroups {
        self.groups.borrow().as_ref().map(|it| it.0.clone()).unwrap_or_default()
    }

    /// Returns a number that increases whenever the groups change. A remembered authorization must not outlive it.
    pub fn groups_epoch(&self) -> u32 {
        self.groups_epoch.get()
    }

    /// Returns the user name, or `None` before authentication.
    pub fn authenticated_user(&self) -> Option<&str> {
        self.principal.get().map(|principal| user_of(principal))
    }

    /// Returns the user name, or `ANONYMOUS` before authentication.
    pub fn user(&self) -> &str {
        self.authenticated_user().unwrap_or(ANONYMOUS)
    }

    /// Returns true if the client authenticated with a delegation token.
    pub fn is_token_authenticated(&self) -> bool {
        self.is_token_authenticated.get()
    }

    /// Forgets the fetched and the verified partitions. The next request that needs them builds them again.
    pub(crate) fn clear_caches(&self) {
        self.last_partitions.set(None);
        self.verified_partitions.set(None);
    }

    /// Returns the deadline for a request that waits for records: `max_wait_ms` after `now`, or the end of the SASL
    /// session if that is earlier.
    pub fn fetch_deadline(&self, now: Instant, max_wait_ms: i32) -> Instant {
        let wanted = now + Duration::from_millis(u64::try_from(max_wait_ms).unwrap_or(0));
        self.session_end.get().map_or(wanted, |end| end.min(wanted))
    }

    /// Returns the client's principal, `User:name`.
    ///
    /// # Panics
    /// If the client has not authenticated. Authorization must never run before authentication.
    pub fn principal(&self) -> &Rc<str> {
        self.principal.get().expect("handlers only receive requests from authenticated clients")
    }

    /// Returns true if the HTTP server of a node has opened the connection.
    pub fn is_gateway(&self) -> bool {
        self.gateway.is_some()
    }

    /// Returns the principal and host to match against ACLs.
    pub fn subject(&self) -> Subject<'_> {
        Subject { principal: self.principal(), host: &self.host }
    }

    /// Returns the client's description for the audit log.
    pub fn audit_actor(&self) -> Actor<'_> {
        Actor {
            principal: self.principal.get().map(Rc::as_ref),
            peer: self.peer,
            listener: self.listener.config.name(),
            gateway: self.gateway,
        }
    }

    /// Returns whether the client connected to a broker listener or a controller listener.
    pub fn endpoint_type(&self) -> EndpointType {
        self.listener.config.endpoint_type
    }

    /// Returns the state of the client's connection.
    pub fn state(&self) -> ClientState {
        self.state.get()
    }

    /// Advances the connection state and wakes waiting tasks. A change to an earlier state is ignored.
    pub fn advance_state(&self, state: ClientState) {
        if state > self.state.get() {
            self.state.set(state);
            self.changed.notify();
        }
    }

    /// Returns true if the client will send no more requests.
    pub fn is_closing(&self) -> bool {
        self.state.get() >= ClientState::Closing
    }

    /// Awaits `wait`, or cancels it and returns `None` once the client starts closing the connection.
    // An `async fn` would hold one more copy of `wait`, in each waiting fetch.
    pub fn unless_closing<T>(&self, wait: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
        let closing = async {
            self.closing().await;
            None
        };
        future::or(closing, async { Some(wait.await) })
    }

    /// Waits until the client will send no more requests.
    pub async fn closing(&self) {
        self.changed.wait_until(|| self.is_closing().then_some(())).await;
    }

    /// Waits until the client can no longer receive responses.
    pub async fn disconnected(&self) {
        self.changed.wait_until(|| (self.state.get() == ClientState::Disconnected).then_some(())).await;
    }
}
