//! A table that cores share with each other and with threads of a lower priority.

use std::sync::{Mutex, MutexGuard, TryLockError};
use std::time::Duration;

use engine_runtime::io::Io;

/// The pause of a core that finds the table locked.
const LOCK_RETRY: Duration = Duration::from_millis(1);

/// A value behind a lock on which no core ever blocks.
#[derive(Debug, Default)]
pub struct SharedTable<T>(Mutex<T>);

impl<T> SharedTable<T> {
    /// Runs one short `step` on a core. The core serves its other tasks while the table is locked.
    pub(crate) async fn with<R>(&self, io: &Io, step: impl FnOnce(&mut T) -> R) -> R {
        loop {
            match self.0.try_lock() {
                Ok(mut table) => return step(&mut table),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Poisoned(_)) => panic!("the lock of a shared table is poisoned"),
            }
            io.sleep(LOCK_RETRY).await;
        }
    }

    /// Locks the table. Only for threads that are not cores.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().expect("the lock of a shared table is not poisoned")
    }
}
