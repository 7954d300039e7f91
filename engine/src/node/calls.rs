//! Runs a function on another core and returns its result, for work off the data path.
//!
//! A network core uses this for everything that needs the state of a shard, such as its lease or its links.
//!
//! Invariants: calls from one core start in order. A call that its caller abandons is cancelled, so that it holds no
//! memory on behalf of a request that has ended.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;

use engine_runtime::io::{Class, LocalFuture, local};
use futures_lite::future::or;

use super::{Core, Message};

type Value = Box<dyn Any + Send>;
type Function = Box<dyn FnOnce(Core) -> LocalFuture<'static, Value> + Send>;
/// The index of the calling core, and its number for the call.
type CallId = (usize, u64);

/// A message about a call.
pub struct CallMessage(CallId, Step);

enum Step {
    Start(Function),
    Cancel,
    Return(Value),
}

/// The calls that one core has made, and those that it runs.
#[derive(Default)]
pub(super) struct Calls {
    waiting: RefCell<BTreeMap<CallId, local::Sender<Value>>>,
    /// Dropping an entry cancels the call.
    running: RefCell<BTreeMap<CallId, local::Sender<()>>>,
}

/// Cancels a call when it is dropped, unless the call has returned.
struct PendingCall {
    core: Core,
    to: usize,
    id: CallId,
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if self.core.0.calls.waiting.borrow_mut().remove(&self.id).is_some() {
            self.core.send(self.to, Message::Call(CallMessage(self.id, Step::Cancel)));
        }
    }
}

impl Core {
    /// Sends `function` to core `to` now. The future yields its result, or `None` if the node is shutting down.
    pub(super) fn call<T: Send + 'static>(
        &self,
        to: usize,
        function: impl AsyncFnOnce(Core) -> T + Send + 'static,
    ) -> LocalFuture<'static, Option<T>> {
        let function: Function = Box::new(|core| Box::pin(async move { Box::new(function(core).await) as Value }));
        let (pending, result) = self.start_call(to, function);
        Box::pin(async move {
            let _pending = pending;
            Some(*result.await?.downcast().expect("a call returns the type of its function"))
        })
    }

    fn start_call(&self, to: usize, function: Function) -> (PendingCall, local::Receiver<Value>) {
        let id = (self.io().core(), self.token());
        let (sender, receiver) = local::oneshot();
        self.0.calls.waiting.borrow_mut().insert(id, sender);
        self.send(to, Message::Call(CallMessage(id, Step::Start(function))));
        (PendingCall { core: self.clone(), to, id }, receiver)
    }

    pub(super) fn on_call_message(&self, CallMessage(id, step): CallMessage) {
        match step {
            Step::Start(function) => {
                let (sender, cancelled) = local::oneshot();
                self.0.calls.running.borrow_mut().insert(id, sender);
                let core = self.clone();
                let run = async move {
                    let value = function(core.clone()).await;
                    core.0.calls.running.borrow_mut().remove(&id);
                    core.send(id.0, Message::Call(CallMessage(id, Step::Return(value))));
                };
                let mut task = Box::pin(or(run, async { _ = cancelled.await }));
                // The first step runs before any later message, as that of a request does.
                if local::poll_now(&mut task).is_none() {
                    self.io().spawn(Class::Foreground, task);
                }
            }
            Step::Cancel => drop(self.0.calls.running.borrow_mut().remove(&id)),
            Step::Return(value) => {
                let caller = self.0.calls.waiting.borrow_mut().remove(&id);
                if let Some(caller) = caller {
                    caller.send(value);
                }
            }
        }
    }
}
