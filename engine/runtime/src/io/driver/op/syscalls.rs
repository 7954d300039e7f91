//! The ordinary system calls that perform each operation where there is no io_uring.

use std::io;

use super::{DIR_MODE, Descriptor, FILE_MODE, Op};

/// A file operation that another thread can run. It returns a count, or a negated error number.
pub(in crate::io::driver) type BlockingCall = Box<dyn FnOnce() -> i32 + Send>;

/// Converts the result of a system call that has just returned to a count, or a negated error number.
fn result_of(returned: isize) -> i32 {
    match returned {
        ..0 => -io::Error::last_os_error().raw_os_error().expect("a failed system call sets an error number"),
        count => i32::try_from(count).expect("Linux transfers less than 2 GiB in one call"),
    }
}

/// Wraps a call that fails by returning -1.
fn boxed(call: impl FnOnce() -> isize + Send + 'static) -> BlockingCall {
    Box::new(move || result_of(call()))
}

/// Writes `bytes` at `position` of the file `fd`. With `durable`, returns only when they are on stable storage.
///
/// # Safety
/// `bytes` must describe readable memory.
unsafe fn write(fd: i32, bytes: libc::iovec, position: u64, durable: bool) -> i32 {
    // SAFETY: the calls only read `bytes` and the memory that it describes.
    unsafe {
        if durable {
            let [fd, flags] = [fd, libc::RWF_DSYNC].map(libc::c_long::from);
            // glibc has a wrapper only since 2.26. A 64-bit kernel ignores the second half of the position.
            let written = libc::syscall(libc::SYS_pwritev2, fd, &raw const bytes, 1_u64, position, 0_u64, flags);
            let result = result_of(written as isize);
            // Kernels before 4.7 and some emulators, such as QEMU in user mode, do not have the call.
            if !matches!(-result, libc::ENOSYS | libc::EOPNOTSUPP) {
                return result;
            }
        }
        let result = result_of(libc::pwrite(fd, bytes.iov_base, bytes.iov_len, position.cast_signed()));
        // The flush's own error, such as ENOSPC, could be taken for that of a write that may be retried.
        if durable && result >= 0 && libc::fdatasync(fd) != 0 { -libc::EIO } else { result }
    }
}

/// A pointer into the memory of an operation. The driver does not touch that memory while a file thread uses it.
struct Pointer<T>(*const T);

// SAFETY: only the thread that runs the call accesses the memory, and mutexes order that access with the core's.
unsafe impl<T> Send for Pointer<T> {}

impl<T> Pointer<T> {
    fn get(self) -> *mut T {
        self.0.cast_mut()
    }
}

impl Op {
    /// Returns the descriptor for which a network or event operation waits, or `None` for a file operation.
    pub(in crate::io::driver) fn source(&self) -> Option<&Descriptor> {
        match self {
            Op::Accept { socket, .. }
            | Op::Connect { socket, .. }
            | Op::Receive { socket, .. }
            | Op::Send { socket, .. }
            | Op::SendZeroCopy { socket, .. } => Some(socket),
            Op::ReadEvent { event, .. } | Op::Readable { event } => Some(event),
            _ => None,
        }
    }

