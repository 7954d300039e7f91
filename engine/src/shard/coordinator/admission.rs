//! Defers coordinator requests that cannot be processed yet, so that they do not block other requests.
//!
//! A request that needs to write a record waits for journal space, and later requests that also need to write queue
//! behind it. The first heartbeat with a given subscription regex waits until the regex has been resolved to topics. A
//! few tasks resolve regexes for all groups of the core (Kafka uses one thread). They yield between topics, because
//! matching a single name can take milliseconds.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use super::{Asked, Coordinators, Input, ROOM_WAIT, State};
use crate::coordinator::group::consumer::expressions::{LookUp, LookedUp, Wait};
use crate::io::MeasuredPace;
use crate::io::local::Bell;
use crate::limits::{COORDINATOR_BATCH_BYTES, PATTERN_TIME};
use crate::log::PartitionId;

/// FIFO queue of requests that wait for the same condition.
#[derive(Default)]
pub(super) struct Aside {
    queue: RefCell<VecDeque<Asked>>,
    bell: Bell,
}

impl Aside {
    fn push(&self, asked: Asked) {
        self.queue.borrow_mut().push_back(asked);
        self.bell.ring();
    }

    fn is_empty(&self) -> bool {
        self.queue.borrow().is_empty()
    }
}

/// Subscription regexes waiting to be resolved to topics.
#[derive(Default)]
pub(super) struct LookUps {
    /// Heartbeats that are blocked until their regex is resolved.
    first: RefCell<VecDeque<Asked>>,
    /// Background refreshes for groups that meanwhile keep using the previous result.
    beside: RefCell<VecDeque<(PartitionId, LookUp)>>,
    bell: Bell,
}

/// A regex to resolve, either for a blocked heartbeat or as a background refresh.
enum Next {
    First(Asked),
    Beside(PartitionId, LookUp),
}

impl LookUps {
    fn add(&self, next: Next) {
        match next {
            Next::First(asked) => self.first.borrow_mut().push_back(asked),
            Next::Beside(id, look_up) => self.beside.borrow_mut().push_back((id, look_up)),
        }
        self.bell.ring();
    }

    async fn next(&self) -> Next {
        let first = || self.first.borrow_mut().pop_front().map(Next::First);
        let beside = || self.beside.borrow_mut().pop_front().map(|(id, look_up)| Next::Beside(id, look_up));
        self.bell.until(|| first().or_else(beside)).await
    }
}

impl Coordinators {
    /// Returns the regex lookup that the request needs, if any, and whether the request must wait for it.
    fn look_up(&self, asked: &Asked, now_ms: u64) -> Option<(LookUp, Wait)> {
        match &mut self.seats.borrow_mut().get_mut(&asked.id)?.state {
            State::Active(machine) => machine.look_up(now_ms, &asked.request),
            State::Loading(_) => None,
        }
    }

    /// Decides whether to process a request now. Returns the request, and whether the journal has space for a record,
    /// if it is ready or further waiting is pointless. Otherwise parks the request to be requeued later and returns
    /// `None`.
    pub(super) fn admit(&self, mut asked: Asked) -> Option<(Asked, bool)> {
        let now = self.context.io.now();
        match self.look_up(&asked, now.ms()) {
            Some((_, Wait::First)) => {
                self.look_ups.add(Next::First(asked));
                return None;
            }
            Some((look_up, Wait::Beside)) => self.look_ups.add(Next::Beside(asked.id, look_up)),
            None => {}
        }
        // Wait for space before the step, so that its records can be appended without yielding.
        let has_room = self.has_coordinator_room();
        if (has_room && self.without_room.is_empty()) || asked.request.is_urgent() {
            return Some((asked, has_room));
        }
        let until = *asked.waits_until.get_or_insert(now + ROOM_WAIT);
        if now >= until || self.is_starved.get() || !self.health.takes_own_appends() {
            self.house.wake();
            if !has_room {
                self.replicas.get().note_hindered(asked.id);
            }
            return Some((asked, has_room));
        }
        self.without_room.push(asked);
        None
    }

    /// Task that waits for journal space and then requeues the parked requests. After a timeout, new requests do not
    /// wait until space has become available again. Never returns.
    pub(in crate::shard) async fn wait_for_coordinator_room(self: Rc<Self>) {
        loop {
            let first = || self.without_room.queue.borrow().front().map(|asked| asked.waits_until);
            let until = self.without_room.bell.until(first).await.expect("a request waiting for journal space must have a deadline");
            let has_room = self.house.wait_for_room(COORDINATOR_BATCH_BYTES, until).await;
            self.is_starved.set(!has_room);
            // Requeue at the front to preserve arrival order.
            let mut inputs = self.inputs.borrow_mut();
            for asked in self.without_room.queue.take().into_iter().rev() {
                inputs.push_front(Input::Request(asked));
            }
            self.bell.ring();
        }
    }

    /// Task that resolves queued subscription regexes. Never returns.
    pub(in crate::shard) async fn look_up_expressions(self: Rc<Self>) {
        loop {
            match self.look_ups.next().await {
                Next::First(mut asked) => {
                    // An earlier request may already have resolved the same regex.
                    match self.look_up(&asked, self.context.io.now().ms()) {
                        Some((look_up, Wait::First)) => {
                            asked.request.take_looked_up(self.go_through(look_up).await);
                        }
                        Some((look_up, Wait::Beside)) => self.look_ups.add(Next::Beside(asked.id, look_up)),
                        None => {}
                    }
                    self.push(Input::Request(asked));
                }
                Next::Beside(id, look_up) => {
                    let looked_up = self.go_through(look_up).await;
                    if let Some(seat) = self.seats.borrow_mut().get_mut(&id)
                        && let State::Active(machine) = &mut seat.state
                    {
                        machine.note_looked_up(looked_up);
                    }
                }
            }
        }
    }

    async fn go_through(&self, mut look_up: LookUp) -> LookedUp {
        let mut pace = MeasuredPace::new(&self.context.io, PATTERN_TIME);
        while look_up.go_on(&self.topics.borrow()) {
            if !pace.next().await {
                look_up.give_up();
            }
        }
        look_up.finish()
    }
}
