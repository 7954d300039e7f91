//! Links that work badly, and TCP's reaction to them.
//!
//! On such a link, written bytes wait in their connection's [`SendQueue`] and leave it in order. A lost or oversized
//! packet therefore delays all later bytes of its connection, and no other connection. Losses are repaired one after
//! the other, as with the small congestion window of a lossy path. TCP's own acknowledgements are never lost.
//!
//! Invariant: on a link without a fault, every send queue is empty and this module draws no random number.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::super::executor::{Event, Sim, nanoseconds};
use super::super::random::Random;
use super::{Item, Net};

/// The payload of a full Ethernet packet.
const PACKET_BYTES: usize = 1_448;
/// Linux's shortest retransmission timeout.
const MIN_TIMEOUT_NS: u64 = 200_000_000;
const MAX_TIMEOUT_NS: u64 = 120_000_000_000;
/// The time from sending a packet until its acknowledgement reveals an earlier loss.
const FAST_RETRANSMIT_NS: u64 = 1_000_000;
/// The size to which the kernel grows a socket's buffers on a path with a long round trip.
const GROWN_WINDOW_BYTES: usize = 1 << 20;

/// A fault of one direction between two nodes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LinkFault {
    /// Each packet is lost with this probability. The first retransmission is immediate if later packets follow.
    /// Every other one waits for a timeout, which starts at 200 ms and doubles.
    Loss(f64),
    /// Each packet takes this much longer.
    Latency(Duration),
    /// Packets above this many bytes are dropped, so a stream sticks at its first larger write.
    MaxPacket(usize),
    /// The connections take turns at a bottleneck.
    Narrow {
        /// The bandwidth of all connections together; at least 1.
        bytes_per_second: u64,
        /// The delay that a busy connection causes for the others. Zero gives a fair queue.
        queue: Duration,
    },
}

/// The fault of a link, with its state.
#[derive(Clone)]
pub(super) struct Impairment {
    fault: LinkFault,
    /// When the bottleneck will be idle, in nanoseconds. Several links can share a bottleneck.
    idle_at: Rc<Cell<u64>>,
}

impl Impairment {
    pub(super) fn latency_ns(&self) -> u64 {
        if let LinkFault::Latency(latency) = self.fault { nanoseconds(latency) } else { 0 }
    }

    pub(super) fn min_window(&self) -> usize {
        if matches!(self.fault, LinkFault::Latency(_) | LinkFault::Narrow { .. }) { GROWN_WINDOW_BYTES } else { 0 }
    }
}

/// The bytes that one end of a connection has written, and that have not passed the link's fault.
#[derive(Default)]
pub(super) struct SendQueue {
    pub(super) bytes: BytesMut,
    /// True if the end of the stream follows the bytes.
    pub(super) has_end: bool,
    /// The earliest time of the next packet, in nanoseconds.
    resume_at: u64,
    /// The time of the most recently scheduled [`Event::Send`].
    wake_at: u64,
    /// The next retransmission timeout, or `None` if the first packet has not been lost.
    timeout_ns: Option<u64>,
    /// The size of the first packet, from its loss until its first retransmission.
    lost_bytes: Option<usize>,
}

enum Step {
    Wait,
    WakeAt(u64),
    Send { item: Item, at: u64 },
}

impl SendQueue {
    /// Discards the queued bytes, and returns their number.
    pub(super) fn clear(&mut self) -> usize {
        std::mem::take(self).bytes.len()
    }

