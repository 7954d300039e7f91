//! Warns of stored ACLs that apply to no client.

use engine_metadata::metadata::acls::{Acls, Defect};

/// The most ACLs that the log names at startup.
const MAX_NAMED: usize = 10;

/// Logs the first ACLs that have a [`Defect`].
pub(crate) fn warn(acls: &Acls) {
    let ineffective = acls.iter().filter_map(|acl| Some((Defect::find(&acl.rule.principal, &acl.rule.host)?, acl)));
    for (defect, acl) in ineffective.take(MAX_NAMED) {
        tracing::warn!(%acl, "an ACL has no effect, because {defect}; see `corelog acl list`, and replace or delete it");
    }
}
