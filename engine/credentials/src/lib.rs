//! Reads the files that hold credentials, in the formats of Kafka and Java, and finds the cluster that a tool connects
//! to.
//!
//! The broker uses [`stores`], [`trust`], [`jaas`] and [`properties`] for its listeners, and [`client`] for the
//! sources of mirrors. `corelog` and `loadgen` start from [`target::ClusterFlags`], so that both understand the same
//! flags, variables and [`contexts`]. Both read every file of a user through [`files`]. All file I/O in this crate
//! blocks, so a core must call it on a separate thread.

pub mod client;
pub mod contexts;
pub mod files;
pub mod http;
pub mod jaas;
pub mod oauth;
pub mod properties;
pub mod shell;
pub mod spelling;
pub mod stores;
pub mod target;
pub mod trust;
pub mod urls;
pub mod users;
