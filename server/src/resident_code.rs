//! Keeps the program's own code from filling a small `--memory`.
//!
//! With each page of code that runs, the kernel also maps its neighbors, and they all count as resident memory. In a
//! build that does not optimize the command line and the HTTP port, the start alone maps 44 MiB. Unmapped pages stay in
//! the page cache, and a minor fault brings back those that are still in use.
#![expect(unsafe_code, reason = "the standard library has neither madvise nor the program's headers")]

use std::ffi::{c_int, c_void};
use std::time::Duration;

use engine_runtime::io::linux;

/// The share of the code in the 48 MiB that the memory budget leaves for the process itself.
const MAX_MAPPED_KIB: u64 = 32 << 10;
/// From this `--memory` on, the code is too small a part to be worth any page faults.
const AMPLE_MEMORY_BYTES: u64 = 1 << 30;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// If `memory_bytes` is small, starts a thread that unmaps the code whenever too much of it is resident. Does nothing
/// in a test build, whose code never fits, and in which that would remove a debugger's breakpoints.
///
/// # Errors
/// If the thread cannot be started.
pub fn start_limiter(memory_bytes: u64) -> std::io::Result<()> {
    if memory_bytes >= AMPLE_MEMORY_BYTES || cfg!(debug_assertions) {
        return Ok(());
    }
    linux::spawn_background_thread("code-limiter", || {
        loop {
            if mapped_kib().is_some_and(|kib| kib > MAX_MAPPED_KIB) {
                unmap_read_only_segments();
            }
            std::thread::park_timeout(CHECK_INTERVAL);
        }
    })
}

/// Returns the resident size of this process's mapped files.
fn mapped_kib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix("RssFile:")?.trim().strip_suffix(" kB")?.parse().ok())
}

fn unmap_read_only_segments() {
    unsafe extern "C" fn visit(object: *mut libc::dl_phdr_info, _: usize, _: *mut c_void) -> c_int {
        // SAFETY: the C library passes a valid description. A segment without write permission equals its file, so the
        // kernel maps the same bytes again. The range is rounded inwards, and so has no page of another segment.
        unsafe {
            let page = libc::sysconf(libc::_SC_PAGESIZE) as u64;
            let headers = std::slice::from_raw_parts((*object).dlpi_phdr, (*object).dlpi_phnum.into());
            for header in headers.iter().filter(|it| it.p_type == libc::PT_LOAD && it.p_flags & libc::PF_W == 0) {
                let address = (*object).dlpi_addr + header.p_vaddr;
                let start = address.next_multiple_of(page);
                let end = (address + header.p_filesz) / page * page;
                libc::madvise(start as *mut c_void, end.saturating_sub(start) as usize, libc::MADV_DONTNEED);
            }
        }
        // The first object is the program, and this value ends the iteration.
        1
    }
    // SAFETY: the callback does not use its last argument.
    unsafe { libc::dl_iterate_phdr(Some(visit), std::ptr::null_mut()) };
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;

    /// The middle is farther from other data than the kernel maps around a fault.
    static CONSTANT: [u8; 5 << 20] = [7; 5 << 20];

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test has no Io")]
    fn an_unmapped_page_returns_with_its_contents() {
        let byte = &raw const CONSTANT[CONSTANT.len() / 2];
        // SAFETY: the byte is inside the array.
        let read = || unsafe { byte.read_volatile() };
        // SAFETY: `sysconf` has no preconditions.
        let page = byte as u64 / unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64;
        let is_present = || {
            let mut entry = [0; 8];
            File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entry, 8 * page).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        assert!(read() == 7 && is_present() && mapped_kib() > Some(0));
        unmap_read_only_segments();
        assert!(!is_present());
        assert_eq!(read(), 7);
    }
}
