//! Spawning and yielding on either executor: glommio with io_uring, and [`super::scheduler`] with epoll.

use glommio::{Latency, Shares, TaskQueueHandle};

use super::scheduler;
use crate::io::Class;

/// The name of a scheduling class and its share of a busy core's time.
pub(super) struct ClassShares {
    name: &'static str,
    pub(super) shares: usize,
}

/// Indexed by [`Class`].
pub(super) const CLASSES: [ClassShares; Class::Maintenance as usize + 1] = [
    ClassShares { name: "foreground", shares: 1000 },
    ClassShares { name: "replication", shares: 500 },
    ClassShares { name: "catch-up", shares: 200 },
    ClassShares { name: "background", shares: 100 },
    ClassShares { name: "maintenance", shares: 50 },
];

/// The executor of one core.
pub(super) enum Executor {
    /// Holds the task queue of each class.
    Glommio([TaskQueueHandle; CLASSES.len()]),
    Scheduler,
}

/// A spawned task. Dropping the handle cancels the task.
pub(super) enum TaskHandle {
    Glommio(glommio::Task<()>),
    Scheduler(async_task::Task<()>),
}

impl Executor {
    /// Creates the task queues in the glommio executor that is running on this thread.
    pub(super) fn glommio() -> Executor {
        Executor::Glommio(CLASSES.map(|class| {
            glommio::executor().create_task_queue(Shares::Static(class.shares), Latency::NotImportant, class.name)
        }))
    }

    pub(super) fn spawn(&self, class: Class, future: impl Future<Output = ()> + 'static) -> TaskHandle {
        match self {
            Executor::Glommio(queues) => TaskHandle::Glommio(
                glommio::spawn_local_into(future, queues[class as usize])
                    .expect("task queues must exist as long as their core"),
            ),
            Executor::Scheduler => TaskHandle::Scheduler(scheduler::spawn(class, future)),
        }
    }
}

impl TaskHandle {
    /// Lets the task run to its end without a handle.
    pub(super) fn detach(self) {
        match self {
            TaskHandle::Glommio(task) => drop(task.detach()),
            TaskHandle::Scheduler(task) => task.detach(),
        }
    }

    /// Waits for the task to end.
    pub(super) async fn join(self) {
        match self {
            TaskHandle::Glommio(task) => task.await,
            TaskHandle::Scheduler(task) => task.await,
        }
    }
}

/// Yields to other runnable tasks; see [`crate::io::Io::yield_now`].
pub(in crate::io) async fn yield_now() {
    match scheduler::is_running() {
        true => scheduler::yield_now().await,
        false => glommio::executor().yield_task_queue_now().await,
    }
}
