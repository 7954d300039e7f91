//! The reactor: the task that drives a core's ring, timers and cross-core wake-ups, and puts the core to sleep.
//!
//! The reactor runs in the foreground queue, once after each round of runnable tasks, so all their operations are
//! submitted in one system call. When the core has been idle for a while and no queue has a runnable task, the thread
//! blocks in the kernel until the ring's next completion. glommio would park the thread on its own ring instead, but
//! Linux notifies one ring of another's completions only after an RCU grace period (15 ms).
//!
//! Invariant: the core first announces that it will sleep, so that other cores signal it; then checks for events once
//! more, including in the kernel; and only then sleeps.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::{Core, timers};
use crate::io::ring::op::Op;
use crate::io::ring::system;

/// Number of idle scheduler rounds that the reactor waits before it prepares to sleep.
const IDLE_ROUNDS: u32 = 1;
/// Number of task queues other than the foreground queue, in which the reactor runs.
pub(super) const OTHER_QUEUES: usize = 4;
/// Delay before polling the wake-up eventfd again after the kernel ran out of memory.
const WAKEUP_POLL_RETRY: Duration = Duration::from_millis(10);

/// Drives the core's ring until the core shuts down.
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

/// Processes cross-core wake-ups, the ring and timers once. Returns true if there were events or submissions remain.
fn poll_events(core: &Core, spare: &mut Vec<Waker>) -> bool {
    let woken = core.remote_wakers[core.index].wake_queued(spare);
    let outcome = core.ring.drive(false);
    let fired = core.timers.fire();
    woken + outcome.submitted + outcome.completed + fired > 0 || outcome.unsubmitted
}

/// Blocks the thread until the next event, unless one is already pending.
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

/// Enters the kernel one last time before sleeping. Returns true if there is work to do.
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

/// Lets the reactor wait until every runnable task in the other queues has run, regardless of CPU shares. It wakes a
/// marker task at the back of each queue and waits for all the markers to run.
#[derive(Default)]
pub(super) struct QueueBarrier {
    /// Number of task queues that the barrier is still waiting for. A queue is done once the marker task at its back
    /// has run.
    missing: Cell<usize>,
    tasks: [RefCell<Option<Waker>>; OTHER_QUEUES],
    reactor: RefCell<Option<Waker>>,
}

impl QueueBarrier {
    /// Runs the marker task of task queue `queue`. Each time it is polled, it reports to the barrier that the tasks
    /// queued ahead of it have run. Never completes.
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
