//! Who may do what: Kafka's StandardAuthorizer over the ACLs of the metadata.
//!
//! Without `authorizer.class.name` everything is allowed, and there are no ACLs to ask. The invariant: an ACL that was
//! accepted is obeyed from the moment its answer left, on every core. It does not know how clients authenticate.

use std::collections::BTreeSet;

use engine::controller::topics::MAX_NAME_BYTES;
use engine::metadata::acls::{self, Decision, ResourceType, Subject};
use engine::metadata::configs::broker_configs::BrokerValues;
use engine::protocol::ErrorCode;

use crate::limits;
use crate::security::principal::super_users;

pub use engine::metadata::acls::Operation;

/// What is protected.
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
    pub(crate) fn kind(self) -> ResourceType {
        match self {
            Resource::Topic(_) => ResourceType::Topic,
            Resource::Group(_) => ResourceType::Group,
            Resource::Cluster => ResourceType::Cluster,
            Resource::TransactionalId(_) => ResourceType::TransactionalId,
            Resource::DelegationToken(_) => ResourceType::DelegationToken,
            Resource::User(_) => ResourceType::User,
        }
    }

    pub(crate) fn name(self) -> &'a str {
        match self {
            Resource::Topic(name)
            | Resource::Group(name)
            | Resource::TransactionalId(name)
            | Resource::DelegationToken(name)
            | Resource::User(name) => name,
            Resource::Cluster => acls::CLUSTER_NAME,
        }
    }

    /// The error of who is turned away.
    pub fn error(self) -> ErrorCode {
        match self {
            Resource::Topic(_) => ErrorCode::TopicAuthorizationFailed,
            Resource::Group(_) => ErrorCode::GroupAuthorizationFailed,
            Resource::Cluster => ErrorCode::ClusterAuthorizationFailed,
            Resource::TransactionalId(_) => ErrorCode::TransactionalIdAuthorizationFailed,
            Resource::DelegationToken(_) | Resource::User(_) => ErrorCode::DelegationTokenAuthorizationFailed,
        }
    }

    /// What can be done to it at all (`AclEntry.supportedOperations`).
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

/// The sentence that goes with an error of [`Resource::error`].
pub fn sentence(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::TopicAuthorizationFailed => "Topic authorization failed.",
        ErrorCode::GroupAuthorizationFailed => "Group authorization failed.",
        ErrorCode::TransactionalIdAuthorizationFailed => "Transactional Id authorization failed.",
        _ => "Cluster authorization failed.",
    }
}

/// How the ACLs are used. The same on all cores.
#[derive(Debug, PartialEq, Eq)]
pub struct Authorizer {
    super_users: BTreeSet<String>,
    pub(crate) allows_without_acl: bool,
}

impl Authorizer {
    /// The authorizer of the configs; `None` if there is none.
    pub fn new(values: &BrokerValues<'_>) -> Option<Authorizer> {
        values.text("authorizer.class.name").filter(|name| !name.is_empty())?;
        Some(Authorizer {
            super_users: super_users(values.text("super.users")).map(str::to_owned).collect(),
            allows_without_acl: values.boolean("allow.everyone.if.no.acl.found"),
        })
    }

    pub(crate) fn is_super(&self, subject: Subject<'_>) -> bool {
        self.super_users.contains(subject.principal)
    }

    pub(crate) fn allows(
        &self,
        acls: &acls::Acls,
        subject: Subject<'_>,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.is_super(subject)
            || match acls.decide(subject, resource.kind(), resource.name(), operation) {
                Decision::Allowed => true,
                Decision::Denied | Decision::NoRule => false,
                // Another user's token makes one that user, and so needs an ACL of its own.
                Decision::NoAcl => {
                    self.allows_without_acl && !matches!(resource, Resource::User(_) | Resource::DelegationToken(_))
                }
            }
    }
}

/// What was allowed of late on one core: producers and consumers ask for the same again and again.
///
/// Each decision has a set of [`WAYS`] places, where it takes that of the oldest. It holds for the metadata that it was made by, and no other.
#[derive(Default)]
pub struct Decisions(Vec<[Allowed; WAYS]>);

/// With one place for each, an eighth of 500 decisions would drive each other out at every request.
const WAYS: usize = 4;

#[derive(Default)]
struct Allowed {
    /// The offset of the image, the number of the client, and the operation.
    key: Option<(i64, u64, Operation)>,
    topic: String,
}

impl Decisions {
    /// What `decide` says of a client and a topic by the image of that offset.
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
        // A core without an authorizer never comes here.
        self.0.resize_with(limits::DECISIONS / WAYS, Default::default);
        let mut key = Some((offset, client, operation));
        if planted!(DecisionOutlivesChange) {
            key = Some((0, client, operation));
        }
        let seed = (client as u32) << 4 | operation.code() as u32;
        let set = &mut self.0[crc32c::crc32c_append(seed, topic.as_bytes()) as usize % (limits::DECISIONS / WAYS)];
        if set.iter().any(|place| place.key == key && place.topic == topic) {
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
    fn the_topics_of_a_producer_are_decided_once_for_each_image() {
        let (mut decisions, decided) = (Decisions::default(), std::cell::Cell::new(0));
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
        let strict = authorizer(&[standard]).expect("an authorizer");
        assert!(!strict.allows_without_acl && strict.super_users.is_empty());
        let open = authorizer(&[
            standard,
            ("super.users", "User:admin; User:CN=a,O=b"),
            ("allow.everyone.if.no.acl.found", "true"),
        ]);
        let open = open.expect("an authorizer");
        assert!(open.allows_without_acl);
        assert_eq!(open.super_users, ["User:admin", "User:CN=a,O=b"].map(str::to_owned).into());
        let unknown = BTreeMap::from([("authorizer.class.name".to_owned(), "com.example.Mine".to_owned())]);
        Settings::new(1, unknown).expect_err("an authorizer that there is not must not be taken for one");
    }
}
