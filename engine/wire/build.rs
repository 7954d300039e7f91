//! Generates Rust code from the protocol's `.schema` files: the message types, the API table, and random message
//! generators for tests.
//!
//! Invariant: the schema files are the only source of information about Kafka's messages; the generator has no
//! knowledge of individual messages. An invalid schema fails the build and reports the offending line.
#![allow(clippy::disallowed_methods, reason = "build scripts cannot use Io")]

use std::path::{Path, PathBuf};
use std::{env, fs};

/// `writeln!` into a `String`.
macro_rules! line {
    ($out:expr, $($arg:tt)*) => { writeln!($out, $($arg)*).expect("writing to a String cannot fail") };
}

#[path = "build/schema.rs"]
mod schema;

#[path = "build/messages.rs"]
mod messages;

#[path = "build/tables.rs"]
mod tables;

use messages::rust_modules;
use schema::{Item, parse};
use tables::{rust_api_key, rust_arbitrary};

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=build");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let apis = parse_file("src/protocol/schema/api.schema");
    let data = parse_file("src/protocol/schema/data.schema");
    emit(&out.join("messages.rs"), &rust_modules(&apis));
    emit(&out.join("data.rs"), &rust_modules(&data));
    emit(&out.join("api_key.rs"), &rust_api_key(&apis));
    // The test oracle knows only Kafka's APIs. Corelog's own have keys from 2000.
    let kafka_apis: Vec<Item> = apis.into_iter().filter(|api| api.key < Some(2000)).collect();
    emit(&out.join("arbitrary.rs"), &rust_arbitrary(&kafka_apis, &data));
}

fn parse_file(path: &str) -> Vec<Item> {
    println!("cargo:rerun-if-changed={path}");
    let text = fs::read_to_string(path).unwrap_or_else(|e| panic!("cannot read {path}: {e}"));
    parse(&text, path)
}

fn emit(path: &Path, code: &str) {
    fs::write(path, code).unwrap_or_else(|e| panic!("cannot write {}: {e}", path.display()));
}
