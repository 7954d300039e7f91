//! The program of a worker process: it releases what it has inherited, and then does jobs until its input ends.
#![expect(unsafe_code, reason = "the standard library has no signal masks, resource limits or prctl")]

use std::ffi::CString;
use std::fs::File;
use std::io::{self, BufRead, BufWriter};
use std::os::fd::FromRawFd;
use std::process::ExitCode;
use std::time::Duration;

use corelog_broker::allocator;
use corelog_broker::http_memory::RequestMemory;
use schemas::job::{self, Executor};

use super::process::{MAX_JOB_TIME, WORKER_ARGUMENT, WORKER_NAME};
use crate::admin::clock::now;

/// The stack of the thread that does the jobs. The main thread's stack could be unlimited.
const STACK_BYTES: usize = 8 << 20;
/// A job decodes no further value after this time, or after this many bytes of replies.
const BATCH_TIME: Duration = Duration::from_millis(100);
const BATCH_REPLY_BYTES: usize = 256 << 10;
/// The parsed schemas are freed when the worker holds more than its limit divided by this number.
const CACHE_DIVISOR: usize = 2;

/// If a parent has started this process as a worker of the schema registry, does the jobs and returns the exit status.
/// Call it before anything else opens a file or starts a thread. The allocator must be the `MeasuredAllocator`.
pub fn run_if_schema_worker() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    arguments.next().filter(|first| first == WORKER_ARGUMENT)?;
    let max_bytes: usize = arguments.next()?.to_str()?.parse().ok()?;
    isolate();
    allocator::tune_for_limit(max_bytes as u64);
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || serve(max_bytes));
    let has_succeeded = thread.is_ok_and(|thread| matches!(thread.join(), Ok(Ok(()))));
    Some(if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Makes the process end with its parent, without a core dump, and unable to open a file or a socket. A kernel that
/// rejects one of the calls leaves the worker usable.
#[expect(clippy::disallowed_methods, reason = "a worker process has no cores")]
fn isolate() {
    // If the machine runs out of memory, the kernel should kill this process and not the broker.
    drop(std::fs::write("/proc/self/oom_score_adj", "1000"));
    // The parent's own descriptors close on exec, but not those that it has inherited.
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let descriptors: Vec<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    let name = CString::new(WORKER_NAME).unwrap_or_default();
    let nothing = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    let set = |option, value: libc::c_ulong| {
        let unused: libc::c_ulong = 0;
        // SAFETY: each option below takes a number, or a string that outlives the call.
        unsafe { libc::prctl(option, value, unused, unused, unused) };
    };
    set(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong);
    set(libc::PR_SET_NAME, name.as_ptr() as libc::c_ulong);
    set(libc::PR_SET_DUMPABLE, 0);
    // Huge pages would make the resident memory much larger than the allocated memory.
    set(libc::PR_SET_THP_DISABLE, 1);
    // SAFETY: no value of this process owns the descriptors, and all pointers are valid for the calls.
    unsafe {
        descriptors.into_iter().filter(|it| *it > libc::STDERR_FILENO).for_each(|it| _ = libc::close(it));
        libc::setrlimit(libc::RLIMIT_CORE, &raw const nothing);
        libc::setrlimit(libc::RLIMIT_NOFILE, &raw const nothing);
        let mut signals = std::mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const signals, std::ptr::null_mut());
        libc::signal(libc::SIGALRM, libc::SIG_DFL);
    }
}

fn serve(max_bytes: usize) -> io::Result<()> {
    let mut input = io::stdin().lock();
    // SAFETY: nothing else in a worker uses stdout. The standard handle would flush at each line break.
    let mut out = BufWriter::new(unsafe { File::from_raw_fd(libc::STDOUT_FILENO) });
    job::write_end(&mut out)?;
    let memory = RequestMemory::for_process(max_bytes);
    memory.measure(|| {
        let mut executor = Executor::default();
        while !input.fill_buf()?.is_empty() {
            // The parent enforces the time limit, unless it has ended before this process could ask for a signal.
            set_alarm(2 * MAX_JOB_TIME);
            let deadline = now() + BATCH_TIME;
            executor.serve(&mut input, &mut out, &|bytes| bytes < BATCH_REPLY_BYTES && now() < deadline)?;
            if memory.allocated_bytes() > max_bytes / CACHE_DIVISOR {
                executor.clear_cache();
            }
            set_alarm(Duration::ZERO);
        }
        Ok(())
    })
}

/// Ends the process after `delay`. Zero cancels that.
fn set_alarm(delay: Duration) {
    // SAFETY: the call takes no pointer.
    unsafe { libc::alarm(delay.as_secs() as libc::c_uint) };
}
