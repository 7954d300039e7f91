//! What the metadata cores of nodes send each other.

use bytes::Bytes;

use super::founding::Hello;
use crate::controller::brokers::Registration;
use crate::controller::sessions::Heartbeat;
use crate::link::field::{Encoder, Field, fields, variants};
use crate::metadata::MetadataRecord;
use crate::metadata::brokers::Broker;
use crate::metadata::records::encode_all;

/// The body of a frame. All but a hello count only within one cluster.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Message {
    /// Between listed controllers.
    Hello(Hello),
    /// Between voters.
    Raft(raft::eraftpb::Message),
    /// From a broker to each voter.
    Heartbeat(Heartbeat),
    /// From a broker to the active controller, with its nonce.
    Register(Registration, u64),
    /// From the active controller: what brokers are to echo.
    Nonce(u64),
    /// From the active controller: why a broker is not registered.
    NotRegistered(Bytes),
}
variants!(Message {
    1 => Hello(hello),
    2 => Raft(message),
    3 => Heartbeat(heartbeat),
    4 => Register(registration, echo),
    5 => Nonce(nonce),
    6 => NotRegistered(why),
});

fields!(Heartbeat { broker, incarnation, echo, is_ready, is_stopping });
fields!(Registration { broker, directories, unproved, is_disk_replaced });

/// As its record.
impl Field for Broker {
    fn put(&self, out: &mut Encoder) {
        encode_all(&[MetadataRecord::RegisterBroker(self.clone())]).put(out);
    }

    fn get(bytes: &mut Bytes) -> Option<Broker> {
        match MetadataRecord::decode(&mut Bytes::get(bytes)?) {
            Ok(MetadataRecord::RegisterBroker(broker)) => Some(broker),
            _ => None,
        }
    }
}
