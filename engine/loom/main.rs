//! Runs the runtime's mailbox and wake-up protocol under loom, which tries the interleavings of the threads and the
//! stale values that a weakly ordered CPU may read.
//!
//! The two files under test are compiled from the runtime's source. [`stand_ins`] supplies everything that they import.
//! A lost wake-up leaves the receiving core asleep for ever, which loom reports as a deadlock.

#[path = "../runtime/src/io/mailbox.rs"]
#[allow(dead_code, unreachable_pub, reason = "the runtime exports these items")]
mod mailbox;
#[path = "../runtime/src/io/linux/remote_waker.rs"]
mod remote_waker;
mod stand_ins;

// The included files find the stand-ins under the paths of the originals.
extern crate self as atomic_waker;
extern crate self as crossbeam_queue;
extern crate self as wire;
use stand_ins::{AtomicWaker, Backend, Io, SegQueue, costs, io};

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};

use loom::thread;

use mailbox::{Mailbox, mailboxes};
use remote_waker::RemoteWaker;

const IO: Io = Io(Backend::Linux(()));

/// A task as the scheduler of its core sees it. Only that core uses the flag, so loom need not track it.
#[derive(Default)]
struct Task {
    is_runnable: AtomicBool,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.is_runnable.store(true, Relaxed);
    }
}

/// Wakes a task through its core's queue, as the runtime's task waker does on a foreign thread.
struct ForeignWaker(Arc<RemoteWaker>, Arc<Task>);

impl Wake for ForeignWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake(self.1.clone().into());
    }
}

fn new_core() -> Arc<RemoteWaker> {
    Arc::new(RemoteWaker::new(io::driver::WakeTarget::new()))
}

/// Makes the calls of an idle reactor, in its order, until `task` is runnable.
fn idle_until_runnable(core: &RemoteWaker, task: &Task) {
    while !task.is_runnable.swap(false, Relaxed) {
        if core.prepare_to_sleep() {
            io::driver::wait_for_signal();
        }
        core.mark_awake();
        core.wake_queued(&mut Vec::new());
    }
}

/// Runs `future` as the only task of a core, which sleeps whenever the task waits.
fn run_on_core<T>(future: impl Future<Output = T>) -> T {
    let core = new_core();
    let task = Arc::new(Task::default());
    let waker = Waker::from(Arc::new(ForeignWaker(core.clone(), task.clone())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => idle_until_runnable(&core, &task),
        }
    }
}

async fn receive(mailbox: &Mailbox<u8>, count: usize) -> Vec<u8> {
    let mut received = Vec::new();
    while received.len() < count {
        received.extend(mailbox.receive().await);
    }
    received
}

/// Like `loom::model`, but explores only the schedules with at most `max_preemptions`, unless `LOOM_MAX_PREEMPTIONS` is
/// set.
fn bounded_model(max_preemptions: usize, test: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(max_preemptions);
    builder.check(test);
}

/// Lets each of `count` threads wake a task of its own on one core.
fn wake_from_threads(count: usize) {
    let core = new_core();
    let tasks: Vec<Arc<Task>> = (0..count).map(|_| Arc::default()).collect();
    for task in &tasks {
        let waker = Arc::new(ForeignWaker(core.clone(), task.clone()));
        thread::spawn(move || waker.wake());
    }
    tasks.iter().for_each(|task| idle_until_runnable(&core, task));
}

#[test]
fn a_core_that_goes_to_sleep_misses_no_wake_up() {
    loom::model(|| wake_from_threads(1));
}

#[test]
fn two_threads_wake_one_core() {
    bounded_model(2, || wake_from_threads(2));
}

#[test]
fn a_core_that_has_shut_down_keeps_no_waker() {
    loom::model(|| {
        let core = new_core();
        let task = Arc::new(Task::default());
        let waker = Arc::new(ForeignWaker(core.clone(), task.clone()));
        let waking = thread::spawn(move || waker.wake());
        drop(core.close());
        waking.join().expect("the thread does not panic");
        assert_eq!(Arc::strong_count(&task), 1);
    });
}

#[test]
fn a_message_wakes_a_sleeping_core() {
    loom::model(|| {
        let receiver = mailboxes(1).remove(0);
        let sender = receiver.external_sender();
        thread::spawn(move || sender.send(0, 7));
        assert_eq!(run_on_core(receive(&receiver, 1)), [7]);
    });
}

#[test]
#[ignore = "long"]
fn the_messages_of_two_cores_arrive_once_and_in_order() {
    bounded_model(2, || {
        let mut cores = mailboxes(3);
        let receiver = cores.remove(0);
        for (sender, messages) in cores.into_iter().zip([&[1, 2][..], &[9]]) {
            thread::spawn(move || messages.iter().for_each(|message| sender.send(&IO, 0, *message)));
        }
        let received = run_on_core(receive(&receiver, 3));
        assert!(matches!(received[..], [1, 2, 9] | [1, 9, 2] | [9, 1, 2]), "received {received:?}");
    });
}
