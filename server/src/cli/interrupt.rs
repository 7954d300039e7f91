//! Lets a command finish its step and clean up after Ctrl-C.
//!
//! A thread receives the signals, so that they interrupt no system call of the command. A second signal ends the
//! process at once.
#![expect(unsafe_code, reason = "the standard library has no signal masks and no poll")]

use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often a waiting command checks for a signal.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Shows that SIGINT, SIGTERM and SIGHUP are being caught.
#[derive(Clone, Copy)]
pub(super) struct Interrupt(());

fn signal_set() -> libc::sigset_t {
    // SAFETY: the set and the action are valid for the calls, and the null action changes nothing.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            // A signal stays ignored under nohup.
            if action.sa_sigaction != libc::SIG_IGN {
                libc::sigaddset(&raw mut set, signal);
            }
        }
        set
    }
}

fn change_mask(how: libc::c_int, set: &libc::sigset_t) {
    // SAFETY: the set is valid for the call.
    unsafe { libc::pthread_sigmask(how, set, std::ptr::null_mut()) };
}

fn receive_signals() {
    let mut signal = 0;
    // SAFETY: the set and `signal` are valid for the call.
    unsafe { libc::sigwait(&signal_set(), &raw mut signal) };
    IS_REQUESTED.store(true, Ordering::Relaxed);
    // `timeout` and some shells send one signal twice.
    let repeat = libc::timespec { tv_sec: 0, tv_nsec: 300_000_000 };
    // SAFETY: the set and the time are valid for the call.
    unsafe { libc::sigtimedwait(&signal_set(), std::ptr::null_mut(), &raw const repeat) };
    change_mask(libc::SIG_UNBLOCK, &signal_set());
    loop {
        std::thread::park();
    }
}

impl Interrupt {
    /// Starts to catch the signals. Call it before the command starts any thread, because threads inherit the mask.
    pub(super) fn catch() -> Interrupt {
        static START: Once = Once::new();
        START.call_once(|| {
            change_mask(libc::SIG_BLOCK, &signal_set());
            if std::thread::Builder::new().name("signals".into()).spawn(receive_signals).is_err() {
                change_mask(libc::SIG_UNBLOCK, &signal_set());
            }
        });
        Interrupt(())
    }

    pub(super) fn is_requested(self) -> bool {
        IS_REQUESTED.load(Ordering::Relaxed)
    }

    /// Waits briefly for input, and returns true if standard input can be read without blocking.
    pub(super) fn has_input(self) -> bool {
        let mut input = libc::pollfd { fd: libc::STDIN_FILENO, events: libc::POLLIN, revents: 0 };
        // SAFETY: the call gets one valid entry.
        unsafe { libc::poll(&raw mut input, 1, POLL_INTERVAL.as_millis() as libc::c_int) > 0 }
    }

    /// Lets a pipe on standard input hold 1 MiB, so that its writer continues while the command waits for the cluster.
    /// With the default of 64 KiB, the requests cost more than their records. Other input stays as it is.
    pub(super) fn widen_input(self) {
        // SAFETY: the call takes plain integers.
        unsafe { libc::fcntl(libc::STDIN_FILENO, libc::F_SETPIPE_SZ, 1 << 20) };
    }

    /// Waits briefly, and returns true if standard output takes `PIPE_BUF` bytes without blocking.
    ///
    /// # Errors
    /// [`io::ErrorKind::BrokenPipe`] if the output is a pipe without a reader.
    pub(super) fn accepts_output(self) -> io::Result<bool> {
        let mut output = libc::pollfd { fd: libc::STDOUT_FILENO, events: libc::POLLOUT, revents: 0 };
        // SAFETY: the call gets one valid entry.
        let is_ready = unsafe { libc::poll(&raw mut output, 1, POLL_INTERVAL.as_millis() as libc::c_int) > 0 };
        if output.revents & libc::POLLERR == 0 { Ok(is_ready) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    /// Makes a child process die with this one, and keeps the terminal's Ctrl-C from it.
    pub(super) fn bind_child(self, command: &mut Command) {
        let set = signal_set();
        let prepare = move || {
            change_mask(libc::SIG_UNBLOCK, &set);
            // SAFETY: the call takes plain integers.
            unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
            Ok(())
        };
        // SAFETY: `prepare` makes only async-signal-safe calls.
        unsafe { command.process_group(0).pre_exec(prepare) };
    }
}

/// Reads standard input without a buffer, and fails once a signal has arrived.
impl Read for Interrupt {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let has_input = self.has_input();
            if self.is_requested() {
                return Err(io::Error::other("interrupted"));
            }
            if has_input {
                // SAFETY: the buffer is valid for its length.
                let read = unsafe { libc::read(libc::STDIN_FILENO, buffer.as_mut_ptr().cast(), buffer.len()) };
                return usize::try_from(read).map_err(|_| io::Error::last_os_error());
            }
        }
    }
}
