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
const DOORBELL_RETRY: Duration = Duration::from_millis(10);

/// Drives the core's ring until the core shuts down.
pub(super) async fn pump(core: Rc<Core>, patrol: Rc<Patrol>) {
    let mut spare = Vec::new();
    while !core.ended.get() {
        work(&core, &mut spare).await;
        let polls = core.polls.get();
        patrol.has_been_round().await;
        if core.polls.get() == polls && !core.ended.get() {
            sleep(&core, &mut spare);
        }
    }
}

/// Polls for events, yielding to other tasks in between, until the core has been idle for the spin duration.
async fn work(core: &Core, spare: &mut Vec<Waker>) {
    let spin_ns = core.spin.as_nanos() as u64;
    let mut idle_rounds = 0;
    let mut idle_since = 0;
    loop {
        if round(core, spare) {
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
fn round(core: &Core, spare: &mut Vec<Waker>) -> bool {
    let answered = core.doorbells[core.index].answer(spare);
    let turn = core.ring.turn(false);
    let fired = core.timers.fire();
    answered + turn.submitted + turn.completed + fired > 0 || turn.unsubmitted
}

/// Blocks the thread until the next event, unless one is already pending.
fn sleep(core: &Core, spare: &mut Vec<Waker>) {
    let doorbell = &core.doorbells[core.index];
    let quiet = doorbell.fall_asleep();
    if let Some(deadline) = core.timers.first() {
        core.ring.arm_timer(deadline);
    }
    if quiet && !settle(core, spare) {
        core.ring.wait();
    }
    doorbell.awake();
}

/// Enters the kernel one last time before sleeping. Returns true if there is work to do.
fn settle(core: &Core, spare: &mut Vec<Waker>) -> bool {
    let turn = core.ring.turn(true);
    turn.completed > 0 || turn.unsubmitted || core.timers.fire() > 0 || core.doorbells[core.index].answer(spare) > 0
}

/// Polls the wake-up eventfd forever, so that a signal from another core produces a completion on this core's ring.
pub(super) async fn hear_doorbell(core: Rc<Core>) {
    let event = Rc::new(core.doorbells[core.index].event().expect("failed to duplicate the core's wake-up eventfd"));
    loop {
        match core.ring.start(Op::Readable { event: event.clone() }).await.0 {
            Ok(_) => system::reset(&event),
            Err(_) => timers::sleep_until(&core, system::monotonic_ns() + DOORBELL_RETRY.as_nanos() as u64).await,
        }
    }
}

/// Lets the reactor wait until every runnable task in the other queues has run, regardless of CPU shares. It wakes a
/// marker task at the back of each queue and waits for all the markers to run.
#[derive(Default)]
pub(super) struct Patrol {
    /// Number of marker tasks that have not run since they were woken.
    missing: Cell<usize>,
    tasks: [RefCell<Option<Waker>>; OTHER_QUEUES],
    pump: RefCell<Option<Waker>>,
}

impl Patrol {
    /// The marker task for the queue with index `queue`. Never completes.
    pub(super) async fn stand(self: Rc<Patrol>, place: usize) {
        poll_fn(|cx| {
            let was_asked = self.tasks[place].replace(Some(cx.waker().clone())).is_none();
            if was_asked && self.missing.get() > 0 {
                self.missing.set(self.missing.get() - 1);
            }
            if self.missing.get() == 0
                && let Some(pump) = self.pump.take()
            {
                pump.wake();
            }
            Poll::Pending
        })
        .await
    }

    async fn has_been_round(&self) {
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
                self.pump.replace(Some(cx.waker().clone()));
                Poll::Pending
            }
        })
        .await;
    }
}
