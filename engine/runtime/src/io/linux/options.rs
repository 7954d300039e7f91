//! The choices that a process makes about its use of the kernel.

use super::StartError;

/// The kernel interface through which the cores perform I/O. Both give the same durability and use the same files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoBackend {
    /// io_uring for sockets, files and timers. Needs Linux 6.1 or later.
    Uring,
    /// epoll for sockets and timers, and a few threads per core for files.
    Epoll,
}

impl IoBackend {
    /// Parses the value of `--io`. Returns `None` for `auto`.
    ///
    /// # Errors
    /// A message that lists the valid values.
    pub fn parse(text: &str) -> Result<Option<IoBackend>, String> {
        match text {
            "auto" => Ok(None),
            "uring" => Ok(Some(IoBackend::Uring)),
            "epoll" => Ok(Some(IoBackend::Epoll)),
            other => Err(format!("--io is '{other}'; expected auto, uring or epoll")),
        }
    }
}

/// Whether files bypass the page cache (O_DIRECT).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DirectIo {
    /// Direct I/O where the filesystem supports it. Elsewhere buffered I/O, with one warning.
    #[default]
    Auto,
    /// Opening a file fails on a filesystem without direct I/O.
    On,
    /// Buffered I/O for every file.
    Off,
}

/// The I/O settings that all cores of a process share.
#[derive(Debug, Clone, Copy)]
pub struct IoOptions {
    /// `None` selects io_uring if the process may use it, and epoll otherwise.
    pub backend: Option<IoBackend>,
    /// Whether files bypass the page cache.
    pub direct_io: DirectIo,
    /// Called once, with the reason, if `backend` is `None` and the cores start with epoll.
    pub on_fallback: fn(&StartError),
}

impl Default for IoOptions {
    fn default() -> IoOptions {
        IoOptions { backend: None, direct_io: DirectIo::Auto, on_fallback: |_| {} }
    }
}
