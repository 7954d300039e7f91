//! What the broker says of itself, on standard error; and where its audit goes.
//!
//! A thread of its own writes there, because who reads may stand still or be gone, and the disk behind a file may be full.
//! The invariant: saying something costs a core the memory of a line. When [`LOG_LINES`] wait to be written the next ones
//! are lost and counted, and so is what cannot be written at all.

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

/// The variable that names the levels, such as `debug` or `corelog=trace,info`; `info` if it is unset.
const LEVELS: &str = "CORELOG_LOG";

/// What the thread that writes is sent.
enum Said {
    Line(Vec<u8>),
    /// Whoever waits for all before it to be written.
    All(Sender<()>),
}

/// Unset if there is no thread: then who says something writes it.
static SAID: OnceLock<Sender<Said>> = OnceLock::new();
/// Where the lines of the audit are sent, and what answers an empty one when all before it are written.
static AUDIT: Mutex<Option<(SyncSender<String>, Receiver<()>)>> = Mutex::new(None);
/// Lines that are not written yet.
static WAITING: AtomicUsize = AtomicUsize::new(0);
/// Lines that were lost since the last that was written.
static LOST: AtomicUsize = AtomicUsize::new(0);

/// Has all that is traced written to standard error from now on.
///
/// # Errors
/// The sentence that says what is wrong with the levels.
pub fn start() -> Result<(), String> {
    let levels = std::env::var(LEVELS).unwrap_or_else(|_| "info".to_owned());
    let filter = EnvFilter::try_new(&levels)
        .map_err(|error| format!("{LEVELS}={levels} names no levels ({error}). Try debug, or corelog=trace,info."))?;
    let (sender, said) = channel();
    if uring::spawn_beside("log", None, move || write(&said)).is_ok() {
        assert!(SAID.set(sender).is_ok(), "logging starts once");
    }
    let ansi = io::IsTerminal::is_terminal(&io::stderr());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Lines).with_ansi(ansi).init();
    Ok(())
}

/// Has what is sent written to the end of that file, or for `-` to standard output.
///
/// # Errors
/// The sentence that says why it cannot.
pub fn start_audit(path: &Path) -> Result<SyncSender<String>, String> {
    let (path, (sender, lines)) = (path.to_owned(), sync_channel::<String>(AUDIT_LINES));
    let cannot = |error| format!("The audit cannot be written to {}: {error}. See --audit-log.", path.display());
    let mut file = (path != Path::new("-")).then(|| open_audit(&path)).transpose().map_err(cannot)?;
    let (of_thread, (is_through, through)) = (path.clone(), channel());
    *AUDIT.lock().expect("no holder of the lock panics") = Some((sender.clone(), through));
    let write = move || {
        let mut has_failed = false;
        for line in lines {
            if line.is_empty() {
                let _ = is_through.send(());
                continue;
            }
            // Who rotates it has moved it away, and may have made another.
            if let Some(file) = file.as_mut().filter(|file| !is_at(file, &of_thread))
                && let Ok(new) = open_audit(&of_thread)
            {
                *file = new;
            }
            let written = file
                .as_mut()
                .map_or_else(|| io::stdout().write_all(line.as_bytes()), |file| file.write_all(line.as_bytes()));
            if let (false, Err(error)) = (std::mem::replace(&mut has_failed, written.is_err()), written) {
                tracing::error!("lines of the audit are lost: {error}");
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

/// Says why the process ends, however much waits, and waits until the audit and the log are written, each for [`LOG_PATIENCE`] at most.
pub fn finish(last_words: Option<&str>) {
    if let Some(words) = last_words {
        say(format!("corelog: {words}\n").into_bytes());
    }
    if let Some((lines, through)) = AUDIT.lock().expect("no holder of the lock panics").take() {
        drop(lines.try_send(String::new()));
        let _ = through.recv_timeout(LOG_PATIENCE);
    }
    if let Some(said) = SAID.get() {
        let (written, all) = channel();
        drop(said.send(Said::All(written)));
        let _ = all.recv_timeout(LOG_PATIENCE);
    }
}

/// Never waits for who reads, but where there is no thread to write for it.
fn say(line: Vec<u8>) {
    match SAID.get() {
        Some(said) => {
            WAITING.fetch_add(1, Ordering::Relaxed);
            drop(said.send(Said::Line(line)));
        }
        None => drop(io::stderr().write_all(&line)),
    }
}

/// The thread that may stand still.
fn write(said: &Receiver<Said>) {
    let mut stderr = io::stderr();
    for said in said {
        match said {
            Said::Line(line) => {
                let lost = LOST.swap(0, Ordering::Relaxed);
                if lost > 0 {
                    drop(writeln!(stderr, "corelog: {lost} lines are missing here: they were not taken in time."));
                }
                drop(stderr.write_all(&line));
                WAITING.fetch_sub(1, Ordering::Relaxed);
            }
            Said::All(written) => drop(written.send(())),
        }
    }
}

/// What a line is written to: each call holds a whole one.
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
