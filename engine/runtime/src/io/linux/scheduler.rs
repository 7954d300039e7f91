//! The task scheduler of a core that cannot use glommio, because glommio needs io_uring to start.
//!
//! It schedules as glommio does. Each class has a queue and a virtual runtime: its running time divided by its shares.
//! The runnable queue with the lowest virtual runtime runs until it is empty or one of its tasks calls [`yield_now`].
//! A queue that becomes runnable starts at no less than the lowest virtual runtime, so it gets no credit for idle time.
//!
//! The scheduler never sleeps. The reactor task does, and it is runnable whenever no other task is.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use async_task::{Runnable, Task};

use super::executor::CLASSES;
use crate::io::{Class, system};

#[derive(Default)]
struct Queue {
    tasks: VecDeque<Runnable>,
    /// In nanoseconds multiplied by [`WEIGHT`] and divided by the shares of the class.
    virtual_runtime: u128,
}

#[derive(Default)]
struct Queues {
    by_class: [Queue; CLASSES.len()],
    /// The virtual runtime of the queue that was chosen last.
    lowest: u128,
}

const WEIGHT: u128 = 1000;

thread_local! {
    static QUEUES: RefCell<Queues> = RefCell::default();
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
    /// Set by [`yield_now`], so that the scheduler chooses a queue again before it runs another task.
    static HAS_YIELDED: Cell<bool> = const { Cell::new(false) };
}

/// Returns true if this scheduler runs the tasks of the current thread.
pub(super) fn is_running() -> bool {
    IS_RUNNING.get()
}

/// Spawns `future` on the current thread. Its waker must be invoked only on that thread.
pub(super) fn spawn(class: Class, future: impl Future<Output = ()> + 'static) -> Task<()> {
    let schedule = move |task| {
        QUEUES.with_borrow_mut(|queues| {
            let queue = &mut queues.by_class[class as usize];
            queue.virtual_runtime = queue.virtual_runtime.max(queues.lowest);
            queue.tasks.push_back(task);
        });
    };
    let (runnable, task) = async_task::spawn_local(future, schedule);
    runnable.schedule();
    task
}

/// Puts the current task at the end of its queue, and lets the scheduler choose a queue again.
pub(super) async fn yield_now() {
    HAS_YIELDED.set(true);
    futures_lite::future::yield_now().await;
}

/// Runs the tasks of the current thread until none is runnable.
pub(super) fn run() {
    IS_RUNNING.set(true);
    let mut started_ns = system::monotonic_ns();
    while let Some(class) = QUEUES.with_borrow_mut(Queues::choose) {
        HAS_YIELDED.set(false);
        while !HAS_YIELDED.get()
            && let Some(task) = QUEUES.with_borrow_mut(|queues| queues.by_class[class].tasks.pop_front())
        {
            task.run();
        }
        let now_ns = system::monotonic_ns();
        let charge = u128::from(now_ns - started_ns).max(1) * WEIGHT / CLASSES[class].shares as u128;
        QUEUES.with_borrow_mut(|queues| queues.by_class[class].virtual_runtime += charge);
        started_ns = now_ns;
    }
    IS_RUNNING.set(false);
}

impl Queues {
    /// Returns the index of the runnable queue with the lowest virtual runtime.
    fn choose(&mut self) -> Option<usize> {
        let runnable = self.by_class.iter().enumerate().filter(|(_, queue)| !queue.tasks.is_empty());
        let (class, queue) = runnable.min_by_key(|(_, queue)| queue.virtual_runtime)?;
        self.lowest = queue.virtual_runtime;
        Some(class)
    }
}
