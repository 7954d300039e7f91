//! Kafka's data formats: record batches in [`record`], and frames and messages in [`protocol`].
//!
//! Apart from the test counters in [`costs`], everything in this crate is a pure function of its input. It is a separate
//! crate so that it is compiled once for all its users and can be fuzzed without the engine.
//! It must not know I/O, time or Corelog's own formats.
//!
//! Start from [`record::BatchView`], which reads a batch in place, and [`protocol::Message`], which every request and
//! response implements.

pub mod costs;
pub mod protocol;
pub mod record;
