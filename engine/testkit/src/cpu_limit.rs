//! Limits on CPU time that hold in every build.

use std::time::Duration;

/// How many times more CPU time code may need at optimization level 0.
const UNOPTIMIZED_SLOWDOWN: u32 = 10;

/// Returns the limit for this build of work that may take `optimized` in an optimized build, such as the profile `sim`.
///
/// The environment variable `CPU_SLOWDOWN` multiplies the result, for an emulated CPU.
///
/// # Panics
///
/// Panics if `CPU_SLOWDOWN` is not a whole number.
pub fn cpu_limit(optimized: Duration) -> Duration {
    let machine = std::env::var("CPU_SLOWDOWN").map_or(1, |text| text.parse().expect("CPU_SLOWDOWN is a number"));
    let build = if cfg!(unoptimized) { UNOPTIMIZED_SLOWDOWN } else { 1 };
    optimized * machine * build
}
