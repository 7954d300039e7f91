//! Decides which socket writes are sent without a copy, and accounts for the memory that those sends pin.
//!
//! A zero-copy send completes twice. The *result* says how many bytes the socket accepted, and the writer continues.
//! The *notification* says that the kernel no longer reads the buffers, normally once the peer has acknowledged them.
//!
//! Invariant: the backend holds a [`PinnedSend`] until the notification, even if the write is dropped or the connection
//! closes. The buffers are therefore not reused, and stay charged to [`Class::ZeroCopy`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;

use super::driver::op::MAX_CHUNKS;
use crate::memory::{Class, Loan, MemoryBudget, SpareMemory};
use crate::stats::CoreStats;

/// The smallest write that is worth sending without a copy. Below it, pinning pages costs more than copying them.
pub const MIN_ZERO_COPY_BYTES: usize = 64 << 10;
/// Smaller chunks, such as headers, are copied first, so that they do not pin the larger buffer that contains them.
const MIN_PINNED_CHUNK_BYTES: usize = 4 << 10;
/// A chunk keeps its whole buffer alive, but does not reveal that buffer's size. Memory is therefore charged in aligned
/// blocks of addresses, each as large as the largest pooled buffer.
const BLOCK_BYTES: usize = 2 << 20;

/// The zero-copy state of one core.
pub(super) struct ZeroCopy {
    min_bytes: usize,
    memory: SpareMemory,
    /// The charge for each pinned block, by block number. `None` in the simulation, where addresses must not affect
    /// behaviour and chunks are charged by their length.
    blocks: Option<RefCell<BTreeMap<usize, Weak<Loan>>>>,
    is_supported: Cell<bool>,
    stats: Arc<CoreStats>,
}

impl ZeroCopy {
    pub(super) fn new(min_bytes: usize, budget: &MemoryBudget, by_address: bool, stats: Arc<CoreStats>) -> ZeroCopy {
        let (memory, blocks) = (SpareMemory::new(budget, Class::ZeroCopy), by_address.then(RefCell::default));
        ZeroCopy { min_bytes, memory, blocks, is_supported: Cell::new(true), stats }
    }

    /// Charges the memory that `chunks` keep alive. Returns `None` if that exceeds the limit.
    fn charge(&self, chunks: &[Bytes]) -> Option<Vec<Rc<Loan>>> {
        let (mut loans, mut other_bytes) = (Vec::new(), 0);
        for chunk in chunks {
            let Some(blocks) = self.blocks.as_ref().filter(|_| chunk.len() >= MIN_PINNED_CHUNK_BYTES) else {
                other_bytes += chunk.len();
                continue;
            };
            let (mut blocks, start) = (blocks.borrow_mut(), chunk.as_ptr() as usize);
            for block in start / BLOCK_BYTES..(start + chunk.len()).div_ceil(BLOCK_BYTES) {
                if let Some(loan) = blocks.get(&block).and_then(Weak::upgrade) {
                    loans.push(loan);
                    continue;
                }
                let loan = Rc::new(self.memory.try_borrow(BLOCK_BYTES)?);
                blocks.retain(|_, loan| loan.strong_count() > 0);
                blocks.insert(block, Rc::downgrade(&loan));
                loans.push(loan);
            }
        }
        loans.push(Rc::new(self.memory.try_borrow(other_bytes)?));
        Some(loans)
    }
}

/// The zero-copy state of one connection.
pub(super) struct ZeroCopySender {
    core: Rc<ZeroCopy>,
    /// Set once the kernel has copied a send anyway, as it does on loopback. Normal sends are cheaper then.
    kernel_copies: Cell<bool>,
}

impl ZeroCopySender {
    pub(super) fn new(core: &Rc<ZeroCopy>) -> Rc<ZeroCopySender> {
        Rc::new(ZeroCopySender { core: core.clone(), kernel_copies: Cell::new(false) })
    }

    /// Returns true if `chunks` are large enough, and zero-copy sends work on this connection.
    pub(super) fn applies_to(&self, chunks: &[Bytes]) -> bool {
        let is_large = chunks.iter().map(Bytes::len).sum::<usize>() >= self.core.min_bytes.max(1);
        is_large && !self.kernel_copies.get() && self.core.is_supported.get()
    }

