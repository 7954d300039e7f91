//! The client at the other end of a connection, and whether it still listens.

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};

use engine::io::local::Bell;
use engine::metadata::acls::Subject;
use engine::metadata::brokers::EndpointType;
use engine::node::Accepted;
use futures_lite::future;

/// The name of a user who has not authenticated.
pub const ANONYMOUS: &str = "ANONYMOUS";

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
    /// The principal's name.
    pub user: String,
    /// `User:name`.
    pub principal: String,
    /// The address that it comes from.
    pub address: IpAddr,
    /// That address as ACLs write it.
    pub host: String,
    /// The other end of its connection.
    pub peer: SocketAddr,
    /// What it takes this node for.
    pub endpoint_type: EndpointType,
    /// The connection's number among those of the core; no two at any time have the same.
    pub number: u64,
    /// A checksum of the partitions and offsets with which it was last sent to followers.
    pub sent_away: Cell<u32>,
    presence: Cell<Presence>,
    changed: Bell,
}

impl Client {
    /// Someone unknown, by a connection.
    pub fn anonymous(Accepted { peer, endpoint_type }: Accepted, number: u64) -> Client {
        let address = peer.ip().to_canonical();
        Client {
            user: ANONYMOUS.to_owned(),
            principal: format!("User:{ANONYMOUS}"),
            address,
            host: address.to_string(),
            peer,
            endpoint_type,
            number,
            sent_away: Cell::new(0),
            presence: Cell::new(Presence::Here),
            changed: Bell::default(),
        }
    }

    /// The client as ACLs know it.
    pub fn subject(&self) -> Subject<'_> {
        Subject { principal: &self.principal, host: &self.host }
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
