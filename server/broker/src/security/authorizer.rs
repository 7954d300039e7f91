//! ACL evaluation with the semantics of Kafka's StandardAuthorizer, using the ACLs in the cluster metadata.
//!
//! Without `authorizer.class.name` there are no ACLs and everything is allowed. Invariant: every core enforces an
//! accepted ACL by the time the response that confirms it is sent. This module is independent of how clients
//! authenticate.

use std::collections::BTreeSet;

use engine_control::controller::topics::MAX_NAME_BYTES;
use engine_metadata::acls::{self, Decision, Requester, ResourceType, Subject};
use engine_metadata::configs::broker_configs::BrokerValues;
use engine_runtime::memory::{Loan, SpareMemory};
use wire::protocol::ErrorCode;

use crate::limits;
use crate::security::principal::super_users;

pub use engine_metadata::acls::Operation;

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

    /// Returns true if no ACL applies to `subject`, whatever its groups are.
    pub fn is_super_user(&self, subject: Subject<'_>) -> bool {
        self.super_users.contains(subject.principal)
    }

    /// Returns true if `requester` may perform `operation` on `resource`.
    pub fn allows(
        &self,
        acls: &acls::Acls,
        requester: Requester<'_>,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.is_super_user(requester.subject)
            || match acls.authorize(requester, resource.kind(), resource.name(), operation) {
                Decision::Allowed => true,
                Decision::Denied | Decision::NoRule => false,
                // A delegation token lets its holder act as the owner, so access always needs an explicit ACL.
                Decision::NoAcl => {
                    self.allows_without_acl && !matches!(resource, Resource::User(_) | Resource::DelegationToken(_))
                }
            }
    }
}

/// Per-core cache of recently allowed operations. Producers and consumers repeat the same checks on every
/// request.
///
/// The cache is set-associative with `WAYS` entries per set, and a new entry replaces the oldest in its set. An entry
/// is valid only for the metadata image and the groups that it was computed from. A decision for which there is no
/// memory is not cached.
pub struct AuthorizationCache {
    /// Empty until the first decision is cached, so that the cache costs nothing without an authorizer.
    sets: Vec<[CacheEntry; WAYS]>,
    /// The total length of the resource names in `sets`.
    name_bytes: usize,
    /// Covers `sets` and the names.
    loan: Loan,
}

/// The associativity of the authorization cache: the number of entries per hash bucket. With only one, entries that
/// hash to the same bucket would evict each other on every request.
const WAYS: usize = 4;
const SETS: usize = limits::AUTHORIZATION_CACHE_ENTRIES / WAYS;

#[derive(Default)]
struct CacheEntry {
    /// `None` for an unused cache entry.
    key: Option<(DecisionScope, Operation, ResourceType)>,
    name: Box<str>,
}

/// The state in which a cached decision holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecisionScope {
    /// The offset of the metadata image, which acts as the version of the ACLs.
    pub image_offset: i64,
    /// The id of the connection within its core.
    pub connection_id: u64,
    /// The version of the groups of the connection's user.
    pub groups_epoch: u32,
}

impl AuthorizationCache {
    /// Creates an empty cache that borrows from `memory`.
    pub fn new(memory: &SpareMemory) -> AuthorizationCache {
        AuthorizationCache { sets: Vec::new(), name_bytes: 0, loan: memory.empty_loan() }
    }

