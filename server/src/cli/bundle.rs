//! The `corelog bundle` command.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufWriter;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use super::args::ClientArgs;
use super::outcome::{Outcome, SUCCESS};
use super::output::{count, timestamp};
use crate::admin::bundle::Bundle;
use crate::admin::clock::wall_clock_ms;

/// The arguments of `corelog bundle`.
#[derive(Debug, Args)]
pub struct BundleArgs {
    /// The archive to create. It must not exist [default: corelog-bundle-TIME.tar.gz]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(BundleArgs { output, client }: BundleArgs) -> Outcome {
    let time = timestamp(wall_clock_ms()).replace(['-', ':', '.'], "");
    let path = output.unwrap_or_else(|| format!("corelog-bundle-{time}.tar.gz").into());
    if path.exists() {
        return Err(format!("{} already exists; choose another name with --output", path.display()).into());
    }
    let bundle = client.connect()?.bundle()?;
    write(&bundle, &path)
        .map_err(|error| format!("Cannot write {}: {error}; choose another file with --output", path.display()))?;
    let manifest = &bundle.manifest;
    client.print(&json!({ "path": path.to_string_lossy(), "manifest": manifest }), |_| {
        let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
        manifest.missing.iter().for_each(|it| by_reason.entry(&it.reason).or_default().push(&it.file));
        let missing = by_reason.iter().map(|(reason, files)| format!("\nNot collected: {}. {reason}", files.join(", ")));
        format!(
            "Wrote {} to {}.\nThe bundle has no records and no secrets, but it names hosts, users, topics and groups.{}",
            count(manifest.files.len() + 1, "file"),
            path.display(),
            String::from_iter(missing)
        )
    });
    SUCCESS
}

/// Creates the archive so that only its owner can read it, and removes it again if writing fails.
#[expect(clippy::disallowed_methods, reason = "the command runs outside the broker")]
fn write(bundle: &Bundle, path: &Path) -> std::io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    bundle.write_to(BufWriter::new(file)).inspect_err(|_| drop(std::fs::remove_file(path)))
}