    fn step(&mut self, now: u64, impairment: Option<&Impairment>, random: &mut Random) -> Step {
        let queued = self.bytes.len();
        if queued == 0 {
            return if std::mem::take(&mut self.has_end) {
                Step::Send { item: Item::End, at: now }
            } else {
                Step::Wait
            };
        }
        let Some(impairment) = impairment else { return self.send(queued, now) };
        if self.lost_bytes.take_if(|lost| queued > *lost).is_some() {
            self.resume_at = self.resume_at.min(now + FAST_RETRANSMIT_NS);
            self.timeout_ns = Some(MIN_TIMEOUT_NS);
        }
        if now < self.resume_at {
            let is_scheduled = std::mem::replace(&mut self.wake_at, self.resume_at) == self.resume_at;
            return if is_scheduled { Step::Wait } else { Step::WakeAt(self.resume_at) };
        }
        match impairment.fault {
            LinkFault::MaxPacket(max_bytes) if queued > max_bytes => Step::Wait,
            LinkFault::MaxPacket(_) | LinkFault::Latency(_) => self.send(queued, now),
            LinkFault::Loss(probability) => {
                let len = queued.min(PACKET_BYTES);
                if !random.with_probability(probability) {
                    return self.send(len, now);
                }
                let timeout_ns = self.timeout_ns.unwrap_or(MIN_TIMEOUT_NS);
                self.lost_bytes = self.timeout_ns.is_none().then_some(len);
                self.timeout_ns = Some(MAX_TIMEOUT_NS.min(2 * timeout_ns));
                self.resume_at = now + timeout_ns;
                self.step(now, Some(impairment), random)
            }
            LinkFault::Narrow { bytes_per_second, queue } => {
                // A turn lasts a millisecond, or one packet.
                let turn_bytes = PACKET_BYTES.max(bytes_per_second as usize / 1_000);
                let len = queued.min(turn_bytes);
                let sent_at = impairment.idle_at.get().max(now) + len as u64 * 1_000_000_000 / bytes_per_second;
                impairment.idle_at.set(sent_at);
                self.resume_at = sent_at.saturating_sub(nanoseconds(queue));
                self.send(len, sent_at)
            }
        }
    }

    fn send(&mut self, len: usize, at: u64) -> Step {
        self.timeout_ns = None;
        self.lost_bytes = None;
        let packet: Bytes = self.bytes.split_to(len).freeze();
        Step::Send { item: Item::Data(packet), at }
    }
}

impl Net {
    /// Returns the time that faults add to a round trip between two nodes, in nanoseconds.
    pub(super) fn extra_round_trip_ns(&self, one: usize, other: usize) -> u64 {
        let latency_ns = |link: (usize, usize)| self.impaired_links.get(&link).map_or(0, Impairment::latency_ns);
        latency_ns((one, other)) + latency_ns((other, one))
    }

    /// Decides whether a SYN between two nodes, or the reply to it, is lost.
    pub(super) fn loses_handshake(&mut self, one: usize, other: usize) -> bool {
        [(one, other), (other, one)].iter().any(|link| match self.impaired_links.get(link).map(|it| it.fault) {
            Some(LinkFault::Loss(probability)) => self.random.with_probability(probability),
            _ => false,
        })
    }
}

impl Sim {
    /// Gives `links` one shared `fault`, in place of their earlier faults.
    pub(in crate::io::sim) fn impair_links(&self, links: impl Iterator<Item = (usize, usize)>, fault: LinkFault) {
        let impairment = Impairment { fault, idle_at: Rc::default() };
        self.net.borrow_mut().impaired_links.extend(links.map(|link| (link, impairment.clone())));
        self.send_all_queued();
    }

    /// Ends the faults of all links from and to `node`.
    pub(in crate::io::sim) fn restore_links(&self, node: usize) {
        self.net.borrow_mut().impaired_links.retain(|link, _| link.0 != node && link.1 != node);
        self.send_all_queued();
    }

    fn send_all_queued(&self) {
        let ids: Vec<u64> = self.net.borrow().connections.keys().copied().collect();
        for id in ids {
            self.send_queued(id, 0);
            self.send_queued(id, 1);
        }
    }

    /// Sends as much from the queue of one direction of connection `id` as its link accepts now.
    pub(in crate::io::sim) fn send_queued(&self, id: u64, pipe_index: usize) {
        loop {
            let mut net = self.net.borrow_mut();
            let Net { connections, impaired_links, random, .. } = &mut *net;
            let Some(connection) = connections.get_mut(&id) else { return };
            let impairment = impaired_links.get(&connection.link(pipe_index));
            let step = connection.pipes[pipe_index].unsent.step(self.now(), impairment, random);
            drop(net);
            match step {
                Step::Wait => return,
                Step::WakeAt(at) => return self.schedule_at(at, Event::Send { connection: id, pipe: pipe_index }),
                Step::Send { item, at } => self.transmit_at(id, pipe_index, item, at),
            }
        }
    }
}
