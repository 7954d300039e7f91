//! The reactor: a core's I/O event loop. It processes io_uring operations, timers and wake-ups from other cores, and
//! puts an idle core to sleep.
//!
//! The reactor is a task in the glommio executor's foreground task queue. It runs after the other runnable tasks have
//! each had a turn, so one system call submits all their operations.
//!
//! When no task has been runnable for a while, the reactor blocks the thread until the next io_uring completion. This
//! is not left to glommio, which would wait on a separate io_uring of its own. Linux notifies one ring of another's
//! completions only after an RCU grace period (15 ms).
//!
//! Invariant: a core goes to sleep in this order, so that no wake-up is lost:
//! - It announces that it will sleep, so that other cores signal it.
//! - It checks for events once more, including in the kernel.
//! - It sleeps.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::{Core, timers};
use crate::io::ring::op::Op;
use crate::io::ring::system;

/// How many iterations of a core's I/O event loop must find no work before the core prepares to sleep.
const IDLE_ROUNDS: u32 = 1;
/// Number of glommio task queues on a core, not counting the foreground queue that runs the I/O event loop.
pub(super) const OTHER_QUEUES: usize = 4;
/// Retry delay after ENOMEM when polling the eventfd through which other cores wake this core.
const WAKEUP_POLL_RETRY: Duration = Duration::from_millis(10);

/// Runs the core's I/O event loop until shutdown. It processes io_uring operations, timers and wake-ups from other
/// cores, and sleeps when there is no work.
pub(super) async fn run_reactor(core: Rc<Core>, barrier: Rc<QueueBarrier>) {
    let mut spare = Vec::new();
    while !core.ended.get() {
        run_until_idle(&core, &mut spare).await;
        let polls = core.polls.get();
        barrier.wait().await;
        if core.polls.get() == polls && !core.ended.get() {
            sleep(&core, &mut spare);
        }
    }
}

/// Polls for events, yielding to other tasks in between, until the core has been idle for its configured busy-polling
/// time.
async fn run_until_idle(core: &Core, spare: &mut Vec<Waker>) {
    let spin_ns = core.spin.as_nanos() as u64;
    let mut idle_rounds = 0;
    let mut idle_since = 0;
    loop {
        if poll_events(core, spare) {
            idle_rounds = 0;
        } else {
            if idle_rounds == 0 && spin_ns > 0 {
                idle_since = system::monotonic_ns();
            }
            idle_rounds += 1;
            let spun = spin_ns == 0 || system::monotonic_ns() - idle_since >= spin_ns;
            if idle_rounds > IDLE_ROUNDS && spun {
                return;
            }
        }
        glommio::executor().yield_task_queue_now().await;
    }
}

/// Runs one iteration of the I/O event loop: handles wake-ups from other cores, io_uring submissions and completions,
/// and expired timers. Returns true if it did any work, or if operations are still waiting to be submitted.
fn poll_events(core: &Core, spare: &mut Vec<Waker>) -> bool {
    let woken = core.remote_wakers[core.index].wake_queued(spare);
    let outcome = core.ring.drive(false);
    let fired = core.timers.fire();
    woken + outcome.submitted + outcome.completed + fired > 0 || outcome.unsubmitted
}

/// Blocks the core's thread until an I/O operation completes, a timer expires or another core wakes it. Returns
/// immediately if one of these has already happened.
fn sleep(core: &Core, spare: &mut Vec<Waker>) {
    let remote_waker = &core.remote_wakers[core.index];
    let quiet = remote_waker.prepare_to_sleep();
    if let Some(deadline) = core.timers.first() {
        core.ring.arm_timer(deadline);
    }
    if quiet && !poll_before_sleep(core, spare) {
        core.ring.wait();
    }
    remote_waker.mark_awake();
}

/// Checks one last time for I/O completions, expired timers and wake-ups before the core sleeps. Always calls
/// `io_uring_enter`. Returns true if there is work to do.
fn poll_before_sleep(core: &Core, spare: &mut Vec<Waker>) -> bool {
    let outcome = core.ring.drive(true);
    outcome.completed > 0
        || outcome.unsubmitted
        || core.timers.fire() > 0
        || core.remote_wakers[core.index].wake_queued(spare) > 0
}

/// Polls the wake-up eventfd forever, so that a signal from another core produces a completion on this core's ring.
pub(super) async fn poll_remote_wakeups(core: Rc<Core>) {
    let event =
        Rc::new(core.remote_wakers[core.index].event().expect("failed to duplicate the core's wake-up eventfd"));
    loop {
        match core.ring.start(Op::Readable { event: event.clone() }).await.0 {
            Ok(_) => system::reset(&event),
            Err(_) => timers::sleep_until(&core, system::monotonic_ns() + WAKEUP_POLL_RETRY.as_nanos() as u64).await,
        }
    }
}

/// Lets a core's I/O event loop wait until all runnable tasks have run, before it puts the core to sleep.
///
/// Tasks are spread over several glommio queues with different CPU shares. The barrier puts a marker task at the back
/// of each queue except the event loop's own, and waits until all markers have run.
#[derive(Default)]
pub(super) struct QueueBarrier {
    /// Number of executor task queues that have not yet run all their runnable tasks. To detect this, the barrier puts
    /// a marker task at the back of each queue, which decrements this count when it runs.
    missing: Cell<usize>,
    tasks: [RefCell<Option<Waker>>; OTHER_QUEUES],
    reactor: RefCell<Option<Waker>>,
}

impl QueueBarrier {
    /// Runs a helper task that tells the barrier when the runnable tasks in executor queue `queue` have all had a turn.
    ///
    /// The barrier wakes the helper, which puts it at the back of the queue. When it is polled, the tasks ahead of it
    /// must therefore have run. Never completes.
    pub(super) async fn run_marker(self: Rc<QueueBarrier>, queue: usize) {
        poll_fn(|cx| {
            let was_woken = self.tasks[queue].replace(Some(cx.waker().clone())).is_none();
            if was_woken && self.missing.get() > 0 {
                self.missing.set(self.missing.get() - 1);
            }
            if self.missing.get() == 0
                && let Some(reactor) = self.reactor.take()
            {
                reactor.wake();
            }
            Poll::Pending
        })
        .await
    }

    async fn wait(&self) {
        self.missing.set(OTHER_QUEUES);
        for task in &self.tasks {
            // A marker without a waker is already scheduled for its first run.
            if let Some(waker) = task.take() {
                waker.wake();
            }
        }
        poll_fn(|cx| match self.missing.get() {
            0 => Poll::Ready(()),
            _ => {
                self.reactor.replace(Some(cx.waker().clone()));
                Poll::Pending
            }
        })
        .await;
    }
}
