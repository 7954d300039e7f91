//! The base layer of the engine: I/O, the memory budget, statistics and the connections between nodes.
//!
//! This crate is the only one that reaches the operating system on a core. It must not know logs, metadata or groups.
//!
//! Start from [`io::Io`], which provides disks, sockets, time and randomness, from Linux or from the simulator. Then
//! read [`memory::MemoryBudget`], and [`link::field::Field`] for the encoding of messages between nodes.

/// Evaluates to true if the named planted bug is enabled. A planted bug is a deliberate defect that is switched on to
/// check that the tests detect it. Without the `planted` feature, this is the constant `false`.
#[cfg(feature = "planted")]
#[macro_export]
macro_rules! planted {
    ($bug:ident) => {
        $crate::planted::is($crate::planted::Bug::$bug)
    };
}
/// Evaluates to false. With the `planted` feature, it is true if the named deliberate bug is enabled.
#[cfg(not(feature = "planted"))]
#[macro_export]
macro_rules! planted {
    ($bug:ident) => {
        false
    };
}

#[cfg(feature = "sim")]
pub mod golden;
pub mod ids;
pub mod io;
pub mod limits;
pub mod link;
pub mod memory;
#[cfg(feature = "planted")]
pub mod planted;
pub mod scram;
pub mod stats;
pub mod version;
