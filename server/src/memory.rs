//! Waits for the memory of answers.
//!
//! The invariant: nobody waits for memory whom no answer reaches.

use std::pin::pin;

use engine::accounts::{Accounts, Class, Reservation};
use futures_lite::future;

use crate::broker::Broker;
use crate::call::{Answer, HangUp, reserve_now};
use crate::client::{Client, Presence};
use crate::limits;

/// `held` with memory for `more` bytes of an answer. Those who do not read theirs make room.
///
/// # Errors
/// If the client is gone before.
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

/// The answer with memory for all of it, or none if the client is gone before.
pub async fn with_memory(broker: &Broker, client: &Client, answer: Answer) -> Answer {
    match reserve_now(broker.core.accounts(), answer) {
        Ok(answer) => answer,
        Err(mut answer) => {
            let held = answer.held.take().expect("it has a reservation");
            let more = answer.memory - held.bytes();
            let held = wait_for_memory(broker, client, held, more).await;
            held.map_or_else(|_| Answer::hang_up(), |held| Answer { held: Some(held), meanwhile: None, ..answer })
        }
    }
}

/// An answer that was made before anybody knew its size, as it may lie until it is written. Without any memory it goes with its connection:
/// a request of a few bytes has an assignment of a megabyte, as often as it is sent.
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

/// Whether others need memory of that class of answers. Nobody can wait for that of [`until_written`]: room is made before it is full.
pub fn is_scarce(accounts: &Accounts, class: Class) -> bool {
    match class {
        Class::AnswersWaiting => accounts.used(class) > accounts.limit(class) / 2,
        _ => accounts.is_short(class),
    }
}
