//! Output of the broker's log (standard error) and of the audit log.
//!
//! Dedicated threads do the writing, because a pipe's reader may stall or exit and a disk may fill up. Invariant:
//! logging never blocks a core, and costs it only the memory for the line. While [`LOG_QUEUE_LINES`] lines are queued,
//! further lines are dropped and counted. Lines whose write fails are also lost.

mod json;
mod levels;
mod recent;

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Mutex, OnceLock};

use engine_runtime::io::linux;
use tracing::subscriber::set_global_default;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{fmt, reload};

pub use self::levels::{LevelControl, LogLevels, NOTICE_TARGET, ROOT_LOGGER, parse_level};
use self::recent::RecentLines;
use crate::limits::{LOG_FLUSH_TIMEOUT, LOG_QUEUE_LINES};
use crate::security::audit::AuditQueue;

/// The format of the log (`--log-format`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Lines for people to read, in color on a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The settings that the log needs before the rest of the configuration is read.
#[derive(Debug, Clone, Default)]
pub struct LogSettings {
    /// The value of `--log-format`.
    pub format: LogFormat,
    /// The value of `--log-level`.
    pub levels: LogLevels,
}

/// A message to the log writer thread.
enum LogMessage {
    Line(Vec<u8>, Level),
    /// Requests a confirmation once all earlier lines are written.
    Flush(Sender<()>),
}

/// Channel to the log writer thread. If unset, there is no such thread and callers write directly.
static LOG_SENDER: OnceLock<Sender<LogMessage>> = OnceLock::new();
/// The queue of the audit writer thread, if there is one.
static AUDIT: OnceLock<AuditQueue> = OnceLock::new();
/// Number of log lines queued but not yet written.
static QUEUED: AtomicUsize = AtomicUsize::new(0);
/// Number of log lines dropped since the last one was written.
static DROPPED: AtomicUsize = AtomicUsize::new(0);
/// The lines of the levels INFO and above that were written last. No core takes this lock.
static RECENT: Mutex<RecentLines> = Mutex::new(RecentLines::new());
/// Whether the format is [`LogFormat::Json`].
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Installs the `tracing` subscriber, starts the thread that writes to standard error, and logs the version.
pub fn start(LogSettings { format, levels }: LogSettings) -> LevelControl {
    let is_json = format == LogFormat::Json;
    IS_JSON.store(is_json, Ordering::Relaxed);
    let (sender, queue) = channel();
    if linux::spawn_background_thread("log", move || write(&queue)).is_ok() {
        assert!(LOG_SENDER.set(sender).is_ok(), "logging is started only once");
    }
    let (filter, handle) = reload::Layer::new(levels.filter());
    let subscriber = tracing_subscriber::registry().with(filter);
    let output = fmt::layer().with_writer(QueueWriter(Level::INFO));
    // `init` would also forward the `log` crate's lines, but only in builds where another package enables that feature.
    let installed = match is_json {
        true => set_global_default(subscriber.with(output.event_format(json::JsonFormat))),
        false => set_global_default(subscriber.with(output.with_ansi(io::IsTerminal::is_terminal(&io::stderr())))),
    };
    installed.expect("logging is started only once");
    tracing::info!(target: NOTICE_TARGET, pid = std::process::id(), "Corelog {}", env!("CARGO_PKG_VERSION"));
    LevelControl::new(levels, handle)
}

/// Starts the thread that appends audit lines to `path` (`-` for standard output) and returns its queue.
///
/// # Errors
/// If the file cannot be opened or the thread cannot be started.
pub fn start_audit(path: &Path) -> Result<AuditQueue, String> {
    let to_message = |error| format!("Cannot write the audit log to {}: {error}. See --audit-log.", path.display());
    let mut file = (path != Path::new("-")).then(|| open_audit(path)).transpose().map_err(to_message)?;
    let path = path.to_owned();
    let mut has_failed = false;
    let write = move |line: &str| {
        // Reopen the path if log rotation has moved the file.
        if let Some(file) = file.as_mut().filter(|file| !is_at(file, &path))
            && let Ok(new) = open_audit(&path)
        {
            *file = new;
        }
        let written = file
            .as_mut()
            .map_or_else(|| io::stdout().write_all(line.as_bytes()), |file| file.write_all(line.as_bytes()));
        if let (false, Err(error)) = (std::mem::replace(&mut has_failed, written.is_err()), &written) {
            tracing::error!("cannot write to the audit log ({error}); entries are lost until writes succeed again");
        }
        written
    };
    let (queue, lines) = AuditQueue::open();
    linux::spawn_background_thread("audit", move || lines.write_all(write))
        .map_err(|error| format!("Cannot start a thread: {error}."))?;
    AUDIT.get_or_init(|| queue.clone());
    Ok(queue)
}

