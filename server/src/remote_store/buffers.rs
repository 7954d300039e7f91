//! Reuses the buffers of large downloads. A new buffer costs a page fault per 4 KiB, which is more than filling it.
//!
//! Spare buffers are kept only while another one is in use. They stand in for the part of the read cache that read-ahead
//! leaves free, so the memory budget covers them.

use std::sync::{Arc, Mutex, MutexGuard};

/// The sizes of the buffers that are reused. A larger buffer holds one huge batch, and no budget covers a spare one.
const REUSED_BYTES: std::ops::RangeInclusive<usize> = 256 << 10..=8 << 20;
const MAX_SPARE: usize = 2;

#[derive(Debug, Default)]
pub(super) struct BufferPool(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    spare: Vec<Vec<u8>>,
    in_use: usize,
}

/// A buffer that returns to its pool, if it has one, when it is dropped.
pub(super) struct Buffer {
    pub bytes: Vec<u8>,
    pool: Option<Arc<Mutex<State>>>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("the buffer pool's lock is not poisoned")
}

impl BufferPool {
    /// Returns an empty buffer with a capacity of `length` bytes, or at most an eighth more.
    pub(super) fn take(&self, length: usize) -> Buffer {
        if !REUSED_BYTES.contains(&length) {
            return Buffer { bytes: Vec::with_capacity(length), pool: None };
        }
        let mut state = lock(&self.0);
        state.in_use += 1;
        let fitting = state.spare.iter().position(|it| (length..=length + length / 8).contains(&it.capacity()));
        let spare = fitting.map(|index| state.spare.remove(index));
        // Consecutive blocks differ slightly in length.
        let bytes = spare.unwrap_or_else(|| Vec::with_capacity(length + length / 16));
        Buffer { bytes, pool: Some(self.0.clone()) }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(mut state) = self.pool.as_deref().map(lock) else { return };
        self.bytes.clear();
        state.spare.insert(0, std::mem::take(&mut self.bytes));
        state.in_use -= 1;
        let kept = if state.in_use == 0 { 0 } else { MAX_SPARE.min(state.spare.len()) };
        let freed = state.spare.split_off(kept);
        // Unmapping is slow, so it happens without the lock.
        drop((state, freed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_only_while_downloads_continue() {
        let pool = BufferPool::default();
        let (first, mut second) = (pool.take(1 << 20), pool.take(1 << 20));
        second.bytes.push(1);
        let address = second.bytes.as_ptr();
        drop(second);
        let third = pool.take((1 << 20) + 100);
        assert_eq!((third.bytes.as_ptr(), third.bytes.len()), (address, 0));
        drop((first, third));
        assert!(lock(&pool.0).spare.is_empty());
    }
}
