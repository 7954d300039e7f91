//! `corelog schema delete`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::json;

use super::api::{Reader, parse_version, subject_path, version_path};
use crate::cli::args::{ClientArgs, ConfirmArgs};
use crate::cli::outcome::{Failure, Outcome, SUCCESS};
use crate::cli::output::{DRY_RUN, count};
use crate::registry::client::{Method, RegistryClient};

#[derive(Debug, Args)]
pub(super) struct DeleteArgs {
    /// The subject
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    subject: String,
    /// Delete only this version, which is a number or latest [default: all versions]
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    version: Option<String>,
    /// Also remove the schema ids. Records with a removed schema can no longer be decoded
    #[arg(long)]
    permanent: bool,
    /// Delete even if other schemas refer to a version. Their references still resolve
    #[arg(long, conflicts_with = "permanent")]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) fn run(client: &ClientArgs, registry: &RegistryClient, args: DeleteArgs) -> Outcome {
    let DeleteArgs { subject, version, permanent, force, confirm } = args;
    let reader = Reader::new(registry, client.timeout);
    let mut versions = reader.versions(&subject)?;
    let mut path = subject_path(&subject);
    let mut name = format!("subject {subject}");
    if let Some(wanted) = &version {
        // The request names the number, because `latest` may change while the user confirms.
        let number = reader.version(&subject, wanted, wanted != "latest")?.version.unwrap_or_default();
        versions.retain(|it, _| *it == number);
        path = version_path(&subject, number);
        name = format!("version {number} of {name}");
    }
    let has_live = versions.values().any(|is_deleted| !is_deleted);
    if !permanent && !has_live {
        return Err(format!("Cannot delete {name} again; pass --permanent to remove it").into());
    }
    versions.retain(|_, is_deleted| permanent || !*is_deleted);
    if version.is_none() {
        name = format!("{name} with {}", count(versions.len(), "version"));
    }
    let question = match permanent {
        true => format!("Permanently delete {name}? Records with a removed schema can no longer be decoded."),
        false => format!("Delete {name}?"),
    };
    if confirm.confirm(&question)? {
        // A registry removes only what is soft-deleted.
        if has_live {
            let query = if force { "?force=true" } else { "" };
            registry.request(Method::DELETE, &format!("{path}{query}"), None)?;
        }
        if permanent && let Err(error) = registry.request(Method::DELETE, &format!("{path}?permanent=true"), None) {
            return Err(Failure::unfinished(
                has_live,
                format!("Cannot remove {name}, which stays soft-deleted: {error}"),
            ));
        }
    }
    let versions = Vec::from_iter(versions.into_keys());
    let result =
        json!({ "subject": subject, "versions": versions, "permanent": permanent, "dry_run": confirm.dry_run });
    client.print(&result, |_| match (confirm.dry_run, permanent) {
        (true, true) => format!("This would permanently delete {name}.\n{DRY_RUN}"),
        (true, false) => format!("This would delete {name}.\n{DRY_RUN}"),
        (false, true) => format!("Permanently deleted {name}."),
        (false, false) => format!("Deleted {name}. Its records can still be decoded."),
    });
    SUCCESS
}