fn open_audit(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

fn is_at(file: &File, path: &Path) -> bool {
    let [own, there] = [file.metadata(), path.metadata()].map(|it| it.ok().map(|it| (it.dev(), it.ino())));
    own == there
}

/// Flushes the audit log and the broker log before the process exits, waiting at most [`LOG_FLUSH_TIMEOUT`] for each.
/// First logs `exit_message`, even if the queue of log lines is full.
pub fn finish(exit_message: Option<&str>) {
    if let Some(message) = exit_message {
        enqueue(unfiltered_line(Level::ERROR, message), Level::ERROR);
    }
    if let Some(queue) = AUDIT.get() {
        queue.report_missing(linux::wall_clock_ms());
        queue.flush(LOG_FLUSH_TIMEOUT);
    }
    if let Some(queue) = LOG_SENDER.get() {
        let (written, flushed) = channel();
        drop(queue.send(LogMessage::Flush(written)));
        let _ = flushed.recv_timeout(LOG_FLUSH_TIMEOUT);
    }
}

/// Returns the most recent log lines of the levels INFO and above. It must not be called on a core.
pub(crate) fn recent_lines() -> String {
    RECENT.lock().expect("the lock of the recent lines is not poisoned").text()
}

/// Formats a line that bypasses `tracing`, and so appears at every log level.
fn unfiltered_line(level: Level, message: &str) -> Vec<u8> {
    match IS_JSON.load(Ordering::Relaxed) {
        true => json::Line::new(level, "corelog", message).render().into_bytes(),
        false => format!("corelog: {message}\n").into_bytes(),
    }
}

/// Queues a line without blocking, or writes it directly if there is no writer thread.
fn enqueue(line: Vec<u8>, level: Level) {
    match LOG_SENDER.get() {
        Some(queue) => {
            QUEUED.fetch_add(1, Ordering::Relaxed);
            drop(queue.send(LogMessage::Line(line, level)));
        }
        None => drop(io::stderr().write_all(&line)),
    }
}

/// Main loop of the log writer thread, which may block on standard error.
fn write(message: &Receiver<LogMessage>) {
    let mut stderr = io::stderr();
    for message in message {
        match message {
            LogMessage::Line(line, level) => {
                // More verbose lines can quote requests.
                if level <= Level::INFO {
                    RECENT.lock().expect("the lock of the recent lines is not poisoned").push(&line);
                }
                let lost = DROPPED.swap(0, Ordering::Relaxed);
                if lost > 0 {
                    let notice = format!(
                        "{lost} log lines are missing here; they were dropped because standard error was not read \
                         fast enough."
                    );
                    drop(stderr.write_all(&unfiltered_line(Level::WARN, &notice)));
                }
                drop(stderr.write_all(&line));
                QUEUED.fetch_sub(1, Ordering::Relaxed);
            }
            LogMessage::Flush(written) => drop(written.send(())),
        }
    }
}

/// The `Write` adapter for `tracing`. Each `write` call carries one whole line of the given level.
struct QueueWriter(Level);

impl MakeWriter<'_> for QueueWriter {
    type Writer = QueueWriter;

    fn make_writer(&self) -> QueueWriter {
        QueueWriter(self.0)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> QueueWriter {
        QueueWriter(*event.level())
    }
}

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if QUEUED.load(Ordering::Relaxed) < LOG_QUEUE_LINES {
            enqueue(line.to_vec(), self.0);
        } else {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
