//! Records as the command line and the HTTP API read, filter, print and write them.
//!
//! A release build does not optimize the package `corelog`, so every loop over records belongs here. A generic function
//! is compiled in the crate that calls it. The entry points therefore take slices and `dyn` callbacks, and no type
//! parameters. This crate knows neither connections nor the terminal.
//!
//! [`BatchDecoder`] turns fetched batches into [`Record`]s, and [`LinePrinter`] turns those into lines. [`LineReader`]
//! and [`BatchEncoder`] go the other way.

mod decoder;
mod encoder;
mod filter;
mod input;
mod json_path;
pub mod printable;
mod printer;
mod record;
mod template;

pub use decoder::{BatchDecoder, DecodeError, Fetched};
pub use encoder::{Batch, BatchEncoder};
pub use filter::{FieldCondition, HeaderCondition, RecordFilter, SearchScope};
pub use input::{LineFormat, LineOptions, LineReader};
pub use printer::LinePrinter;
pub use record::{Data, Decoded, Header, Record, bytes_of, discard, partition_runs};
pub use template::Template;
