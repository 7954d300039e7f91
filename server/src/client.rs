//! The client at the other end of a connection, and whether it still listens.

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

/// Whether anybody waits for answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// The client asks and listens.
    Here,
    /// The client asks nothing more: what waits for news may give up. Answers still reach it.
    Leaving,
    /// No answer reaches it.
    Gone,
}

/// Who is at the other end of a connection.
pub struct Client {
    /// Its principal, `User:name`, once it is known.
    principal: OnceCell<Rc<str>>,
    is_by_token: Cell<bool>,
    /// When it has to have authenticated again.
    pub session_end: Cell<Option<Instant>>,
    /// The address that it comes from.
    pub address: IpAddr,
    /// That address as ACLs write it.
    pub host: String,
    /// The other end of its connection.
    pub peer: SocketAddr,
    /// That by which it has come.
    pub listener: Arc<Listener>,
    /// The connection's number among those of the core; no two at any time have the same.
    pub number: u64,
    /// A checksum of the partitions and offsets with which it was last sent to followers.
    pub sent_away: Cell<u32>,
    /// Whether it was ever given records.
    pub is_consumer: Cell<bool>,
    /// Since when a request of it waits for the memory of large answers, if one does.
    pub starves_since: Cell<Option<Instant>>,
    presence: Cell<Presence>,
    changed: Bell,
}

impl Client {
    /// Someone who is not known yet, by a connection.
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

    /// It has shown who it is, for the first time or again.
    pub fn know(&self, identity: Identity) {
        self.principal.get_or_init(|| principal_of(&identity.user).into());
        assert_eq!(self.user(), identity.user, "a connection has one user");
        self.is_by_token.set(identity.is_by_token);
    }

    /// Its name, once it is known.
    pub fn known_user(&self) -> Option<&str> {
        self.principal.get().map(|principal| user_of(principal))
    }

    /// Its name, or until it is known that of nobody.
    pub fn user(&self) -> &str {
        self.known_user().unwrap_or(ANONYMOUS)
    }

    /// Whether it has shown a delegation token.
    pub fn is_by_token(&self) -> bool {
        self.is_by_token.get()
    }

    /// Until when a request may wait for records from `now` on: as long as it asks for, and no longer than the session lasts.
    pub fn waits_until(&self, now: Instant, max_wait_ms: i32) -> Instant {
        let wanted = now + Duration::from_millis(u64::try_from(max_wait_ms).unwrap_or(0));
        self.session_end.get().map_or(wanted, |end| end.min(wanted))
    }

    /// `User:name`.
    ///
    /// # Panics
    /// If it is not known: then nobody may ask what it may do.
    pub fn principal(&self) -> &Rc<str> {
        self.principal.get().expect("no handler has a request of who is not known")
    }

    /// The client as ACLs know it.
    pub fn subject(&self) -> Subject<'_> {
        Subject { principal: self.principal(), host: &self.host }
    }

    /// The client as the audit knows it.
    pub fn who(&self) -> Who<'_> {
        Who { principal: self.principal.get().map(Rc::as_ref), peer: self.peer, listener: self.listener.config.name() }
    }

    /// What it takes this node for.
    pub fn endpoint_type(&self) -> EndpointType {
        self.listener.config.endpoint_type
    }

    /// Whether it still listens.
    pub fn presence(&self) -> Presence {
        self.presence.get()
    }

    /// It goes; no client comes back.
    pub fn go(&self, presence: Presence) {
        if presence > self.presence.get() {
            self.presence.set(presence);
            self.changed.ring();
        }
    }

    /// Whether it asks nothing more.
    pub fn has_left(&self) -> bool {
        self.presence.get() >= Presence::Leaving
    }

    /// What comes of `wait`, which is given up when the client asks nothing more: then `None`.
    pub async fn unless_it_leaves<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let left = async {
            self.left().await;
            None
        };
        future::or(left, async { Some(wait.await) }).await
    }

    /// Completes when it asks nothing more.
    pub async fn left(&self) {
        self.changed.until(|| self.has_left().then_some(())).await;
    }

    /// Completes when no answer reaches it.
    pub async fn gone(&self) {
        self.changed.until(|| (self.presence.get() == Presence::Gone).then_some(())).await;
    }
}