    /// Tries a network or event operation without blocking. Returns its result, or `None` if it must be tried again when
    /// the state of its [`Op::source`] changes.
    pub(in crate::io::driver) fn attempt(&mut self) -> Option<i32> {
        let fd = self.source().expect("a file operation must run on a file thread").as_raw_fd();
        // SAFETY: the operation keeps the descriptor open, and owns all memory that the calls access.
        let result = unsafe {
            // Unlike a send or a receive, some calls have no flag to return at once.
            let set_nonblocking = || libc::ioctl(fd, libc::FIONBIO, &1_i32) == 0;
            result_of(match self {
                Op::Accept { .. } | Op::Connect { .. } if !set_nonblocking() => -1,
                Op::Accept { peer, .. } => {
                    libc::accept4(fd, (&raw mut peer.address).cast(), &raw mut peer.len, libc::SOCK_CLOEXEC) as isize
                }
                // Repeating the call returns the outcome of the first one.
                Op::Connect { address, .. } => {
                    let (address, len) = address.raw();
                    libc::connect(fd, address, len) as isize
                }
                Op::Receive { buffer, max, .. } => {
                    let spare = buffer.spare_capacity_mut();
                    libc::recv(fd, spare.as_mut_ptr().cast(), spare.len().min(*max), libc::MSG_DONTWAIT)
                }
                Op::Send { message: Some(message), .. } => {
                    libc::sendmsg(fd, &raw const message.header, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
                }
                Op::Send { chunks, .. } => {
                    libc::send(fd, chunks[0].as_ptr().cast(), chunks[0].len(), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
                }
                Op::ReadEvent { .. } | Op::Readable { .. } => {
                    let mut state = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
                    match (libc::poll(&raw mut state, 1, 0), &mut *self) {
                        (0, _) => return None,
                        // The eventfd has no other reader, so the read does not block.
                        (1, Op::ReadEvent { count, .. }) => libc::read(fd, count.as_mut_ptr().cast(), count.len()),
                        (polled, _) => polled as isize,
                    }
                }
                _ => return Some(-libc::EOPNOTSUPP),
            })
        };
        match (&*self, -result) {
            (Op::Connect { .. }, libc::EINPROGRESS | libc::EALREADY) => None,
            (Op::Connect { .. }, libc::EISCONN) => Some(0),
            (Op::Connect { .. }, _) => Some(result),
            (Op::Send { flags, .. }, _) if flags & libc::MSG_DONTWAIT != 0 => Some(result),
            (_, libc::EAGAIN) => None,
            _ => Some(result),
        }
    }

    /// Returns the call that performs a file operation.
    ///
    /// # Safety
    /// The operation must be neither dropped nor changed until the call has returned. It may be moved.
    pub(in crate::io::driver) unsafe fn blocking_call(&mut self) -> BlockingCall {
        let fd = match self {
            Op::Read { file, .. }
            | Op::Write { file, .. }
            | Op::Sync { file, .. }
            | Op::Allocate { file, .. }
            | Op::Truncate { file, .. }
            | Op::DropCache { file } => file.as_raw_fd(),
            _ => libc::AT_FDCWD,
        };
        // SAFETY: the caller keeps the descriptor open, and the memory behind each pointer alive.
        unsafe {
            match *self {
                Op::Read { position, ref mut buffer, .. } => {
                    let len = buffer.len();
                    let memory = Pointer(buffer.as_mut_pointer());
                    boxed(move || libc::pread(fd, memory.get().cast(), len, position.cast_signed()))
                }
                Op::Write { position, ref bytes, durable, .. } => {
                    let len = bytes.len();
                    let memory = Pointer(bytes.as_ptr());
                    Box::new(move || {
                        write(fd, libc::iovec { iov_base: memory.get().cast(), iov_len: len }, position, durable)
                    })
                }
                Op::Sync { metadata: true, .. } => boxed(move || libc::fsync(fd) as isize),
                Op::Sync { metadata: false, .. } => boxed(move || libc::fdatasync(fd) as isize),
                Op::Allocate { position, len, .. } => {
                    boxed(move || libc::fallocate(fd, 0, position.cast_signed(), len.cast_signed()) as isize)
                }
                Op::Truncate { len, .. } => boxed(move || libc::ftruncate(fd, len.cast_signed()) as isize),
                // This call returns its error number.
                Op::DropCache { .. } => Box::new(move || -libc::posix_fadvise(fd, 0, 0, libc::POSIX_FADV_DONTNEED)),
                Op::Open { ref path, flags } => {
                    let path = Pointer(path.as_ptr());
                    boxed(move || libc::openat(fd, path.get(), flags | libc::O_CLOEXEC, FILE_MODE) as isize)
                }
                Op::MakeDir { ref path } => {
                    let path = Pointer(path.as_ptr());
                    boxed(move || libc::mkdirat(fd, path.get(), DIR_MODE) as isize)
                }
                Op::Rename { ref from, ref to } => {
                    let from = Pointer(from.as_ptr());
                    let to = Pointer(to.as_ptr());
                    boxed(move || libc::renameat(fd, from.get(), fd, to.get()) as isize)
                }
                Op::Remove { ref path, dir } => {
                    let path = Pointer(path.as_ptr());
                    boxed(move || libc::unlinkat(fd, path.get(), if dir { libc::AT_REMOVEDIR } else { 0 }) as isize)
                }
                _ => unreachable!("a network operation must not run on a file thread"),
            }
        }
    }
}
