//! Captures the log of the simulated nodes that run on the current thread.

use std::io;
use std::sync::{Arc, Mutex};

use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, NoSubscriber};

/// Collects the lines of level info and above until it is dropped.
pub struct CapturedLog {
    output: Output,
    _guard: DefaultGuard,
    /// While only one subscriber exists, `tracing` disables any log statement that is first reached by a thread without
    /// a subscriber, such as another test.
    _second_subscriber: Dispatch,
}

#[derive(Clone, Default)]
struct Output(Arc<Mutex<String>>);

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("the lock is not poisoned").push_str(&String::from_utf8_lossy(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CapturedLog {
    /// Starts to capture the log of the current thread.
    pub fn start() -> CapturedLog {
        let (output, _second_subscriber) = (Output::default(), Dispatch::new(NoSubscriber::default()));
        let writer = output.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).without_time().with_writer(move || writer.clone());
        CapturedLog { output, _guard: tracing::subscriber::set_default(subscriber.finish()), _second_subscriber }
    }

    /// Returns the lines so far.
    pub fn text(&self) -> String {
        self.output.0.lock().expect("the lock is not poisoned").clone()
    }

    /// Asserts that exactly `count` lines contain all of `phrases`.
    #[track_caller]
    pub fn assert_lines(&self, count: usize, phrases: &[&str]) {
        let text = self.text();
        let found = text.lines().filter(|line| phrases.iter().all(|phrase| line.contains(phrase))).count();
        assert_eq!(found, count, "lines with {phrases:?} in:\n{text}");
    }
}
