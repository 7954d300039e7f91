//! `corelog whoami`.

use engine_metadata::acls::GROUP_PREFIX;
use serde_json::json;

use super::args::ClientArgs;
use super::outcome::{Outcome, SUCCESS};
use super::output::escape;
use crate::admin::ErrorKind;

pub(super) fn run(client: &ClientArgs) -> Outcome {
    let identity = client.connect()?.identity().map_err(|error| match error.kind {
        ErrorKind::Unsupported | ErrorKind::Invalid => "This command needs a broker of Corelog 0.4 or later".to_owned(),
        _ => error.message,
    })?;
    let groups = Vec::from_iter(identity.groups.iter().map(|name| format!("{GROUP_PREFIX}{name}")));
    let lines = Vec::from_iter([&identity.principal].into_iter().chain(&groups).map(|line| escape(line)));
    client.print(&json!({ "principal": identity.principal, "groups": groups }), |_| lines.join("\n"));
    SUCCESS
}
