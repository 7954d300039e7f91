//! Puts the caller's name into the advice that follows a denial.
//!
//! Only a broker knows that name, so the command asks for it after it has failed.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use credentials::shell;

use crate::admin::AdminClient;

const ADVICE: &str = "corelog acl set --user NAME ";
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a client for each cluster that the command has used, by its addresses.
fn clients() -> MutexGuard<'static, BTreeMap<Vec<String>, AdminClient>> {
    static CLIENTS: Mutex<BTreeMap<Vec<String>, AdminClient>> = Mutex::new(BTreeMap::new());
    CLIENTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Notes that the command uses `admin` for the cluster at `bootstrap`.
pub(super) fn remember(bootstrap: Vec<String>, admin: &AdminClient) {
    clients().insert(bootstrap, admin.with_timeout(TIMEOUT));
}

/// Returns `message` with the caller's name. Returns `None` if it has no such advice, or if the name is unknown.
pub(super) fn with_caller(message: &str) -> Option<String> {
    let clients = clients();
    // With two clusters, the denial could come from either.
    if !message.contains(ADVICE) || clients.len() > 1 {
        return None;
    }
    let identity = clients.values().next()?.identity().ok()?;
    let advice = format!("corelog acl set {} ", shell::flag("--user", &identity.principal));
    let denied = if identity.groups.is_empty() { "you" } else { "you or one of your groups" };
    let message = message.replace(ADVICE, &advice);
    Some(format!("{message} An ACL that denies {denied} overrides that; see `corelog acl list --deny`."))
}
