//! ACL evaluation with the semantics of Kafka's StandardAuthorizer, using the ACLs in the cluster metadata.
//!
//! Without `authorizer.class.name` there are no ACLs and everything is allowed. Invariant: every core enforces an
//! accepted ACL by the time the response that confirms it is sent. This module is independent of how clients
//! authenticate.

use std::collections::BTreeSet;

use engine::controller::topics::MAX_NAME_BYTES;
use engine::metadata::acls::{self, Decision, ResourceType, Subject};
use engine::metadata::configs::broker_configs::BrokerValues;
use engine::protocol::ErrorCode;

use crate::limits;
use crate::security::principal::super_users;

pub use engine::metadata::acls::Operation;

/// A resource that ACLs can protect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    /// A topic, by name.
    Topic(&'a str),
    /// A group of any protocol, by id.
    Group(&'a str),
    /// The cluster as a whole.
    Cluster,
    /// A transactional id.
    TransactionalId(&'a str),
    /// A delegation token, by id.
    DelegationToken(&'a str),
    /// A principal, as the owner of delegation tokens.
    User(&'a str),
}

impl<'a> Resource<'a> {
    /// Returns the type of the resource.
    pub fn kind(self) -> ResourceType {
        match self {
            Resource::Topic(_) => ResourceType::Topic,
            Resource::Group(_) => ResourceType::Group,
            Resource::Cluster => ResourceType::Cluster,
            Resource::TransactionalId(_) => ResourceType::TransactionalId,
            Resource::DelegationToken(_) => ResourceType::DelegationToken,
            Resource::User(_) => ResourceType::User,
        }
    }

    /// Returns the name that ACLs match.
    pub fn name(self) -> &'a str {
        match self {
            Resource::Topic(name)
            | Resource::Group(name)
            | Resource::TransactionalId(name)
            | Resource::DelegationToken(name)
            | Resource::User(name) => name,
            Resource::Cluster => acls::CLUSTER_NAME,
        }
    }

    /// Returns the error code for denied access to this type of resource.
    pub fn error(self) -> ErrorCode {
        match self {
            Resource::Topic(_) => ErrorCode::TopicAuthorizationFailed,
            Resource::Group(_) => ErrorCode::GroupAuthorizationFailed,
            Resource::Cluster => ErrorCode::ClusterAuthorizationFailed,
            Resource::TransactionalId(_) => ErrorCode::TransactionalIdAuthorizationFailed,
            Resource::DelegationToken(_) | Resource::User(_) => ErrorCode::DelegationTokenAuthorizationFailed,
        }
    }

    /// Returns the operations that apply to this type of resource (Kafka's `AclEntry.supportedOperations`).
    pub(crate) fn operations(self) -> &'static [Operation] {
        use Operation as O;
        match self {
            Resource::Topic(_) => {
                &[O::Read, O::Write, O::Create, O::Delete, O::Alter, O::Describe, O::DescribeConfigs, O::AlterConfigs]
            }
            Resource::Group(_) => &[O::Read, O::Delete, O::Describe, O::DescribeConfigs, O::AlterConfigs],
            Resource::Cluster => &[
                O::Create,
                O::Alter,
                O::Describe,
                O::ClusterAction,
                O::DescribeConfigs,
                O::AlterConfigs,
                O::IdempotentWrite,
            ],
            Resource::TransactionalId(_) => &[O::Write, O::Describe, O::TwoPhaseCommit],
            Resource::DelegationToken(_) => &[O::Describe],
            Resource::User(_) => &[O::CreateTokens, O::DescribeTokens],
        }
    }
}

/// Returns Kafka's error message for a code returned by [`Resource::error`].
pub fn denial_message(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::TopicAuthorizationFailed => "Topic authorization failed.",
        ErrorCode::GroupAuthorizationFailed => "Group authorization failed.",
        ErrorCode::TransactionalIdAuthorizationFailed => "Transactional Id authorization failed.",
        _ => "Cluster authorization failed.",
    }
}

/// The authorization policy: the super users, and the default for resources without ACLs. Identical on all cores.
#[derive(Debug, PartialEq, Eq)]
pub struct Authorizer {
    super_users: BTreeSet<String>,
    pub(crate) allows_without_acl: bool,
}

impl Authorizer {
    /// Creates the authorizer from the broker configs. Returns `None` if `authorizer.class.name` is unset or empty.
    pub fn new(values: &BrokerValues<'_>) -> Option<Authorizer> {
        values.text("authorizer.class.name").filter(|name| !name.is_empty())?;
        Some(Authorizer {
            super_users: super_users(values.text("super.users")).map(str::to_owned).collect(),
            allows_without_acl: values.boolean("allow.everyone.if.no.acl.found"),
        })
    }

    /// Returns true if no ACL applies to `subject`.
    pub fn is_super_user(&self, subject: Subject<'_>) -> bool {
        self.super_users.contains(subject.principal)
    }

    /// Returns true if `subject` may perform `operation` on `resource`.
    pub fn allows(
        &self,
        acls: &acls::Acls,
        subject: Subject<'_>,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.is_super_user(subject)
            || match acls.authorize(subject, resource.kind(), resource.name(), operation) {
                Decision::Allowed => true,
                Decision::Denied | Decision::NoRule => false,
                // A delegation token lets its holder act as the owner, so access always needs an explicit ACL.
                Decision::NoAcl => {
                    self.allows_without_acl && !matches!(resource, Resource::User(_) | Resource::DelegationToken(_))
                }
            }
    }
}

/// Per-core cache of recently allowed topic operations. Producers and consumers repeat the same checks on every
/// request.
///
/// The cache is set-associative with `WAYS` entries per set, and a new entry replaces the oldest in its set. An entry
/// is valid only for the metadata image it was computed from.
#[derive(Default)]
pub struct AuthorizationCache(Vec<[CacheEntry; WAYS]>);

/// The associativity of the authorization cache: the number of entries per hash bucket. With only one, entries that
/// hash to the same bucket would evict each other on every request.
const WAYS: usize = 4;

#[derive(Default)]
struct CacheEntry {
    /// Identifies the cached authorization decision: `(metadata log offset, connection id, operation)`. The offset acts
    /// as the version of the ACLs. `None` for an unused cache entry.
    key: Option<(i64, u64, Operation)>,
    topic: String,
}

impl AuthorizationCache {
    /// Returns true if the connection with id `client` may perform `operation` on `topic`. Calls `decide` on a cache
    /// miss. Denials are not cached.
    ///
    /// `offset` is the current metadata log offset. Decisions cached at another offset are ignored, since the ACLs may
    /// have changed.
    pub fn allows(
        &mut self,
        offset: i64,
        client: u64,
        operation: Operation,
        topic: &str,
        decide: impl FnOnce() -> bool,
    ) -> bool {
        if topic.len() > MAX_NAME_BYTES {
            return decide();
        }
        // Allocated on first use, so the cache costs nothing without an authorizer.
        self.0.resize_with(limits::AUTHORIZATION_CACHE_ENTRIES / WAYS, Default::default);
        let mut key = Some((offset, client, operation));
        if planted!(DecisionOutlivesChange) {
            key = Some((0, client, operation));
        }
        let seed = (client as u32) << 4 | operation.code() as u32;
        let set = &mut self.0
            [crc32c::crc32c_append(seed, topic.as_bytes()) as usize % (limits::AUTHORIZATION_CACHE_ENTRIES / WAYS)];
        if set.iter().any(|entry| entry.key == key && entry.topic == topic) {
            return true;
        }
        let is_allowed = decide();
        if is_allowed {
            set.rotate_right(1);
            set[0].key = key;
            topic.clone_into(&mut set[0].topic);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use engine::metadata::configs::broker_configs::Settings;
    use engine::metadata::image::MetadataImage;

    use super::*;

    fn authorizer(configs: &[(&str, &str)]) -> Option<Authorizer> {
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let settings = Settings::new(1, configs).expect("valid settings");
        Authorizer::new(&MetadataImage::default().broker_values(&settings))
    }

    #[test]
    fn decisions_are_cached_per_metadata_image() {
        let (mut decisions, decided) = (AuthorizationCache::default(), std::cell::Cell::new(0));
        for (offset, expected) in [(1, 500), (1, 0), (2, 500), (2, 0)] {
            for number in 0..500 {
                let decide = || {
                    decided.update(|count| count + 1);
                    true
                };
                assert!(decisions.allows(offset, 7, Operation::Write, &format!("team-{number}.orders"), decide));
            }
            assert_eq!(decided.take(), expected);
        }
    }

    #[test]
    fn settings_are_read_as_kafka_reads_them() {
        assert_eq!(authorizer(&[]), None);
        let standard = ("authorizer.class.name", engine::metadata::configs::broker_configs::STANDARD_AUTHORIZER);
        let strict = authorizer(&[standard]).expect("an authorizer is configured");
        assert!(!strict.allows_without_acl && strict.super_users.is_empty());
        let open = authorizer(&[
            standard,
            ("super.users", "User:admin; User:CN=a,O=b"),
            ("allow.everyone.if.no.acl.found", "true"),
        ]);
        let open = open.expect("an authorizer is configured");
        assert!(open.allows_without_acl);
        assert_eq!(open.super_users, ["User:admin", "User:CN=a,O=b"].map(str::to_owned).into());
        let unknown = BTreeMap::from([("authorizer.class.name".to_owned(), "com.example.Mine".to_owned())]);
        Settings::new(1, unknown).expect_err("an unknown authorizer class must be rejected");
    }
}
