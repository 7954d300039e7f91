//! Admission control for a core's unauthenticated connections.
//!
//! A TLS handshake or SASL exchange holds memory for as long as the peer drags it out, so each needs one of a limited
//! number of handshake slots. When all are taken, an address with many slots loses one immediately to an address with
//! few. Otherwise the oldest handshake of the busiest address is evicted after [`limits::HANDSHAKE_SLOT_GRACE`].
//! Waiting connections are served newest first, because in a flood the older ones have usually timed out.
//!
//! Invariants:
//! - No handshake runs without a slot or past its deadline.
//! - Unauthenticated peers cannot lock other clients out.
//! - Unauthenticated connections use at most half of the core's connection limit, and TLS key exchange at most a third
//!   of its time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::rc::Rc;

use engine::io::local::{self, Bell, Sender};
use engine::io::{Instant, Io, Ration, Stream};
use engine::link::crowd::network_of;
use futures_lite::future;

use crate::limits;

/// The handshake slots of one core, and the queue of connections waiting for a slot.
pub struct Lobby {
    io: Io,
    /// Maximum number of slots that the core's memory allows.
    most_seats: usize,
    /// Current number of slots: `max_slots`, further capped by the connection limit.
    seats: Cell<usize>,
    /// The connections that hold a slot, by address and then in order of admission.
    seated: RefCell<BTreeMap<IpAddr, BTreeMap<u64, Stranger>>>,
    taken: Cell<usize>,
    /// The connections waiting for a slot, oldest first.
    waiting: RefCell<VecDeque<(Stranger, Sender<Seat>)>>,
    next: Cell<u64>,
    changed: Bell,
    /// The share of the core's CPU time for processing TLS ClientHello messages.
    pub ration: Ration,
}

struct Stranger {
    address: IpAddr,
    stream: Stream,
    deadline: Instant,
    seated_at: Instant,
}

/// Permission for one connection to authenticate. The slot is released on drop.
pub struct Seat {
    lobby: Rc<Lobby>,
    address: IpAddr,
    number: u64,
}

impl Seat {
    /// Returns true unless the slot has been revoked by eviction or timeout.
    pub fn is_held(&self) -> bool {
        self.lobby.seated.borrow().get(&self.address).is_some_and(|seats| seats.contains_key(&self.number))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.lobby.free(self.address, self.number);
        self.lobby.changed.ring();
    }
}

impl Lobby {
    /// Creates the slot pool for a core with `memory_bytes` of memory.
    pub fn new(io: &Io, memory_bytes: u64) -> Rc<Lobby> {
        let (seats, seated, taken, waiting, next, changed) = Default::default();
        Rc::new(Lobby {
            io: io.clone(),
            most_seats: limits::seats(memory_bytes),
            seats,
            seated,
            taken,
            waiting,
            next,
            changed,
            ration: Ration::new(io),
        })
    }

    /// Waits for a handshake slot. Returns `None` if `deadline` passes or the queue overflows first. The stream is shut
    /// down if its slot is evicted or still held at `deadline`. `connections` is the core's connection limit.
    pub async fn enter(
        self: &Rc<Self>,
        stream: &Stream,
        address: IpAddr,
        deadline: Instant,
        connections: usize,
    ) -> Option<Seat> {
        let room = (connections / 4).max(limits::SEATS_OF_ANY_ADDRESS);
        self.seats.set(self.most_seats.min(room));
        let stranger =
            Stranger { address: network_of(address), stream: stream.clone(), deadline, seated_at: Instant::default() };
        if self.make_room_for(stranger.address) {
            return Some(self.seat(stranger));
        }
        let (sender, seat) = local::oneshot();
        self.waiting.borrow_mut().push_back((stranger, sender));
        if self.waiting.borrow().len() > 2 * room - self.seats.get() {
            self.waiting.borrow_mut().pop_front();
            self.io.stats().connections.refused.slow.add(1);
        }
        self.changed.ring();
        seat.await
    }

    /// Task that grants slots to waiting connections and closes those past their deadline. Never returns.
    pub async fn keep(self: Rc<Self>) {
        let mut next_look = self.io.now();
        loop {
            if self.io.now() >= next_look {
                self.end_overdue();
                next_look = self.io.now() + limits::LOBBY_INTERVAL;
            }
            let newest = || self.waiting.borrow().back().map(|(stranger, _)| stranger.address);
            while newest().is_some_and(|address| self.make_room_for(address)) {
                let (stranger, sender) = self.waiting.borrow_mut().pop_back().expect("the wait queue is not empty");
                sender.send(self.seat(stranger));
                self.io.yield_now().await;
            }
            let changed = self.changed.rung_since(self.changed.rings());
            match self.taken.get() {
                0 => changed.await,
                _ => future::or(changed, self.io.sleep_until(next_look)).await,
            }
        }
    }

    fn seat(self: &Rc<Self>, stranger: Stranger) -> Seat {
        assert!(self.taken.get() < self.most_seats, "a handshake slot is free");
        let (address, number) = (stranger.address, self.next.replace(self.next.get() + 1));
        self.seated
            .borrow_mut()
            .entry(address)
            .or_default()
            .insert(number, Stranger { seated_at: self.io.now(), ..stranger });
        if self.taken.replace(self.taken.get() + 1) == 0 {
            self.changed.ring();
        }
        Seat { lobby: self.clone(), address, number }
    }

    /// Returns true if a slot is available for `address`, evicting another connection if the policy allows it.
    fn make_room_for(&self, address: IpAddr) -> bool {
        if self.taken.get() < self.seats.get() {
            return true;
        }
        let seated = self.seated.borrow();
        let oldest = seated.values().filter_map(|of_address| Some((of_address.len(), of_address.first_key_value()?)));
        let (held, (number, stranger)) =
            oldest.max_by_key(|(held, (number, _))| (*held, std::cmp::Reverse(**number))).expect("a full pool has at least one slot holder");
        let is_greedy = held > seated.get(&address).map_or(0, BTreeMap::len) + limits::SEATS_OF_ANY_ADDRESS;
        let gives_way = is_greedy || self.io.now().since(stranger.seated_at) >= limits::SEAT_GRACE;
        let (address, number) = (stranger.address, *number);
        drop(seated);
        if gives_way {
            self.turn_out(address, number);
        }
        gives_way
    }

    fn end_overdue(&self) {
        let now = self.io.now();
        self.waiting.borrow_mut().retain(|(stranger, _)| stranger.deadline > now);
        let seated = self.seated.borrow();
        let overdue = seated.values().flatten().filter(|(_, stranger)| stranger.deadline <= now);
        let overdue: Vec<_> = overdue.map(|(number, stranger)| (stranger.address, *number)).collect();
        drop(seated);
        overdue.into_iter().for_each(|(address, number)| self.turn_out(address, number));
    }

    fn turn_out(&self, address: IpAddr, number: u64) {
        self.free(address, number).expect("the evicted connection holds a slot").stream.shutdown();
        self.io.stats().connections.refused.slow.add(1);
    }

    fn free(&self, address: IpAddr, number: u64) -> Option<Stranger> {
        let mut seated = self.seated.borrow_mut();
        let stranger = seated.get_mut(&address)?.remove(&number)?;
        if seated[&address].is_empty() {
            seated.remove(&address);
        }
        self.taken.set(self.taken.get() - 1);
        Some(stranger)
    }
}
