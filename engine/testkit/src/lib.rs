//! Helpers that several test binaries share. The crate must not know the engine, so that no change rebuilds it.
//!
//! Start from [`CapturedLog`], which collects log lines, or from [`TestRng`], which generates the choices of a seed.

mod captured_log;
mod rng;

pub use self::captured_log::CapturedLog;
pub use self::rng::TestRng;
