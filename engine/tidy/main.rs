//! Checks of the repository that the compiler cannot make. They read the sources as text and depend on no crate of the
//! workspace.

mod docs;
mod formats;
mod profiles;
mod structure;

use std::path::Path;

/// Returns the root of the workspace.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this package is two folders below the root")
}
