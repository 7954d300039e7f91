//! Admits the connections of the HTTP API. [`crate::security::caller`] describes their first message.

use std::io;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use engine::node::Accepted;
use engine_metadata::brokers::EndpointType;
use engine_runtime::io::Stream;
use engine_runtime::link::connection::{LINK_TIMEOUT, with_timeout};

use crate::broker::Broker;
use crate::listener;
use crate::security::caller::{self, Admission, Caller, MAX_MESSAGE_BYTES};
use crate::security::principal::ANONYMOUS;
use crate::security::sasl::Identity;

/// Reads the caller, and counts the connection as one of the caller's listener. Returns that listener and the identity,
/// or `None` if the connection must be closed. `node` is the id of the node that has opened it.
pub(super) async fn admit(broker: &Broker, stream: &Stream, node: i32) -> Option<(Accepted, Identity)> {
    let caller = with_timeout(broker.io(), LINK_TIMEOUT, read_caller(stream)).await.ok()?;
    let admitted = check(broker, &caller, node);
    let reply = caller::encode(admitted.as_ref().err().unwrap_or(&Admission::Admitted));
    // After a failed write, the first read fails too, which removes the connection from the counts.
    drop(with_timeout(broker.io(), LINK_TIMEOUT, stream.write(vec![reply.into()])).await);
    let user = caller.user.as_deref().unwrap_or(ANONYMOUS);
    Some((admitted.ok()?, Identity { groups: caller.groups, ..Identity::for_user(user) }))
}

fn check(broker: &Broker, caller: &Caller, node: i32) -> Result<Accepted, Admission> {
    let (listeners, id, name) = (&broker.config.security.listeners, broker.node_id(), &caller.listener);
    if !broker.config.shared.listening.load(Ordering::Acquire) || broker.is_stopping() {
        return Err(Admission::Unavailable(format!("Broker {id} is starting or stopping")));
    }
    if node != id && !broker.image().brokers.contains_key(&node) {
        return Err(Admission::Unavailable(format!("Broker {id} does not know the broker {node}")));
    }
    let index =
        listeners.iter().position(|it| it.config.name() == name && it.config.endpoint_type == EndpointType::Broker);
    let index = index.ok_or_else(|| Admission::Denied(format!("Broker {id} has no listener named {name}")))?;
    if caller.user.is_none() && !listeners[index].admits_anonymous() {
        return Err(Admission::Denied(format!("The listener {name} of broker {id} requires a login")));
    }
    let accepted = Accepted { peer: caller.peer, listener: index };
    match listener::try_count(broker, accepted) {
        Ok(()) => Ok(accepted),
        Err(setting) => Err(Admission::Unavailable(format!("Broker {id} has reached its limit {setting}"))),
    }
}

async fn read_caller(stream: &Stream) -> io::Result<Caller> {
    let length = read_exact(stream, size_of::<u32>()).await?;
    let length = u32::from_be_bytes(*length.first_chunk().expect("four bytes were read")) as usize;
    if length > MAX_MESSAGE_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(serde_json::from_slice(&read_exact(stream, length).await?)?)
}

async fn read_exact(stream: &Stream, bytes: usize) -> io::Result<BytesMut> {
    let mut buffer = BytesMut::with_capacity(bytes);
    while let missing @ 1.. = bytes - buffer.len() {
        let (read, filled) = stream.read_up_to(buffer, missing).await;
        if read? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buffer = filled;
    }
    Ok(buffer)
}
