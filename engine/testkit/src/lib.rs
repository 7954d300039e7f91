//! Helpers that several test binaries share. The crate may know only `wire`, so that few changes rebuild it.
//!
//! Start from [`CapturedLog`], which collects log lines, or from [`TestRng`], which generates the choices of a seed.
//! A test that limits CPU time takes its limit from [`cpu_limit()`]. [`Produce`], [`Fetch`], [`CreateTopics`] and
//! [`FindCoordinator`] build Kafka requests. [`archive`] holds the saved files of a node.

pub mod archive;
mod captured_log;
mod cpu_limit;
mod requests;
mod rng;
mod seeds;

pub use self::captured_log::CapturedLog;
pub use self::cpu_limit::cpu_limit;
pub use self::requests::{CreateTopics, Fetch, FindCoordinator, Produce};
pub use self::rng::TestRng;
pub use self::seeds::selected_seeds;
