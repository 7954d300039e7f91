//! Performs background reads and writes in pieces that the device's scheduler admits.
//!
//! Invariant: a task takes its turn last, after all permits and activities, and holds it for one operation. Any other
//! order could deadlock.

use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::buffer::{Buffer, round_down};
use engine_runtime::io::local::join_all;
use engine_runtime::io::{File, Instant, Io};
use engine_runtime::limits::{DISK_READ_BYTES, SEGMENT_WRITE_BYTES};
use engine_runtime::stats::DiskWork;

use super::Device;
use super::scheduler::Ticket;

/// How often a waiting operation checks whether it has become urgent, and whether a probe has ended.
const WRITE_RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The same for a read. There can be many, and they never become urgent.
const READ_RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// An operation's place in the scheduler, which it leaves when this is dropped.
pub(crate) struct Turn<'a> {
    device: &'a Device,
    io: &'a Io,
    ticket: Ticket,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let now = self.io.now();
        self.device.update(now, |shared| shared.scheduler.finish(now, self.ticket));
    }
}

/// Returns the length of the next piece of `rest` bytes. A small remainder joins the last piece.
fn piece_len(rest: usize, operation_bytes: usize) -> usize {
    if rest <= operation_bytes + operation_bytes / 8 { rest } else { operation_bytes }
}

impl Device {
    /// Waits until the scheduler starts an operation of `work` on `bytes`, or until `is_urgent` returns true.
    async fn wait_for_turn<'a>(
        &'a self,
        io: &'a Io,
        work: DiskWork,
        bytes: usize,
        is_urgent: Option<&dyn Fn() -> bool>,
    ) -> Turn<'a> {
        let began = io.now();
        let turn = Turn { device: self, io, ticket: self.lock().scheduler.submit(work, bytes) };
        let has_started = |now: Instant| {
            let is_urgent = work == DiskWork::Urgent || is_urgent.is_some_and(|is_urgent| is_urgent());
            self.update(now, |shared| is_urgent.then(|| shared.scheduler.start_urgent(now, turn.ticket)));
            !self.lock().scheduler.is_waiting(turn.ticket)
        };
        let stats = &self.0.stats.work[work as usize];
        if !has_started(began) {
            let mut started = poll_fn(|cx| match self.lock().scheduler.poll(turn.ticket, cx.waker()) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            });
            let interval = if is_urgent.is_some() { WRITE_RECHECK_INTERVAL } else { READ_RECHECK_INTERVAL };
            while io.timeout(interval, &mut started).await.is_none() && !has_started(io.now()) {}
            stats.wait_ns.add(io.now().since(began).as_nanos() as u64);
        }
        stats.bytes.add(bytes as u64);
        turn
    }

    /// Waits for the turn of a step that frees `bytes` of a deleted file.
    pub(crate) async fn wait_to_free<'a>(&'a self, io: &'a Io, bytes: u64) -> Turn<'a> {
        // Freeing transfers no data.
        let turn = self.wait_for_turn(io, DiskWork::Deletion, 0, None).await;
        self.0.stats.work[DiskWork::Deletion as usize].bytes.add(bytes);
        turn
    }

    /// Returns the recent average of the bytes in flight, for the writes that do not wait for a turn.
    pub(crate) fn write_bytes_in_flight(&self, now: Instant) -> usize {
        self.lock().scheduler.write_bytes_in_flight(now)
    }

    /// Returns true if further operations of `work` would not have to queue.
    pub(crate) fn has_capacity_for(&self, work: DiskWork) -> bool {
        !self.lock().scheduler.has_waiting(work)
    }

    fn operation_bytes(&self, now: Instant, work: DiskWork) -> usize {
        self.lock().scheduler.operation_bytes(now, work)
    }

    /// Reads like [`File::read_skipping_bad_blocks`]. If the read is too large for the window, its pieces run
    /// concurrently and are copied into the result.
    ///
    /// # Errors
    /// On resource exhaustion or a disk failure.
    pub(crate) async fn read(
        &self,
        io: &Io,
        file: &File,
        work: DiskWork,
        position: u64,
        len: usize,
    ) -> io::Result<Buffer> {
        let read = async |start: usize, len: usize| {
            let _turn = self.wait_for_turn(io, work, len, None).await;
            file.read_skipping_bad_blocks(io, position + start as u64, len).await.map(|(bytes, _)| bytes)
        };
        let operation_bytes = if work == DiskWork::Urgent { len } else { self.operation_bytes(io.now(), work) };
        if piece_len(len, operation_bytes) == len {
            return read(0, len).await;
        }
        // The length can come from a corrupt index, and must not cause a huge allocation.
        let len = len.min(file.aligned_len_from(position).await?);
        let mut whole = None;
        let mut done = 0;
        while done < len {
            let end = done + piece_len(len - done, DISK_READ_BYTES);
            let mut pieces = Vec::new();
            while done < end {
                pieces.push((done, piece_len(end - done, operation_bytes)));
                done += pieces[pieces.len() - 1].1;
            }
            let results = join_all(pieces.iter().map(|(start, len)| read(*start, *len))).await;
            let whole = whole.get_or_insert_with(|| Buffer::with_capacity(len));
            for ((start, _), result) in pieces.into_iter().zip(results) {
                // A short piece is the end of the file.
                if whole.len() == start {
                    whole.extend_from_slice(&result?);
                }
            }
        }
        Ok(whole.unwrap_or_else(|| Buffer::with_capacity(0)))
    }
}

