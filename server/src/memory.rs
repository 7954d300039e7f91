//! Waits for the memory of answers.
//!
//! The invariant: nobody waits for memory whom no answer reaches.

use std::pin::pin;

use engine::accounts::{Class, Reservation};
use futures_lite::future;

use crate::broker::Broker;
use crate::call::{Answer, reserve_now};
use crate::client::{Client, Presence};
use crate::limits;

/// Waits for memory for `more` bytes of an answer, as long as somebody waits for that. Those who do not read small answers
/// make room.
pub async fn wait_for_memory(broker: &Broker, client: &Client, held: &mut Reservation, more: usize) {
    let class = held.class();
    let mut grown = pin!(async {
        held.grow_in_turn(more).await;
        true
    });
    let patience = async || {
        future::or(broker.io().sleep(limits::MEMORY_PATIENCE), client.gone()).await;
        false
    };
    while !future::or(grown.as_mut(), patience()).await && client.presence() != Presence::Gone {
        match class {
            Class::AnswersSmall => broker.wants_room.ring(),
            Class::Answers if client.starves_since.get().is_none() => client.starves_since.set(Some(broker.io().now())),
            _ => {}
        }
    }
    client.starves_since.set(None);
}

/// The answer with memory for all of it.
pub async fn with_memory(broker: &Broker, client: &Client, answer: Answer) -> Answer {
    match reserve_now(broker.core.accounts(), answer) {
        Ok(answer) => answer,
        Err(mut answer) => {
            let mut held = answer.held.take().expect("it has a reservation");
            let more = answer.memory - held.bytes();
            wait_for_memory(broker, client, &mut held, more).await;
            Answer { held: Some(held), ..answer }
        }
    }
}
