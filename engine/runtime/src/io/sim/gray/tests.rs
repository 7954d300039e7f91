use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::io::sim::{Faults, LinkFault, NodeId, World};
use crate::io::{Class, Stream};

const SENDER: NodeId = NodeId(0);
const PEER: NodeId = NodeId(1);
const OTHER_PEER: NodeId = NodeId(2);

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn three_nodes() -> World {
    let world = World::new(1, Faults::none());
    for node in [SENDER, PEER, OTHER_PEER] {
        assert_eq!(world.add_node(), node);
    }
    world
}

/// A connection from [`SENDER`] whose other end counts the received bytes.
struct Flow<'a> {
    world: &'a World,
    stream: Stream,
    received: Rc<Cell<usize>>,
}

impl<'a> Flow<'a> {
    fn open(world: &'a World, to: NodeId, port: u16) -> Flow<'a> {
        let address = SocketAddr::new(world.address(to), port);
        let listener = world.block_on(to, |io| async move { io.listen(address).await.expect("the port is free") });
        let received = Rc::new(Cell::new(0));
        let counter = received.clone();
        world.io(to, 0).spawn(Class::Foreground, async move {
            let (stream, _) = listener.accept().await.expect("no errors are injected");
            while let (Ok(len @ 1..), _) = stream.read(BytesMut::with_capacity(4_096)).await {
                counter.set(counter.get() + len);
            }
        });
        let stream = world.block_on(SENDER, |io| async move { io.connect(address).await.expect("the peer listens") });
        Flow { world, stream, received }
    }

    fn write(&self, len: usize) {
        let stream = self.stream.clone();
        // The sum of the chunks decides the size of a packet.
        let chunks = vec![Bytes::from(vec![0_u8; len / 2]); 2];
        self.world.block_on(SENDER, |_| async move { stream.write(chunks).await.expect("the connection is open") });
    }

    /// Writes `len` bytes, and returns the milliseconds until they have arrived.
    fn transfer_ms(&self, len: usize) -> u128 {
        let began = self.world.now();
        let total = self.received.get() + len;
        self.write(len);
        assert!(self.world.run_until(ms(600_000), || self.received.get() == total));
        self.world.now().since(began).as_millis()
    }
}

#[test]
fn a_large_write_blocks_only_its_own_stream_until_the_fault_ends() {
    let world = three_nodes();
    let stuck = Flow::open(&world, PEER, 1);
    let other = Flow::open(&world, PEER, 2);
    world.impair_links(&[(SENDER, PEER)], LinkFault::MaxPacket(1_400));
    for len in [1_400, 1_402, 10] {
        stuck.write(len);
    }
    stuck.stream.shutdown();
    world.run_for(ms(60_000));
    assert_eq!(stuck.received.get(), 1_400);
    assert_eq!(other.transfer_ms(1_400), 0);
    world.end_gray_faults(PEER);
    world.run_for(ms(1));
    assert_eq!(stuck.received.get(), 2_812);
}

#[test]
fn a_lost_packet_waits_for_a_doubling_timeout_unless_others_follow() {
    let world = three_nodes();
    let flow = Flow::open(&world, PEER, 1);
    world.impair_links(&[(SENDER, PEER)], LinkFault::Loss(0.2));
    let mut single: Vec<u128> = (0..500).map(|_| flow.transfer_ms(100)).collect();
    assert!((70..130).contains(&single.iter().filter(|time| **time > 0).count()));
    single.sort_unstable();
    single.dedup();
    assert_eq!(single[..3], [0, 200, 600]);
    assert!((0..100).any(|_| flow.transfer_ms(2_000) == 1));
}

#[test]
fn connections_share_a_narrow_uplink_with_a_bounded_queue() {
    let world = three_nodes();
    let busy = [Flow::open(&world, PEER, 1), Flow::open(&world, OTHER_PEER, 1)];
    let quiet = Flow::open(&world, PEER, 2);
    let fault = LinkFault::Narrow { bytes_per_second: 200_000, queue: ms(50) };
    world.impair_links(&[(SENDER, PEER), (SENDER, OTHER_PEER)], fault);
    busy.iter().for_each(|flow| flow.write(500_000));
    world.run_for(ms(2_000));
    assert!(busy.iter().all(|flow| (185_000..215_000).contains(&flow.received.get())));
    assert!((50..70).contains(&quiet.transfer_ms(10)));
}

#[test]
fn latency_affects_only_its_link() {
    let world = three_nodes();
    world.impair_links(&[(SENDER, PEER)], LinkFault::Latency(ms(15)));
    assert_eq!(Flow::open(&world, PEER, 1).transfer_ms(100_000), 15);
    assert_eq!(Flow::open(&world, OTHER_PEER, 1).transfer_ms(10), 0);
}

/// Flushes a directory, and returns the milliseconds that this took.
fn flush_ms(world: &World) -> u128 {
    let began = world.now();
    world.block_on(SENDER, |io| async move { io.sync_dir(Path::new("/")).await.expect("no errors are injected") });
    world.now().since(began).as_millis()
}

#[test]
fn stalls_and_pauses_repeat_until_they_are_ended() {
    for begin in [World::stall_disks_periodically, World::pause_periodically] {
        let world = three_nodes();
        assert_eq!(flush_ms(&world), 0);
        begin(&world, SENDER, ms(300), ms(1_000));
        world.run_for(ms(2_100));
        assert_eq!([flush_ms(&world), flush_ms(&world)], [200, 0]);
        world.end_gray_faults(SENDER);
        world.run_for(ms(800));
        assert_eq!(flush_ms(&world), 0);
    }
}

#[test]
fn slow_flushes_run_one_at_a_time_and_merge() {
    let world = three_nodes();
    world.slow_down_flushes(SENDER, ms(200));
    assert_eq!(flush_ms(&world), 200);
    let mut faults = super::GrayFaults { flush_ns: 200, ..Default::default() };
    assert_eq!([0, 50, 100].map(|now| faults.delay_operation(now, true)), [200, 350, 300]);
    assert_eq!(faults.delay_operation(100, false), 0);
}