/// A task's series of writes that no producer waits for.
#[derive(Clone, Copy)]
pub(crate) struct BackgroundWrite<'a> {
    pub io: &'a Io,
    pub device: &'a Device,
    pub work: DiskWork,
    /// Returns how far the task has fallen behind, from 0. Its writes grow with that, and from 1 on they never wait.
    /// Test: `late_drains_keep_up_with_producers_that_saturate_the_disk`.
    pub urgency: &'a dyn Fn() -> f64,
}

impl<'a> BackgroundWrite<'a> {
    /// Returns writes that never become urgent.
    pub(crate) fn new(io: &'a Io, device: &'a Device, work: DiskWork) -> BackgroundWrite<'a> {
        BackgroundWrite { io, device, work, urgency: &|| 0.0 }
    }

    /// Returns the best size of the next write: a multiple of the block size, up to [`SEGMENT_WRITE_BYTES`].
    pub(crate) fn operation_bytes(&self) -> usize {
        let usual = self.device.operation_bytes(self.io.now(), self.work);
        let extra = (SEGMENT_WRITE_BYTES - usual) as f64 * (self.urgency)().clamp(0.0, 1.0).powi(3);
        round_down(usual + extra as usize)
    }

    /// Writes like [`File::write_at`], one piece after the other.
    ///
    /// # Errors
    /// If a write fails. Any part of `bytes` may have been written.
    pub(crate) async fn write(&self, file: &File, mut position: u64, mut bytes: Bytes) -> io::Result<()> {
        let BackgroundWrite { io, device, work, urgency } = *self;
        while !bytes.is_empty() {
            let len = piece_len(bytes.len(), self.operation_bytes());
            let _turn = device.wait_for_turn(io, work, len, Some(&|| urgency() >= 1.0)).await;
            let began = io.now();
            file.write_at(position, bytes.split_to(len)).await?;
            device.on_background_write(began, io.now(), len);
            position += len as u64;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::io::OpenMode;
    use engine_runtime::io::buffer::{BLOCK, round_up};
    use engine_runtime::io::sim::{Faults, World};

    use super::super::DurableWrite;
    use super::*;

    #[test]
    fn pieces_give_the_same_bytes_as_one_operation() {
        let world = World::new(1, Faults { short_read: 0.2, short_write: 0.2, ..Faults::none() });
        world.block_on(world.add_node(), |io| async move {
            let device = Device::default();
            let file = io.open("/file".as_ref(), OpenMode::Create).await.expect("no such faults");
            let content = Vec::from_iter((0..600 * BLOCK).map(|at| (at / 4_001) as u8));
            io.sleep(Duration::from_secs(1)).await;
            device.on_durable_write(DurableWrite::Journal, Instant(0), io.now(), BLOCK);
            assert!(device.operation_bytes(io.now(), DiskWork::Read) < DISK_READ_BYTES);
            let write = BackgroundWrite::new(&io, &device, DiskWork::Move);
            write.write(&file, 0, Buffer::copy_of(&content).freeze()).await.expect("no such faults");
            let end = content.len() - 100;
            file.truncate(end as u64).await.expect("no such faults");
            for (start, len) in [(0, BLOCK), (BLOCK, 257 * BLOCK), (0, 900 * BLOCK), (round_up(end), 100 * BLOCK)] {
                let read = device.read(&io, &file, DiskWork::Read, start as u64, len).await.expect("no such faults");
                assert!(read[..] == content[start.min(end)..end.min(start + len)], "{len} bytes at {start}");
            }
        });
    }
}
