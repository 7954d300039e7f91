//! Runs a broker as a child process with its own temporary directory.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for waiting on a broker, long enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const TICK: Duration = Duration::from_millis(5);

/// The message that the broker logs for each fault injected by `CORELOG_FAULT`.
pub(crate) const INJECTED: &str = "a fault is injected";

/// A test's temporary directory, on the build disk rather than in memory. It is kept if the test fails.
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new(test: &str) -> Folder {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{test}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("the build's folder is writable");
        Folder(path)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.path("data")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !thread::panicking() {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// A running broker with one shard; killed when dropped.
pub(crate) struct Broker {
    child: Child,
    log: PathBuf,
    /// The address of the client listener.
    pub(crate) address: SocketAddr,
}

/// The exit status and log of a broker process.
#[derive(Debug)]
pub(crate) struct Exited {
    /// The process's exit status.
    pub(crate) status: ExitStatus,
    /// Everything the process wrote to stderr.
    pub(crate) log: String,
}

impl Exited {
    /// Returns true if the broker exited with status 1 and an error message, rather than by a panic or signal.
    pub(crate) fn failed_cleanly(&self) -> bool {
        self.status.code() == Some(1) && self.log.contains("corelog: ")
    }
}

/// Returns the base command for a one-core broker. Flags added later cannot override these.
pub(crate) fn command(folder: &Folder) -> Command {
    let mut command = unsized_command(folder);
    command.args(["--memory", "64MiB", "--journal", "16MiB"]);
    command
}

/// Like [`command`], but without `--memory` and `--journal`.
pub(crate) fn unsized_command(folder: &Folder) -> Command {
    let core = engine_runtime::io::linux::inherited_cpus()[0];
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.args(["--cores", &core.to_string(), "--data-dir"]);
    command.arg(folder.data()).env_remove("CORELOG_FAULT").env_remove("CORELOG_LOG").stdin(Stdio::null());
    command
}

impl Broker {
    /// Starts a broker with `CORELOG_FAULT` set to `faults`. Returns an error if it exits before listening.
    pub(crate) fn start(folder: &Folder, faults: &str) -> Result<Broker, Exited> {
        let mut command = command(folder);
        Broker::spawn(folder, command.args(["--listen", "127.0.0.1:0", "--http", "off"]).env("CORELOG_FAULT", faults))
    }

    pub(crate) fn spawn(folder: &Folder, command: &mut Command) -> Result<Broker, Exited> {
        let log = folder.path("log");
        let output = File::create(&log).expect("the folder is writable");
        let mut child = command.stdout(Stdio::null()).stderr(output).spawn().expect("the broker's binary runs");
        let ended = |status| Exited { status, log: fs::read_to_string(&log).expect("the broker's log is readable") };
        let address = await_some("the broker to start", || {
            if let Some(status) = child.try_wait().expect("the process status is available") {
                return Some(Err(ended(status)));
            }
            listening(&fs::read_to_string(&log).expect("the broker's log is readable")).map(Ok)
        })?;
        Ok(Broker { child, log, address })
    }

    /// Returns the process id.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the broker's log so far.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("the broker's log is readable")
    }

    /// Waits until the log contains `words`.
    pub(crate) fn await_log(&self, words: &str) {
        await_some(&format!("\"{words}\" in the log"), || self.log().contains(words).then_some(()));
    }

    /// Sends the signal that `flag` names, such as `-STOP`.
    pub(crate) fn signal(&self, flag: &str) {
        signal(&self.child, flag);
    }

    /// Sends SIGTERM and waits for the broker to exit.
    pub(crate) fn stop(self) -> Exited {
        terminate(&self.child);
        self.wait_for_exit()
    }

    /// Waits for the broker to exit.
    pub(crate) fn wait_for_exit(mut self) -> Exited {
        let status =
            await_some("the process to exit", || self.child.try_wait().expect("the process status is available"));
        Exited { status, log: self.log() }
    }

    /// Returns the broker's anonymous resident memory (`RssAnon`) in bytes.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.status_bytes("RssAnon:")
    }

    /// Returns the broker's peak resident memory in bytes, without the pages of its binary.
    pub(crate) fn peak_heap_bytes(&self) -> u64 {
        self.status_bytes("VmHWM:").saturating_sub(self.status_bytes("RssFile:"))
    }

    fn status_bytes(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).expect("the process runs");
        let line = status.lines().find(|line| line.starts_with(field)).expect("the process status has the field");
        line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).expect("a number") << 10
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the disk space that the files below `path` take.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    let children = fs::read_dir(path).into_iter().flatten().flatten();
    path.metadata().map_or(0, |it| it.blocks() * 512)
        + children.map(|child| allocated_bytes(&child.path())).sum::<u64>()
}

/// Sends SIGTERM to a broker.
pub(crate) fn terminate(child: &Child) {
    signal(child, "-TERM");
}

pub(crate) fn signal(child: &Child, flag: &str) {
    let sent = Command::new("kill").args([flag, &child.id().to_string()]).status().expect("the kill command runs");
    assert!(sent.success(), "a child process exists until it is reaped");
}

/// Returns the listener address from the log, or `None` if startup has not finished.
pub(crate) fn listening(log: &str) -> Option<SocketAddr> {
    let (_, rest) = log.split_once("listening on ")?;
    rest.split_once([',', ' '])?.0.parse().ok()
}

/// Calls `poll` until it returns a value. Panics after `TIMEOUT`.
pub(crate) fn await_some<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        thread::sleep(TICK);
    }
}
