//! The part of a cluster that `corelog export` writes, and for which the files of `corelog apply` are complete.

use std::fmt;

use crate::admin::acls::Acl;
use crate::admin::quotas::QuotaEntity;
use crate::admin::values::names;

/// One value of `--scope`. An empty prefix selects everything of its kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cli) enum Selector {
    All,
    Topics(String),
    /// By the name or the prefix of the resource. The cluster has no name here.
    Acls(String),
    /// By the user or the client id.
    Quotas(String),
    /// The ACLs of a principal, and the quotas of a user.
    Principal(String),
}

impl Selector {
    pub(in crate::cli) fn parse(text: &str) -> Result<Selector, String> {
        let (kind, value) = text.split_once('=').map_or((text, None), |(kind, value)| (kind, Some(value.trim())));
        let prefix = || match value {
            // An unset variable in a script must not widen the scope.
            Some("") => Err(format!("the prefix is empty; for all of them, write {kind} without =")),
            Some(prefix) if prefix.contains(['*', ',']) => {
                Err("expected one prefix, without * or a comma; repeat --scope for several".to_owned())
            }
            prefix => Ok(prefix.unwrap_or_default().to_owned()),
        };
        match (kind, value) {
            ("all", None) => Ok(Selector::All),
            ("topics", _) => prefix().map(Selector::Topics),
            ("acls", _) => prefix().map(Selector::Acls),
            ("quotas", _) => prefix().map(Selector::Quotas),
            ("principal", Some(name)) => names::principal(name).map(Selector::Principal),
            _ => Err("expected all, topics[=PREFIX], acls[=PREFIX], quotas[=PREFIX] or principal=NAME".to_owned()),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, value) = match self {
            Selector::All => ("all", ""),
            Selector::Topics(prefix) => ("topics", prefix.as_str()),
            Selector::Acls(prefix) => ("acls", prefix.as_str()),
            Selector::Quotas(prefix) => ("quotas", prefix.as_str()),
            Selector::Principal(principal) => ("principal", principal.as_str()),
        };
        if value.is_empty() { out.write_str(kind) } else { write!(out, "{kind}={value}") }
    }
}

/// Everything that one of the selectors selects.
#[derive(Clone, Copy)]
pub(in crate::cli) struct Scope<'a>(pub &'a [Selector]);

impl Scope<'_> {
    pub(in crate::cli) fn has_topics(self) -> bool {
        self.0.iter().any(|it| matches!(it, Selector::All | Selector::Topics(_)))
    }

    pub(in crate::cli) fn has_acls(self) -> bool {
        self.0.iter().any(|it| matches!(it, Selector::All | Selector::Acls(_) | Selector::Principal(_)))
    }

    pub(in crate::cli) fn has_quotas(self) -> bool {
        self.0.iter().any(|it| match it {
            Selector::All | Selector::Quotas(_) => true,
            Selector::Principal(principal) => principal.starts_with("User:"),
            Selector::Topics(_) | Selector::Acls(_) => false,
        })
    }

    pub(in crate::cli) fn has_topic(self, name: &str) -> bool {
        self.0.iter().any(|it| match it {
            Selector::All => true,
            Selector::Topics(prefix) => name.starts_with(prefix),
            _ => false,
        })
    }

    pub(in crate::cli) fn has_acl(self, acl: &Acl) -> bool {
        self.0.iter().any(|it| match it {
            Selector::All => true,
            Selector::Acls(prefix) => {
                let is_named = ["topic", "group", "transactional-id"].contains(&acl.resource_type);
                prefix.is_empty() || is_named && acl.name.starts_with(prefix)
            }
            Selector::Principal(principal) => acl.principal == *principal,
            _ => false,
        })
    }

    pub(in crate::cli) fn has_quota(self, entity: &QuotaEntity) -> bool {
        let name = |entity_type: &str| entity.get(entity_type).map(Option::as_deref);
        self.0.iter().any(|it| match it {
            Selector::All => true,
            // Any user can choose any client id, so a quota with a user belongs to that user.
            Selector::Quotas(prefix) => {
                prefix.is_empty()
                    || name("user").or(name("client-id")).flatten().is_some_and(|it| it.starts_with(prefix))
            }
            Selector::Principal(principal) => {
                name("user").flatten().is_some_and(|user| principal.strip_prefix("User:") == Some(user))
            }
            _ => false,
        })
    }
}
