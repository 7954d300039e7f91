//! The identity and connection state of a client.

use std::cell::{Cell, OnceCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::io::Instant;
use engine::io::local::Bell;
use engine::metadata::acls::Subject;
use engine::metadata::brokers::EndpointType;
use futures_lite::future;

use crate::security::audit::Who;
use crate::security::listener::Listener;
use crate::security::principal::{ANONYMOUS, principal_of, user_of};
use crate::security::sasl::Identity;

/// Whether a client can still send requests and receive responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// The client can send requests and receive responses.
    Here,
    /// The client will send no more requests but can still receive responses. Requests waiting for new records may
    /// return early.
    Leaving,
    /// The client can no longer receive responses.
    Gone,
}

/// The client at the other end of a connection.
pub struct Client {
    /// The client's principal, `User:name`, set on authentication.
    principal: OnceCell<Rc<str>>,
    is_by_token: Cell<bool>,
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
    /// Identifies the connection within its core. Ids are never reused.
    pub number: u64,
    /// Checksum of the partitions and offsets for which the client was last redirected to a preferred read replica.
    pub sent_away: Cell<u32>,
    /// Whether the client has ever fetched records on this connection.
    pub is_consumer: Cell<bool>,
    /// When one of the client's requests started waiting for large-response memory; `None` if none is waiting.
    pub starves_since: Cell<Option<Instant>>,
    presence: Cell<Presence>,
    changed: Bell,
}

impl Client {
    /// Creates the unauthenticated client of a new connection.
    pub fn new(peer: SocketAddr, listener: Arc<Listener>, number: u64) -> Client {
        let address = peer.ip().to_canonical();
        Client {
            principal: OnceCell::new(),
            is_by_token: Cell::new(false),
            session_end: Cell::new(None),
            address,
            host: address.to_string(),
            peer,
            listener,
            number,
            sent_away: Cell::new(0),
            is_consumer: Cell::new(false),
            starves_since: Cell::new(None),
            presence: Cell::new(Presence::Here),
            changed: Bell::default(),
        }
    }

    /// Records the client's identity after authentication or re-authentication. The user must not change.
    pub fn know(&self, identity: Identity) {
        self.principal.get_or_init(|| principal_of(&identity.user).into());
        assert_eq!(self.user(), identity.user, "a connection's user never changes");
        self.is_by_token.set(identity.is_by_token);
    }

    /// Returns the user name, or `None` before authentication.
    pub fn known_user(&self) -> Option<&str> {
        self.principal.get().map(|principal| user_of(principal))
    }

    /// Returns the user name, or `ANONYMOUS` before authentication.
    pub fn user(&self) -> &str {
        self.known_user().unwrap_or(ANONYMOUS)
    }

    /// Returns true if the client authenticated with a delegation token.
    pub fn is_by_token(&self) -> bool {
        self.is_by_token.get()
    }

    /// Returns the deadline for a request that waits for records: `max_wait_ms` after `now`, or the end of the SASL
    /// session if that is earlier.
    pub fn waits_until(&self, now: Instant, max_wait_ms: i32) -> Instant {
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

    /// Returns the principal and host to match against ACLs.
    pub fn subject(&self) -> Subject<'_> {
        Subject { principal: self.principal(), host: &self.host }
    }

    /// Returns the client's description for the audit log.
    pub fn who(&self) -> Who<'_> {
        Who { principal: self.principal.get().map(Rc::as_ref), peer: self.peer, listener: self.listener.config.name() }
    }

    /// Returns whether the client connected to a broker listener or a controller listener.
    pub fn endpoint_type(&self) -> EndpointType {
        self.listener.config.endpoint_type
    }

    /// Returns the state of the client's connection.
    pub fn presence(&self) -> Presence {
        self.presence.get()
    }

    /// Advances the connection state and wakes waiting tasks. A change to an earlier state is ignored.
    pub fn go(&self, presence: Presence) {
        if presence > self.presence.get() {
            self.presence.set(presence);
            self.changed.ring();
        }
    }

    /// Returns true if the client will send no more requests.
    pub fn has_left(&self) -> bool {
        self.presence.get() >= Presence::Leaving
    }

    /// Awaits `wait`, or cancels it and returns `None` once the client starts closing the connection.
    pub async fn unless_it_leaves<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let left = async {
            self.left().await;
            None
        };
        future::or(left, async { Some(wait.await) }).await
    }

    /// Waits until the client will send no more requests.
    pub async fn left(&self) {
        self.changed.until(|| self.has_left().then_some(())).await;
    }

    /// Waits until the client can no longer receive responses.
    pub async fn gone(&self) {
        self.changed.until(|| (self.presence.get() == Presence::Gone).then_some(())).await;
    }
}
