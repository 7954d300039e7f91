//! What a request waits for before it is decided, so that the requests of others are decided meanwhile.
//!
//! One that needs a record waits for room in the journal, and those that need one too stay behind it. The first heartbeat
//! with a regular expression waits until that is looked up. A few tasks do so for all groups of the core, and let others run
//! between two topics, for an expression may take milliseconds for a single name. (Kafka has one thread for it.)

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use super::{Asked, Coordinators, Input, ROOM_WAIT, State};
use crate::coordinator::group::consumer::expressions::{LookUp, LookedUp, Wait};
use crate::io::MeasuredPace;
use crate::io::local::Bell;
use crate::limits::{COORDINATOR_BATCH_BYTES, PATTERN_TIME};
use crate::log::PartitionId;

/// Requests that wait for the same, in order.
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

/// Expressions that are to be looked up.
#[derive(Default)]
pub(super) struct LookUps {
    /// Heartbeats that wait for it.
    first: RefCell<VecDeque<Asked>>,
    /// Of groups that go on meanwhile with what they know.
    beside: RefCell<VecDeque<(PartitionId, LookUp)>>,
    bell: Bell,
}

/// What the next look-up is for.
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
    /// What is to be looked up for the request, and whether it waits for that.
    fn look_up(&self, asked: &Asked, now_ms: u64) -> Option<(LookUp, Wait)> {
        match &mut self.seats.borrow_mut().get_mut(&asked.id)?.state {
            State::Active(machine) => machine.look_up(now_ms, &asked.request),
            State::Loading(_) => None,
        }
    }

    /// Gives the request back if it can be decided now, or will never be, and whether there is room for a record; otherwise it
    /// waits, and comes again.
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
        // Room first, so that the decision and its records enter the log at one go.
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

    /// Waits for room with those who need some, for ever. If there is none in time, the next ones do not wait until there
    /// is.
    pub(in crate::shard) async fn wait_for_coordinator_room(self: Rc<Self>) {
        loop {
            let first = || self.without_room.queue.borrow().front().map(|asked| asked.waits_until);
            let until = self.without_room.bell.until(first).await.expect("who waits has an end");
            let has_room = self.house.wait_for_room(COORDINATOR_BATCH_BYTES, until).await;
            self.is_starved.set(!has_room);
            // What came after them is behind them.
            let mut inputs = self.inputs.borrow_mut();
            for asked in self.without_room.queue.take().into_iter().rev() {
                inputs.push_front(Input::Request(asked));
            }
            self.bell.ring();
        }
    }

    /// Looks expressions up, for ever.
    pub(in crate::shard) async fn look_up_expressions(self: Rc<Self>) {
        loop {
            match self.look_ups.next().await {
                Next::First(mut asked) => {
                    // One that waited before it may have wanted the same.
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
