//! The identity with which the HTTP API opens a connection to a broker.
//!
//! The API authenticates its caller, and then names the caller in the first message of each connection. The broker
//! treats the connection as if that user had logged in from that address on that listener. The message and its reply are
//! JSON after a length of four bytes. The Kafka protocol follows.
//!
//! Invariant: a broker reads this message only from its own process and from authenticated nodes of its cluster.

use std::net::SocketAddr;

use engine_metadata::acls::UserGroups;
use serde::{Deserialize, Serialize};

/// The largest message, without its length. It fits the subject of any certificate that a listener accepts, or
/// the user and the groups of any token.
pub const MAX_MESSAGE_BYTES: usize = 32 << 10;

/// A client of the HTTP API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The user name without `User:`, or `None` if the client has not authenticated.
    pub user: Option<String>,
    /// The address of the client.
    pub peer: SocketAddr,
    /// The name of the listener whose settings have admitted the client.
    pub listener: String,
    /// The groups in the client's OAuth token. No login has any below level 4, where a node would ignore them.
    #[serde(default, skip_serializing_if = "UserGroups::is_empty")]
    pub groups: UserGroups,
}

/// The broker's reply to a [`Caller`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// The connection has the caller's identity.
    Admitted,
    /// The broker would not admit this client on its own listener, for this reason.
    Denied(String),
    /// The broker cannot take a connection now, for this reason.
    Unavailable(String),
}

/// Encodes a [`Caller`] or an [`Admission`] with its length.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    let body = serde_json::to_vec(message).expect("the message is serializable as JSON");
    [&(body.len() as u32).to_be_bytes()[..], &body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_messages_match_the_golden_files() {
        let caller = Caller {
            user: Some("ada".into()),
            peer: ([10, 0, 0, 1], 7).into(),
            listener: "SSL".into(),
            groups: UserGroups::default(),
        };
        engine_runtime::link::golden::Samples::default()
            .bytes("a caller", &encode(&caller))
            .check("gateway-caller", engine_runtime::version::Version::V1);
        let member = Caller { groups: UserGroups::from_iter(["sales", "audit"]), ..caller.clone() };
        engine_runtime::link::golden::Samples::default()
            .bytes("a caller", &encode(&caller))
            .bytes("a caller with groups", &encode(&member))
            .check("gateway-caller", engine_runtime::version::Version::V4);
        engine_runtime::link::golden::JsonSamples::default()
            .with::<Admission>("the replies")
            .check("gateway-admission");
    }
}
