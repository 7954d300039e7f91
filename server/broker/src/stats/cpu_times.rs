//! Gives the cores the kernel's account of the CPU time, which only a helper thread may read.
//!
//! Invariant: at most one thread reads at a time, however many clients ask.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use engine_runtime::io::{Class, Io};

use super::report::CpuTimes;

/// How long a request waits for a new measurement. Helper threads have a low priority.
const MAX_WAIT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Measures the [`CpuTimes`] on request.
pub struct CpuTimesReader {
    read: Box<dyn Fn() -> Option<CpuTimes> + Send + Sync>,
    is_reading: AtomicBool,
    latest: Mutex<Option<CpuTimes>>,
}

impl fmt::Debug for CpuTimesReader {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("CpuTimesReader")
    }
}

impl CpuTimesReader {
    /// `read` may block.
    pub fn new(read: impl Fn() -> Option<CpuTimes> + Send + Sync + 'static) -> Arc<CpuTimesReader> {
        Arc::new(CpuTimesReader { read: Box::new(read), is_reading: AtomicBool::new(false), latest: Mutex::default() })
    }

    /// Returns a new measurement, or the previous one if the new one is late.
    pub(crate) async fn measure(self: &Arc<Self>, io: &Io) -> Option<CpuTimes> {
        if !self.is_reading.swap(true, Ordering::AcqRel) {
            io.spawn(Class::Foreground, self.clone().refresh(io.clone()));
        }
        let deadline = io.now() + MAX_WAIT;
        while self.is_reading.load(Ordering::Acquire) && io.now() < deadline {
            io.sleep(POLL_INTERVAL).await;
        }
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn refresh(self: Arc<Self>, io: Io) {
        let reader = self.clone();
        let times = io.spawn_blocking(move || (reader.read)()).await.ok().flatten();
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = times;
        self.is_reading.store(false, Ordering::Release);
    }
}
