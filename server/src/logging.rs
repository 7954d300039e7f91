//! Output of the broker's log (standard error) and of the audit log.
//!
//! Dedicated threads do the writing, because a pipe's reader may stall or exit and a disk may fill up. Invariant:
//! logging never blocks a core, and costs it only the memory for the line. While [`LOG_QUEUE_LINES`] lines are queued,
//! further lines are dropped and counted. Lines whose write fails are also lost.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Mutex, OnceLock};

use engine::io::uring;
use tracing_subscriber::EnvFilter;

use crate::limits::{AUDIT_LINES, LOG_LINES, LOG_PATIENCE};

/// Environment variable with the log filter, such as `debug` or `corelog=trace,info`. The default is `info`.
const LEVELS: &str = "CORELOG_LOG";

/// A message to the log writer thread.
enum Said {
    Line(Vec<u8>),
    /// Requests a confirmation once all earlier lines are written.
    All(Sender<()>),
}

/// Channel to the log writer thread. If unset, there is no such thread and callers write directly.
static SAID: OnceLock<Sender<Said>> = OnceLock::new();
/// Channel to the audit writer thread, and the receiver of its flush confirmations. An empty line requests a flush.
static AUDIT: Mutex<Option<(SyncSender<String>, Receiver<()>)>> = Mutex::new(None);
/// Number of log lines queued but not yet written.
static WAITING: AtomicUsize = AtomicUsize::new(0);
/// Number of log lines dropped since the last one was written.
static LOST: AtomicUsize = AtomicUsize::new(0);

/// Installs the `tracing` subscriber and starts the thread that writes to standard error.
///
/// # Errors
/// If `CORELOG_LOG` is not a valid filter.
pub fn start() -> Result<(), String> {
    let levels = std::env::var(LEVELS).unwrap_or_else(|_| "info".to_owned());
    let filter = EnvFilter::try_new(&levels)
        .map_err(|error| format!("{LEVELS}={levels} is not a valid log filter ({error}). Try debug, or corelog=trace,info."))?;
    let (sender, said) = channel();
    if uring::spawn_beside("log", None, move || write(&said)).is_ok() {
        assert!(SAID.set(sender).is_ok(), "logging is started only once");
    }
    let ansi = io::IsTerminal::is_terminal(&io::stderr());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Lines).with_ansi(ansi).init();
    Ok(())
}

/// Starts the thread that appends audit lines to `path` (`-` for standard output) and returns its channel.
///
/// # Errors
/// If the file cannot be opened or the thread cannot be started.
pub fn start_audit(path: &Path) -> Result<SyncSender<String>, String> {
    let (path, (sender, lines)) = (path.to_owned(), sync_channel::<String>(AUDIT_LINES));
    let cannot = |error| format!("Cannot write the audit log to {}: {error}. See --audit-log.", path.display());
    let mut file = (path != Path::new("-")).then(|| open_audit(&path)).transpose().map_err(cannot)?;
    let (of_thread, (is_through, through)) = (path.clone(), channel());
    *AUDIT.lock().expect("the audit channel lock is not poisoned") = Some((sender.clone(), through));
    let write = move || {
        let mut has_failed = false;
        for line in lines {
            if line.is_empty() {
                let _ = is_through.send(());
                continue;
            }
            // Reopen the path if log rotation has moved the file.
            if let Some(file) = file.as_mut().filter(|file| !is_at(file, &of_thread))
                && let Ok(new) = open_audit(&of_thread)
            {
                *file = new;
            }
            let written = file
                .as_mut()
                .map_or_else(|| io::stdout().write_all(line.as_bytes()), |file| file.write_all(line.as_bytes()));
            if let (false, Err(error)) = (std::mem::replace(&mut has_failed, written.is_err()), written) {
                tracing::error!("cannot write to the audit log; entries are lost until writes succeed again: {error}");
            }
        }
    };
    uring::spawn_beside("audit", None, write).map(|()| sender).map_err(cannot)
}

fn open_audit(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

fn is_at(file: &File, path: &Path) -> bool {
    let [own, there] = [file.metadata(), path.metadata()].map(|it| it.ok().map(|it| (it.dev(), it.ino())));
    own == there
}

/// Logs `exit_message` even if the queue is full, then flushes the audit log and the log. Waits at most
/// [`LOG_FLUSH_TIMEOUT`] for each.
pub fn finish(last_words: Option<&str>) {
    if let Some(words) = last_words {
        say(format!("corelog: {words}\n").into_bytes());
    }
    if let Some((lines, through)) = AUDIT.lock().expect("the audit channel lock is not poisoned").take() {
        drop(lines.try_send(String::new()));
        let _ = through.recv_timeout(LOG_PATIENCE);
    }
    if let Some(said) = SAID.get() {
        let (written, all) = channel();
        drop(said.send(Said::All(written)));
        let _ = all.recv_timeout(LOG_PATIENCE);
    }
}

/// Queues a line without blocking, or writes it directly if there is no writer thread.
fn say(line: Vec<u8>) {
    match SAID.get() {
        Some(said) => {
            WAITING.fetch_add(1, Ordering::Relaxed);
            drop(said.send(Said::Line(line)));
        }
        None => drop(io::stderr().write_all(&line)),
    }
}

/// Main loop of the log writer thread, which may block on standard error.
fn write(said: &Receiver<Said>) {
    let mut stderr = io::stderr();
    for said in said {
        match said {
            Said::Line(line) => {
                let lost = LOST.swap(0, Ordering::Relaxed);
                if lost > 0 {
                    drop(writeln!(stderr, "corelog: {lost} log lines are missing here; they were dropped because standard error \
                         was not read fast enough."));
                }
                drop(stderr.write_all(&line));
                WAITING.fetch_sub(1, Ordering::Relaxed);
            }
            Said::All(written) => drop(written.send(())),
        }
    }
}

/// The `Write` adapter for `tracing`. Each `write` call carries one whole line.
struct Lines;

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if WAITING.load(Ordering::Relaxed) < LOG_LINES {
            say(line.to_vec());
        } else {
            LOST.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