    /// Returns true if the connection of `scope` may perform `operation` on `resource`. Calls `decide` on a cache
    /// miss. Denials are not cached.
    pub fn allows(
        &mut self,
        scope: DecisionScope,
        operation: Operation,
        resource: Resource<'_>,
        decide: impl FnOnce() -> bool,
    ) -> bool {
        let name = resource.name();
        if name.len() > MAX_NAME_BYTES {
            return decide();
        }
        let mut key = Some((scope, operation, resource.kind()));
        if planted!(DecisionOutlivesChange) {
            key = Some((DecisionScope { image_offset: 0, ..scope }, operation, resource.kind()));
        }
        let seed = (scope.connection_id as u32) << 4 | operation.code() as u32;
        let index = crc32c::crc32c_append(seed, name.as_bytes()) as usize % SETS;
        let set = self.sets.get(index);
        if set.is_some_and(|set| set.iter().any(|entry| entry.key == key && *entry.name == *name)) {
            return true;
        }
        let is_allowed = decide();
        let name_bytes = self.name_bytes + name.len() - set.map_or(0, |set| set[WAYS - 1].name.len());
        if is_allowed && self.loan.try_resize(SETS * size_of::<[CacheEntry; WAYS]>() + name_bytes) {
            self.name_bytes = name_bytes;
            self.sets.resize_with(SETS, Default::default);
            self.sets[index].rotate_right(1);
            self.sets[index][0] = CacheEntry { key, name: name.into() };
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use engine_metadata::configs::broker_configs::Settings;
    use engine_metadata::image::MetadataImage;
    use engine_runtime::memory::{Class, MemoryBudget};

    use super::*;

    fn authorizer(configs: &[(&str, &str)]) -> Option<Authorizer> {
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let settings = Settings::new(1, configs).expect("valid settings");
        Authorizer::new(&MetadataImage::default().broker_values(&settings))
    }

    const SCOPE: DecisionScope = DecisionScope { image_offset: 1, connection_id: 7, groups_epoch: 0 };

    #[test]
    fn decisions_are_cached_per_metadata_image_and_groups() {
        let memory = SpareMemory::new(&MemoryBudget::new(32 << 20), Class::ConnectionCaches);
        let mut decisions = AuthorizationCache::new(&memory);
        let decided = std::cell::Cell::new(0);
        for (image_offset, groups_epoch, expected) in [(1, 0, 500), (1, 0, 0), (2, 0, 500), (2, 1, 500), (2, 1, 0)] {
            let scope = DecisionScope { image_offset, groups_epoch, ..SCOPE };
            for number in 0..500 {
                let decide = || {
                    decided.update(|count| count + 1);
                    true
                };
                assert!(decisions.allows(
                    scope,
                    Operation::Write,
                    Resource::Topic(&format!("team-{number}.orders")),
                    decide
                ));
            }
            assert_eq!(decided.take(), expected);
        }
    }

    #[test]
    fn cache_is_charged_and_decides_correctly_without_memory() {
        for (memory_bytes, is_cached) in [(1 << 30, true), (8 << 20, true), (1 << 20, false)] {
            let budget = MemoryBudget::new(memory_bytes);
            let mut cache = AuthorizationCache::new(&SpareMemory::new(&budget, Class::ConnectionCaches));
            for number in (0..20_000).chain(0..20_000) {
                let topic = format!("{number:x>width$}", width = number % MAX_NAME_BYTES);
                let is_allowed = number % 3 != 0;
                assert_eq!(cache.allows(SCOPE, Operation::Read, Resource::Topic(&topic), || is_allowed), is_allowed);
            }
            let bytes: usize = cache.sets.iter().flatten().map(|entry| size_of_val(entry) + entry.name.len()).sum();
            assert_eq!(budget.used(Class::ConnectionCaches), bytes);
            assert!(bytes <= budget.limit(Class::ConnectionCaches) / 4);
            assert_eq!(bytes > 0, is_cached);
        }
    }

    #[test]
    fn settings_are_read_as_kafka_reads_them() {
        assert_eq!(authorizer(&[]), None);
        let standard = ("authorizer.class.name", engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER);
        let strict = authorizer(&[standard]).expect("an authorizer is configured");
        assert!(!strict.allows_without_acl && strict.super_users.is_empty());
        assert_eq!(authorizer(&[(standard.0, "kafka.security.authorizer.AclAuthorizer")]), Some(strict));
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
