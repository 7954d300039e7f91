//! Reads single keys from the terminal, for a live view.
#![expect(unsafe_code, reason = "the standard library cannot change the mode of a terminal")]

use std::io::Read;
use std::time::Duration;

use super::interrupt::{Interrupt, POLL_INTERVAL};
use crate::admin::clock::{now, sleep};

/// Turns off line editing and the echo until it is dropped. Ctrl-C and Ctrl-Z keep working.
pub(super) struct Keyboard {
    interrupt: Interrupt,
    /// The earlier mode. `None` while this process has not changed it.
    saved: Option<libc::termios>,
}

/// Returns the mode of standard input, if that is a terminal in whose foreground this process runs.
fn foreground_mode() -> Option<libc::termios> {
    // SAFETY: an all-zero mode is valid, and the calls only write to it.
    unsafe {
        let mut mode = std::mem::zeroed();
        let is_foreground = libc::tcgetpgrp(libc::STDIN_FILENO) == libc::getpgrp();
        (is_foreground && libc::tcgetattr(libc::STDIN_FILENO, &raw mut mode) == 0).then_some(mode)
    }
}

fn set_mode(mode: &libc::termios) {
    // SAFETY: the mode is valid for the call.
    unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, mode) };
}

impl Keyboard {
    pub(super) fn new(interrupt: Interrupt) -> Keyboard {
        Keyboard { interrupt, saved: None }
    }

    /// Waits for `time`. Returns false as soon as the user presses q or a signal arrives.
    pub(super) fn wait_unless_quit(&mut self, time: Duration) -> bool {
        let deadline = now() + time;
        while now() < deadline && !self.interrupt.is_requested() {
            // After Ctrl-Z, the shell has restored its own mode.
            let Some(mut mode) = foreground_mode() else {
                sleep(POLL_INTERVAL);
                continue;
            };
            if mode.c_lflag & libc::ICANON != 0 {
                self.saved.get_or_insert(mode);
                mode.c_lflag &= !(libc::ICANON | libc::ECHO);
                (mode.c_cc[libc::VMIN], mode.c_cc[libc::VTIME]) = (1, 0);
                set_mode(&mode);
            }
            let mut key = *b"q";
            if self.interrupt.has_input()
                && (self.interrupt.read(&mut key).is_err() || key[0].eq_ignore_ascii_case(&b'q'))
            {
                return false;
            }
        }
        !self.interrupt.is_requested()
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        self.saved.iter().filter(|_| foreground_mode().is_some()).for_each(set_mode);
    }
}
