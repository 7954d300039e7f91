//! Reserves memory for responses, waiting for it if necessary.
//!
//! Invariant: a wait for memory ends when the client disconnects.

use std::pin::pin;

use engine::accounts::{Accounts, Class, Reservation};
use futures_lite::future;

use crate::broker::Broker;
use crate::call::{Answer, HangUp, reserve_now};
use crate::client::{Client, Presence};
use crate::limits;

/// Grows `reservation` by `more` bytes and returns it. While waiting, triggers the eviction of clients that do not read
/// their responses.
///
/// # Errors
/// If the client disconnects first.
pub async fn wait_for_memory(
    broker: &Broker,
    client: &Client,
    mut held: Reservation,
    more: usize,
) -> Result<Reservation, HangUp> {
    let class = held.class();
    {
        let mut grown = pin!(async {
            held.grow_in_turn(more).await;
            true
        });
        let patience = async || {
            future::or(broker.io().sleep(limits::MEMORY_PATIENCE), client.gone()).await;
            false
        };
        while !future::or(grown.as_mut(), patience()).await {
            if client.presence() == Presence::Gone {
                return Err(HangUp::Gone);
            }
            broker.wants_room.ring();
            if class == Class::Answers && client.starves_since.get().is_none() {
                client.starves_since.set(Some(broker.io().now()));
            }
        }
    }
    client.starves_since.set(None);
    Ok(held)
}

/// Waits until memory is reserved for the whole response. If the client disconnects first, returns an empty response
/// that closes the connection.
pub async fn with_memory(broker: &Broker, client: &Client, answer: Answer) -> Answer {
    match reserve_now(broker.core.accounts(), answer) {
        Ok(answer) => answer,
        Err(mut answer) => {
            let held = answer.held.take().expect("a failed attempt to reserve leaves a reservation on the response");
            let more = answer.memory - held.bytes();
            let held = wait_for_memory(broker, client, held, more).await;
            held.map_or_else(|_| Answer::hang_up(), |held| Answer { held: Some(held), meanwhile: None, ..answer })
        }
    }
}

/// Reserves interim memory for a response that was built before its size was known, to cover it until it is written.
///
/// If there is no memory, drops the response and closes the connection. Otherwise a client could pile up a megabyte of
/// group assignment for every tiny request it sends.
pub fn until_written(broker: &Broker, answer: Answer) -> Answer {
    let missing = answer.memory.saturating_sub(answer.held.as_ref().map_or(0, Reservation::bytes));
    if missing <= limits::TINY_ANSWER {
        return answer;
    }
    let accounts = broker.core.accounts();
    let meanwhile = accounts.try_reserve(Class::AnswersWaiting, missing);
    if is_scarce(accounts, Class::AnswersWaiting) {
        broker.wants_room.ring();
    }
    match meanwhile {
        Some(_) => Answer { meanwhile, ..answer },
        None => reserve_now(accounts, answer).unwrap_or_else(|_| {
            broker.io().stats().refusals.unanswerable.add(1);
            Answer::hang_up()
        }),
    }
}

/// Returns true if response memory of `class` is short enough to justify evictions. [`reserve_interim`] cannot wait, so
/// its class counts as scarce once it is more than half full.
pub fn is_scarce(accounts: &Accounts, class: Class) -> bool {
    match class {
        Class::AnswersWaiting => accounts.used(class) > accounts.limit(class) / 2,
        _ => accounts.is_short(class),
    }
}
