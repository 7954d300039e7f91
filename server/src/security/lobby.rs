//! The connections of a core whose clients are not known yet.
//!
//! A handshake of TLS or an exchange of SASL holds memory for as long as a stranger likes, and so needs a seat. The invariant: no more
//! are under way than there are seats, none beyond its deadline, and strangers keep nobody out. An address with many seats gives them
//! up to one with few at once; otherwise the oldest gives way after [`limits::SEAT_GRACE`]. Of those who wait the newest is first: in a
//! flood the others have mostly given up. Together they have no more than half of the core's connections, and their hellos a third
//! of its time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::rc::Rc;

use engine::io::local::{self, Bell, Sender};
use engine::io::{Instant, Io, Ration, Stream};
use engine::link::crowd::network_of;
use futures_lite::future;

use crate::limits;

/// See the module.
pub struct Lobby {
    io: Io,
    /// By memory.
    most_seats: usize,
    /// By that, and by the connections that there may be.
    seats: Cell<usize>,
    /// By address, and by the number of their coming.
    seated: RefCell<BTreeMap<IpAddr, BTreeMap<u64, Stranger>>>,
    taken: Cell<usize>,
    /// The oldest first.
    waiting: RefCell<VecDeque<(Stranger, Sender<Seat>)>>,
    next: Cell<u64>,
    changed: Bell,
    /// Of the core's time, for answering hellos of TLS.
    pub ration: Ration,
}

struct Stranger {
    address: IpAddr,
    stream: Stream,
    deadline: Instant,
    seated_at: Instant,
}

/// A place in the lobby, until it is dropped.
pub struct Seat {
    lobby: Rc<Lobby>,
    address: IpAddr,
    number: u64,
}

impl Seat {
    /// Whether it was not taken away.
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
    /// That of a core with so much memory.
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

    /// A seat, or `None` if there is none before `deadline`. The stream is shut down if its seat is needed, or still held then.
    /// The core may have so many `connections`.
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

    /// Seats those who wait, and ends what is overdue, for ever.
    pub async fn keep(self: Rc<Self>) {
        let mut next_look = self.io.now();
        loop {
            if self.io.now() >= next_look {
                self.end_overdue();
                next_look = self.io.now() + limits::LOBBY_INTERVAL;
            }
            let newest = || self.waiting.borrow().back().map(|(stranger, _)| stranger.address);
            while newest().is_some_and(|address| self.make_room_for(address)) {
                let (stranger, sender) = self.waiting.borrow_mut().pop_back().expect("one waits");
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
        assert!(self.taken.get() < self.most_seats, "room was made");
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

    /// Whether there is a seat for that address now.
    fn make_room_for(&self, address: IpAddr) -> bool {
        if self.taken.get() < self.seats.get() {
            return true;
        }
        let seated = self.seated.borrow();
        let oldest = seated.values().filter_map(|of_address| Some((of_address.len(), of_address.first_key_value()?)));
        let (held, (number, stranger)) =
            oldest.max_by_key(|(held, (number, _))| (*held, std::cmp::Reverse(**number))).expect("seats are taken");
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
        self.free(address, number).expect("it is seated").stream.shutdown();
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