    /// Prepares a zero-copy send of a prefix of `chunks`. Returns `None` if a normal send must be used.
    pub(super) fn pin(self: &Rc<Self>, chunks: &[Bytes]) -> Option<Rc<PinnedSend>> {
        let (core, chunks) = (&self.core, &chunks[..chunks.len().min(MAX_CHUNKS)]);
        if !self.applies_to(chunks) {
            return None;
        }
        let Some(loans) = core.charge(chunks) else {
            core.stats.zero_copy.fallbacks.add(1);
            return None;
        };
        let hold = |chunk: &Bytes| match chunk.len() < MIN_PINNED_CHUNK_BYTES {
            true => Bytes::copy_from_slice(chunk),
            false => chunk.clone(),
        };
        Some(Rc::new(PinnedSend {
            chunks: chunks.iter().map(hold).collect(),
            sender: self.clone(),
            sent_bytes: Cell::new(0),
            was_copied: Cell::new(false),
            _loans: loans,
        }))
    }
}

/// The buffers of one zero-copy send and their memory charge. The writer and the backend share it.
pub(super) struct PinnedSend {
    pub(super) chunks: Vec<Bytes>,
    sender: Rc<ZeroCopySender>,
    sent_bytes: Cell<usize>,
    was_copied: Cell<bool>,
    _loans: Vec<Rc<Loan>>,
}

impl PinnedSend {
    /// Records the send's result. Returns `None` if nothing was sent and a normal send must be used instead.
    pub(super) fn on_result(&self, result: io::Result<usize>) -> Option<io::Result<usize>> {
        let core = &self.sender.core;
        self.sent_bytes.set(*result.as_ref().unwrap_or(&0));
        match result.as_ref().err().and_then(io::Error::raw_os_error) {
            // The limit on locked memory is reached.
            Some(libc::ENOMEM | libc::ENOBUFS) => {}
            Some(libc::EINVAL | libc::EOPNOTSUPP) => {
                if core.is_supported.replace(false) {
                    tracing::warn!(
                        "the kernel rejected a zero-copy send; using normal sends. Linux 6.2 or later is needed"
                    );
                }
            }
            _ => return Some(result),
        }
        core.stats.zero_copy.fallbacks.add(1);
        None
    }

    /// Records the send's notification and releases the backend's reference.
    pub(super) fn on_notification(self: Rc<Self>, was_copied: bool) {
        self.was_copied.set(was_copied);
    }
}

impl Drop for PinnedSend {
    fn drop(&mut self) {
        let (stats, bytes) = (&self.sender.core.stats.zero_copy, self.sent_bytes.get() as u64);
        stats.sent_bytes.add(bytes);
        // The kernel also reports a failed send as copied.
        if self.was_copied.get() && bytes > 0 {
            stats.copied_bytes.add(bytes);
            self.sender.kernel_copies.set(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::buffer::Buffer;

    /// Returns a core that can pin two blocks, and its budget.
    fn core() -> (Rc<ZeroCopy>, MemoryBudget) {
        let budget = MemoryBudget::new(128 << 20);
        (Rc::new(ZeroCopy::new(MIN_ZERO_COPY_BYTES, &budget, true, Arc::default())), budget)
    }

    fn part_of_a_block() -> [Bytes; 1] {
        [Buffer::zeroed(BLOCK_BYTES).freeze().slice(..MIN_ZERO_COPY_BYTES)]
    }

    #[test]
    fn blocks_are_charged_whole_and_once_up_to_the_limit() {
        let (core, budget) = core();
        let (sender, shared) = (ZeroCopySender::new(&core), part_of_a_block());
        assert!(sender.pin(&[shared[0].slice(1..)]).is_none(), "a small write is copied");
        let sends = [&shared, &shared, &part_of_a_block(), &part_of_a_block()].map(|chunks| sender.pin(chunks));
        assert_eq!(budget.used(Class::ZeroCopy), 2 * BLOCK_BYTES);
        assert_eq!(sends.map(|send| send.is_some()), [true, true, true, false]);
        assert_eq!(budget.used(Class::ZeroCopy), 0);
    }

    #[test]
    fn a_fallback_applies_to_the_send_the_connection_or_the_core() {
        let error = |code| Err(io::Error::from_raw_os_error(code));
        for (result, falls_back, still_enabled) in [
            (error(libc::ENOMEM), true, [true, true]),
            (error(libc::EPIPE), false, [true, true]),
            (Ok(1), false, [false, true]),
            (error(libc::EINVAL), true, [false, false]),
        ] {
            let (core, chunks) = (core().0, part_of_a_block());
            let senders = [ZeroCopySender::new(&core), ZeroCopySender::new(&core)];
            let send = senders[0].pin(&chunks).expect("one block fits");
            assert_eq!(send.on_result(result).is_none(), falls_back);
            send.on_notification(true);
            assert_eq!(senders.map(|sender| sender.pin(&chunks).is_some()), still_enabled);
        }
    }
}
