//! Parses the flags that take a size, and checks the memory and descriptor limits of the process against them.

use engine::node::MaxDisk;
use engine_runtime::limits::{MIN_MEMORY_PER_CORE, MIN_MEMORY_PER_NODE, RUNTIME_DESCRIPTORS};

/// Smallest memory or disk size accepted without a unit. A smaller number almost certainly was not meant as bytes.
const MIN_UNITLESS_SIZE: u64 = 1 << 20;
/// Smallest number that the size flag `--journal-bypass` accepts without a unit such as KiB. With a smaller number, the
/// user probably forgot the unit.
///
/// The flag sets the batch size from which batches skip the write-ahead journal.
const MIN_UNITLESS_BATCH_SIZE: u64 = 1 << 10;

/// Parses `text`, the value of the command-line flag `flag`, as a size in bytes.
///
/// A number below `small` that has no unit is rejected, because the user probably forgot the unit. The error message
/// suggests the two `units`.
fn parse_size_flag(flag: &str, text: &str, small: u64, units: [&str; 2]) -> Result<u64, String> {
    let number = text.trim();
    let bytes = units::parse_size(number)
        .ok_or_else(|| format!("{flag}: \"{number}\" is not a size; expected a value such as 512MiB or 8GiB"))?;
    if bytes == 0 {
        return Err(format!("{flag}: the size \"{number}\" is out of range"));
    }
    if bytes < small && !number.ends_with(|c: char| c.is_ascii_alphabetic()) {
        let [one, other] = units;
        return Err(format!(
            "{flag} {number} has no unit, so it means bytes, which is too small; add a unit such as {one} or {other}"
        ));
    }
    Ok(bytes)
}

fn parse_large_size(flag: &str, text: &str) -> Result<u64, String> {
    parse_size_flag(flag, text, MIN_UNITLESS_SIZE, ["MiB", "GiB"])
}

/// The value of `--memory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemorySize {
    /// A size in bytes.
    Bytes(u64),
    /// A percentage of the memory of the machine or cgroup, from 1 to [`MAX_MEMORY_PERCENT`].
    Percent(u64),
}

/// The largest part of the available memory that `--memory` can take without the risk of an OOM kill, in percent.
pub const MAX_MEMORY_PERCENT: u64 = 90;

impl MemorySize {
    /// Returns the size in bytes if the process may use `available` bytes.
    pub fn bytes(self, available: u64) -> u64 {
        match self {
            MemorySize::Bytes(bytes) => bytes,
            MemorySize::Percent(percent) => available / 100 * percent,
        }
    }
}

pub(super) fn parse_memory(text: &str) -> Result<MemorySize, String> {
    let Some(percent) = text.trim().strip_suffix('%') else {
        let bytes = parse_large_size("--memory", text).map(MemorySize::Bytes);
        return bytes.map_err(|reason| format!("{reason}; or give a percentage of the available memory, such as 75%."));
    };
    let percent = percent.trim().parse().ok().filter(|percent| (1..=MAX_MEMORY_PERCENT).contains(percent));
    percent
        .map(MemorySize::Percent)
        .ok_or_else(|| format!("--memory {text} is not between 1% and {MAX_MEMORY_PERCENT}%."))
}

pub(super) fn parse_journal(text: &str) -> Result<u64, String> {
    parse_large_size("--journal", text).map_err(|reason| format!("{reason}."))
}

pub(super) fn parse_journal_bypass(text: &str) -> Result<usize, String> {
    let bytes = parse_size_flag("--journal-bypass", text, MIN_UNITLESS_BATCH_SIZE, ["KiB", "MiB"]);
    bytes.map(|bytes| bytes as usize).map_err(|reason| format!("{reason}; or use auto or off."))
}

/// Parses `--max-disk`: a size or a percentage of the filesystem.
pub(super) fn parse_max_disk(text: &str) -> Result<MaxDisk, String> {
    let Some(percent) = text.trim().strip_suffix('%') else {
        let bytes = parse_large_size("--max-disk", text).map(MaxDisk::Bytes);
        return bytes.map_err(|reason| format!("{reason}; or give a percentage of the filesystem, such as 90%."));
    };
    let percent = percent.trim().parse().ok().filter(|percent| (1..=100).contains(percent));
    percent.map(MaxDisk::Percent).ok_or_else(|| format!("--max-disk {text} is not between 1% and 100%."))
}

/// Returns the lowest `--memory` in bytes with which `cores` shards and network cores start.
pub fn min_memory(cores: u64) -> u64 {
    MIN_MEMORY_PER_NODE.max(MIN_MEMORY_PER_CORE * cores)
}

/// Validates `--memory`: `bytes` must be enough for `shards` cores and must not exceed the `max` bytes available.
/// Returns `bytes`.
///
/// # Errors
/// A message that states the violated limit.
pub fn check_memory(bytes: u64, shards: u64, max: u64) -> Result<u64, String> {
    let min = min_memory(shards);
    if bytes > max {
        return Err(format!(
            "--memory is {}MiB, but only {}MiB is available to this process; reduce --memory",
            bytes >> 20,
            max >> 20
        ));
    }
    if bytes >= min {
        return Ok(bytes);
    }
    if min == MIN_MEMORY_PER_NODE {
        return Err(format!(
            "--memory is {bytes} bytes, but a node needs at least {}MiB; increase --memory",
            min >> 20
        ));
    }
    Err(format!(
        "--memory is {bytes} bytes, but {shards} cores need at least {}MiB; increase --memory, or use fewer --cores",
        min >> 20
    ))
}

/// Address space needed in addition to `--memory`, in bytes: thread stacks, io_uring rings and allocator reservations.
const ADDRESS_SPACE_OVERHEAD: u64 = 2 << 30;

/// Checks that an address space limit of `max` bytes is enough for a broker with `memory_bytes` of memory. With too low
/// a limit, the process would abort later at the first failed allocation.
///
/// # Errors
/// A message that states the required limit.
pub fn check_address_space(memory_bytes: u64, max: u64) -> Result<(), String> {
    let needed = memory_bytes.saturating_add(ADDRESS_SPACE_OVERHEAD);
    if max >= needed {
        return Ok(());
    }
    Err(format!(
        "the address space limit is {}MiB, but --memory {}MiB requires {}MiB; raise RLIMIT_AS (ulimit -v, \
         LimitAS=)",
        max >> 20,
        memory_bytes >> 20,
        needed >> 20
    ))
}

/// Checks that the open file limit `max` is enough to run `shards` cores and accept a connection. Each core needs
/// descriptors for its io_uring instance, eventfd and write-ahead journal.
///
/// Just above this minimum the broker works, but connections and partitions compete for descriptors.
///
/// # Errors
/// A message that states the required limit.
pub fn check_descriptors(shards: usize, max: usize) -> Result<(), String> {
    let needed = RUNTIME_DESCRIPTORS * (2 + shards);
    if max >= needed {
        return Ok(());
    }
    Err(format!(
        "the open file limit is {max} descriptors, but at least {needed} are required; raise RLIMIT_NOFILE \
         (ulimit -n, LimitNOFILE=)"
    ))
}
