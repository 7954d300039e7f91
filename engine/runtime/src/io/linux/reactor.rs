//! The reactor: a core's I/O event loop. It processes I/O operations, timers and wake-ups from other cores, and
//! puts an idle core to sleep.
//!
//! The reactor is a task in the executor's foreground task queue. It runs after the other runnable tasks have
//! each had a turn, so one system call submits all their operations.
//!
//! When no task is runnable, one system call submits the queued operations and waits for the next completion. Sleeping
//! is not left to glommio, which would wait on a separate io_uring of its own. Linux notifies one ring of another's
//! completions only after an RCU grace period (15 ms).
//!
//! Invariant: a core goes to sleep in this order, so that no wake-up is lost:
//! - It announces that it will sleep, so that other cores signal it.
//! - It checks once more for wakers that other cores have queued.
//! - It sleeps, with a read of its eventfd and a timeout for its first timer in flight.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::{Core, task};
use crate::io::driver::Operation;
use crate::io::driver::op::{Descriptor, Op};
use crate::io::system;

/// While only foreground tasks run, one in this many rounds returns to the executor's scheduler and checks the distant
/// timers. Both read the clock.
const FULL_ROUND_INTERVAL: u32 = 4;
/// Retry delay after ENOMEM when reading the eventfd through which other cores wake this core.
const WAKEUP_RETRY_NS: u64 = 10_000_000;
/// A round of busy-polling that takes longer than this was preempted, so its duration is not CPU time.
const MAX_POLL_NS: u64 = 50_000;

/// Runs the core's I/O event loop until shutdown. It processes I/O operations, timers and wake-ups from other
/// cores, and sleeps when there is no work.
pub(super) async fn run_reactor(core: Rc<Core>) {
    let event = Rc::new(core.remote_waker.target.event().expect("failed to duplicate the core's wake-up eventfd"));
    let mut reactor = Reactor { core: &core, event, event_read: None, idle_since: None, last_poll: None };
    let (mut spare, mut round) = (Vec::new(), 0);
    core.driver.start_sending_wake_ups(&core.remote_waker.target);
    while !core.ended.get() {
        if reactor.should_sleep() {
            reactor.sleep();
            // The executor charges the sleep to the foreground queue. A queue that became runnable before that charge
            // would get a share of the sleep as credit, and would keep the foreground queue waiting.
            super::yield_now().await;
            round = 0;
        }
        core.remote_waker.wake_queued(&mut spare);
        // A task outside the foreground class may run for a whole time slice.
        if !core.driver.may_defer_round() || task::runnable().outside_foreground > 0 {
            core.driver.drive(false);
        }
        core.timers.begin_round();
        if round == 0 || core.timers.is_deadline_near() {
            core.timers.fire();
        }
        round = (round + 1) % FULL_ROUND_INTERVAL;
        let runnable = task::runnable();
        if runnable.all > 0 {
            (reactor.idle_since, reactor.last_poll) = (None, None);
        }
        if runnable.all > 0 && runnable.all == runnable.outside_foreground {
            // If the reactor stayed runnable, it would spend the foreground queue's whole CPU share on polling.
            task::wait_for_task_outside_foreground().await;
        } else if round == 0 || runnable.outside_foreground > 0 {
            super::yield_now().await;
        } else {
            futures_lite::future::yield_now().await;
        }
    }
    core.driver.stop_sending_wake_ups();
}

struct Reactor<'a> {
    core: &'a Core,
    event: Descriptor,
    /// The latest read of `event`. It completes when another thread signals this core.
    event_read: Option<Operation>,
    /// When busy-polling began, in monotonic nanoseconds.
    idle_since: Option<u64>,
    /// When the current round began, if it only polls. The first idle round does not count: it submits operations.
    last_poll: Option<u64>,
}

impl Reactor<'_> {
    /// Returns true if no task has been runnable for the configured busy-polling time.
    fn should_sleep(&mut self) -> bool {
        let mut has_spun = || {
            let now = system::monotonic_ns();
            if let Some(polled) = self.last_poll.map(|last| now - last).filter(|polled| *polled <= MAX_POLL_NS) {
                self.core.polling_ns.update(|total| total + polled);
            }
            self.last_poll = self.idle_since.and(Some(now));
            now - *self.idle_since.get_or_insert(now) >= self.core.spin.as_nanos() as u64
        };
        task::runnable().all == 0 && (self.core.spin.is_zero() || has_spun())
    }

    /// Blocks the core's thread until an I/O operation completes, a timer expires or another core wakes it. Returns
    /// immediately if one of these has already happened.
    fn sleep(&mut self) {
        let core = self.core;
        self.last_poll = None;
        core.timers.end_run(system::monotonic_ns());
        if core.remote_waker.prepare_to_sleep() {
            self.ensure_event_read();
            if let Some(deadline) = core.timers.first() {
                core.driver.arm_timer(deadline);
            }
            core.driver.submit_and_wait();
        }
        core.remote_waker.mark_awake();
    }

    /// Queues a read of the eventfd unless one is in flight. After a failed read, limits the next sleep instead.
    fn ensure_event_read(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        let op = match self.event_read.as_mut().map(|read| Pin::new(read).poll(&mut context)) {
            Some(Poll::Pending) => return,
            Some(Poll::Ready((Ok(_), op))) => op,
            Some(Poll::Ready((Err(_), _))) => {
                self.event_read = None;
                return self.core.driver.arm_timer(system::monotonic_ns() + WAKEUP_RETRY_NS);
            }
            None => Op::ReadEvent { event: self.event.clone(), count: Box::default() },
        };
        self.event_read = Some(self.core.start(op));
    }
}
