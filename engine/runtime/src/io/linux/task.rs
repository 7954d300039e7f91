//! Counts a core's runnable tasks, which glommio does not report, so that the reactor knows when the core may sleep.
//!
//! Every task except the reactor is polled with a [`TaskWaker`] in place of the executor's waker.
//!
//! Invariant: a task is counted from its creation or wake-up until its next poll begins or it is dropped.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

use wire::costs::time_poll;

use super::remote_waker::RemoteWaker;
use super::{Core, TaskGuard};
use crate::io::system::thread_cpu_ns;
use crate::io::{Class, LocalFuture};

thread_local! {
    /// Identifies the core that runs on this thread. Null on other threads.
    static CURRENT_CORE: Cell<*const RemoteWaker> = const { Cell::new(std::ptr::null()) };
    static RUNNABLE: Cell<Runnable> = const { Cell::new(Runnable { all: 0, outside_foreground: 0 }) };
    /// The reactor's waker, while it waits in [`wait_for_task_outside_foreground`].
    static WAITING_REACTOR: Cell<Option<Waker>> = const { Cell::new(None) };
}

/// The numbers of tasks that wait for the CPU.
#[derive(Clone, Copy)]
pub(super) struct Runnable {
    pub(super) all: isize,
    pub(super) outside_foreground: isize,
}

/// Returns the counts of this thread's core.
pub(super) fn runnable() -> Runnable {
    RUNNABLE.get()
}

/// Waits until a task outside the foreground class runs or is dropped. Such a task must be runnable.
pub(super) async fn wait_for_task_outside_foreground() {
    let mut has_waited = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        WAITING_REACTOR.set(Some(context.waker().clone()));
        Poll::Pending
    })
    .await;
}

/// Declares that this thread runs the tasks of `core`.
pub(super) fn bind_thread(core: &Core) {
    CURRENT_CORE.set(Arc::as_ptr(&core.remote_waker));
}

/// Wakes one task, from any thread.
struct TaskWaker {
    core: Arc<RemoteWaker>,
    class: Class,
    /// False while the task is runnable and after it has ended. Only the task's own thread accesses the flag.
    is_waiting: AtomicBool,
    /// The executor's waker for the task, known from the first poll on.
    scheduler: OnceLock<Waker>,
}

impl TaskWaker {
    fn is_on_own_thread(&self) -> bool {
        CURRENT_CORE.get() == Arc::as_ptr(&self.core)
    }

    fn count(&self, change: isize) {
        let mut runnable = RUNNABLE.get();
        runnable.all += change;
        if self.class != Class::Foreground {
            runnable.outside_foreground += change;
        }
        RUNNABLE.set(runnable);
    }

    /// Stops counting the task. `is_waiting` determines whether a later wake-up has an effect.
    fn uncount(&self, is_waiting: bool) {
        if !self.is_waiting.load(Ordering::Relaxed) {
            self.count(-1);
        }
        self.is_waiting.store(is_waiting, Ordering::Relaxed);
        if self.class != Class::Foreground
            && let Some(reactor) = WAITING_REACTOR.take()
        {
            reactor.wake();
        }
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if self.is_on_own_thread() {
            self.wake_by_ref();
        } else {
            // Hand over this reference, because glommio can free a task only on the task's own thread.
            Arc::clone(&self.core).wake(self.into());
        }
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_on_own_thread() {
            self.core.wake(self.clone().into());
        } else if self.is_waiting.load(Ordering::Relaxed) {
            self.is_waiting.store(false, Ordering::Relaxed);
            self.count(1);
            self.scheduler.get().expect("a waiting task must have been polled").wake_by_ref();
        }
    }
}

/// Wraps a task's future, so that the task is counted while it is runnable.
pub(super) struct CountedTask {
    /// The wrapped future, or `None` once it has completed.
    future: Option<LocalFuture<'static, ()>>,
    /// Keeps this task in its core's list of unfinished tasks. `None` once the task has completed.
    ///
    /// The task's final poll must drop the future first and then this guard. Otherwise the glommio executor leaks the
    /// task.
    alive: Option<TaskGuard>,
    state: Arc<TaskWaker>,
    waker: Waker,
}

impl CountedTask {
    /// Creates a runnable task. The caller must spawn it at once, in the queue of `class`.
    pub(super) fn new(core: &Core, class: Class, future: LocalFuture<'static, ()>, alive: Option<TaskGuard>) -> Self {
        let core = core.remote_waker.clone();
        let state = Arc::new(TaskWaker { core, class, is_waiting: AtomicBool::new(false), scheduler: OnceLock::new() });
        state.count(1);
        CountedTask { future: Some(future), alive, waker: state.clone().into(), state }
    }
}

impl Future for CountedTask {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let task = self.get_mut();
        task.state.scheduler.get_or_init(|| context.waker().clone());
        task.state.uncount(true);
        let future = task.future.as_mut().expect("a task must not be polled after it has completed");
        let polled = time_poll(thread_cpu_ns, || future.as_mut().poll(&mut Context::from_waker(&task.waker)));
        if polled.is_ready() {
            task.future = None;
            task.alive = None;
        }
        polled
    }
}

impl Drop for CountedTask {
    fn drop(&mut self) {
        self.state.uncount(false);
    }
}
