//! The ACLs that deny Write to every user (M16). On a source, such an ACL is either a rule that must outlast a
//! failover, or a fence that would lock out the producers here. Only the operator knows which.

use std::collections::BTreeSet;
use std::ops::Bound;

use engine_runtime::link::field::fields;

use crate::acls::{
    ANY_USER, AclBinding, AclRule, Operation, PatternType, Permission, ResourcePattern, ResourceType, WILDCARD,
};
use crate::{MetadataImage, is_internal};

/// The longest name of a topic, in bytes.
const MAX_TOPIC_BYTES: usize = 249;

/// An ACL that denies Write on some topics to `User:*`, from all hosts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteDenial {
    /// The name of a topic, a prefix followed by `*`, or `*` for all topics.
    pub topics: String,
}
fields!(WriteDenial { topics });

/// The state of a [`WriteDenial`] that a mirror stores without enforcing it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HeldDenial {
    /// False if the operator has dropped the denial before a round has found it, as for a fence that is just being set.
    pub is_on_source: bool,
    /// True if the operator has decided that the denial does not apply here.
    pub is_dropped: bool,
}
fields!(HeldDenial { is_on_source, is_dropped });

fn can_begin_topic_name(name: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=MAX_TOPIC_BYTES).contains(&name.len()) && name.bytes().all(is_legal)
}

impl WriteDenial {
    /// Returns `None` for any other ACL, and for one whose resource matches no valid topic name.
    pub fn of(AclBinding { resource, rule }: &AclBinding) -> Option<WriteDenial> {
        let is_denial = resource.kind == ResourceType::Topic
            && rule.principal == ANY_USER
            && rule.host == "*"
            && rule.operation == Operation::Write
            && rule.permission == Permission::Deny;
        let topics = match resource.pattern {
            _ if !is_denial => return None,
            PatternType::Literal if resource.name == WILDCARD => WILDCARD.to_owned(),
            _ if !can_begin_topic_name(&resource.name) => return None,
            PatternType::Literal => resource.name.clone(),
            PatternType::Prefixed => format!("{}*", resource.name),
        };
        Some(WriteDenial { topics })
    }

    /// Returns the denial for the name of a topic, or for a prefix followed by `*`.
    pub fn parse(topics: &str) -> Option<WriteDenial> {
        can_begin_topic_name(topics.strip_suffix('*').unwrap_or(topics)).then(|| WriteDenial { topics: topics.into() })
    }

    /// Returns the ACL.
    pub fn binding(&self) -> AclBinding {
        let (pattern, name) = match self.topics.strip_suffix('*') {
            None | Some("") => (PatternType::Literal, self.topics.as_str()),
            Some(prefix) => (PatternType::Prefixed, prefix),
        };
        AclBinding {
            resource: ResourcePattern { kind: ResourceType::Topic, pattern, name: name.to_owned() },
            rule: AclRule {
                principal: ANY_USER.to_owned(),
                host: "*".to_owned(),
                operation: Operation::Write,
                permission: Permission::Deny,
            },
        }
    }

    /// Returns true for the denial on `*`. It is always a fence, because it would lock out every producer.
    pub fn is_on_all_topics(&self) -> bool {
        self.topics == WILDCARD
    }

    /// Returns true if the denial applies to `topic`.
    pub fn covers(&self, topic: &str) -> bool {
        self.topics.strip_suffix('*').map_or(self.topics == topic, |prefix| topic.starts_with(prefix))
    }

    /// Returns true if the denial applies to one of `topics`.
    pub fn covers_any(&self, topics: &BTreeSet<&str>) -> bool {
        topics.range(self.topics.trim_end_matches('*')..).next().is_some_and(|topic| self.covers(topic))
    }

    /// Returns true if the denial applies to a local topic that is not a copy, and so may have producers.
    pub fn covers_writable_topic(&self, image: &MetadataImage) -> bool {
        let first = Bound::Included(self.topics.trim_end_matches('*'));
        let mut covered = image.names.range::<str, _>((first, Bound::Unbounded)).take_while(|it| self.covers(it.0));
        covered.any(|(name, id)| !is_internal(name) && !image.mirrors.is_copying(*id))
    }
}

impl MetadataImage {
    /// Returns the denials that the source of `mirror` has, that the mirror holds, and that are not in force here.
    pub fn held_denials<'a>(&'a self, mirror: &'a str) -> impl Iterator<Item = (&'a WriteDenial, HeldDenial)> {
        self.mirrors.denials_of(mirror).filter(|(it, held)| held.is_on_source && !self.acls.contains(&it.binding()))
    }

    /// Returns those of the [`MetadataImage::held_denials`] that the operator has yet to keep or drop.
    pub fn undecided_denials<'a>(&'a self, mirror: &'a str) -> impl Iterator<Item = &'a WriteDenial> {
        self.held_denials(mirror).filter(|(_, held)| !held.is_dropped).map(|(denial, _)| denial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_has_one_name_and_one_acl() {
        for (topics, covered) in [("logs", [true, false, false]), ("logs*", [true, true, false])] {
            let denial = WriteDenial::parse(topics).unwrap();
            assert_eq!(["logs", "logs-1", "log"].map(|topic| denial.covers(topic)), covered);
            assert_eq!(WriteDenial::of(&denial.binding()), Some(denial));
        }
        for topics in ["", "*", "a**", "a,b", "a\n"] {
            assert_eq!(WriteDenial::parse(topics), None, "{topics}");
        }
        let mut acl = WriteDenial { topics: "*".to_owned() }.binding();
        assert!(WriteDenial::of(&acl).is_some_and(|fence| fence.is_on_all_topics() && fence.covers("logs")));
        acl.resource.name = "logs*".to_owned();
        assert_eq!(WriteDenial::of(&acl), None, "a literal name is no prefix");
    }
}
