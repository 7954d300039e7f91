//! Indexes the ACLs that allow writing to topics by their principal.
//!
//! Each InitProducerId request asks whether its client may write to any topic. The index answers that without reading
//! the ACLs of other clients.

use rpds::RedBlackTreeSetSync as Set;

use super::{AclBinding, AclRule, Host, Operation, PatternType, Permission, Requester, ResourceType, covers};
use crate::Map;

/// For each rule that allows writing, its parsed host and its topic patterns. No set of patterns is empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct TopicWriters(Map<AclRule, (Host, Set<(PatternType, String)>)>);

fn is_indexed(AclBinding { resource, rule }: &AclBinding) -> bool {
    resource.kind == ResourceType::Topic && rule.permission == Permission::Allow && covers(rule, Operation::Write)
}

impl TopicWriters {
    pub(super) fn insert(&mut self, binding: &AclBinding, host: Host) {
        if is_indexed(binding) {
            let mut patterns = self.0.get(&binding.rule).map(|(_, patterns)| patterns.clone()).unwrap_or_default();
            patterns.insert_mut((binding.resource.pattern, binding.resource.name.clone()));
            self.0.insert_mut(binding.rule.clone(), (host, patterns));
        }
    }

    pub(super) fn remove(&mut self, binding: &AclBinding) {
        if is_indexed(binding)
            && let Some((_, patterns)) = self.0.get_mut(&binding.rule)
        {
            patterns.remove_mut(&(binding.resource.pattern, binding.resource.name.clone()));
            if patterns.is_empty() {
                self.0.remove_mut(&binding.rule);
            }
        }
    }

    /// Returns the topic patterns on which a rule allows `client` to write. A denial may still cover them.
    pub(super) fn patterns_of<'a>(&'a self, client: Requester<'a>) -> impl Iterator<Item = &'a (PatternType, String)> {
        let rules = client.rules(|first| self.0.range(first..));
        rules.filter(move |(rule, (host, _))| client.is_subject_of(rule, *host)).flat_map(|(_, (_, patterns))| patterns)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ANY_USER, Acls, ResourcePattern, Subject, UserGroups, WILDCARD};
    use super::*;

    const ALICE: Subject<'static> = Subject { principal: "User:alice", host: "10.0.0.1" };

    fn grant(name: &str, principal: &str, host: &str, operation: Operation) -> AclBinding {
        AclBinding {
            resource: ResourcePattern { kind: ResourceType::Topic, pattern: PatternType::Literal, name: name.into() },
            rule: AclRule { principal: principal.into(), host: host.into(), operation, permission: Permission::Allow },
        }
    }

    /// Decides by the definition of Kafka's `Authorizer.authorizeByResourceType`, with a scan of all ACLs.
    fn decide_by_scan(acls: &Acls, client: Requester<'_>) -> bool {
        let applies = |AclBinding { resource, rule }: &AclBinding| {
            resource.kind == ResourceType::Topic
                && matches!(rule.operation, Operation::All | Operation::Write)
                && client.is_subject_of(rule, Host::parse(&rule.host))
        };
        let (allowed, denied): (Vec<_>, Vec<_>) =
            acls.iter().filter(applies).partition(|it| it.rule.permission == Permission::Allow);
        let is_wildcard = |it: &ResourcePattern| it.pattern == PatternType::Literal && it.name == WILDCARD;
        let is_covered = |allowed: &ResourcePattern, denied: &ResourcePattern| match denied.pattern {
            PatternType::Literal => is_wildcard(denied) || allowed == denied,
            PatternType::Prefixed => !is_wildcard(allowed) && allowed.name.starts_with(&denied.name),
        };
        allowed.iter().any(|allowed| !denied.iter().any(|denied| is_covered(&allowed.resource, &denied.resource)))
    }

    #[test]
    fn the_index_decides_like_a_scan_after_every_change() {
        let mut bits = 1u64;
        let mut draw = |bound: usize| {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (bits >> 33) as usize % bound
        };
        let mut acls = Acls::default();
        let mut counts = [0; 2];
        let groups = UserGroups::from_iter(["a", "c"]);
        let client = Requester::new(ALICE, &groups);
        for _ in 0..20_000 {
            if draw(24) < acls.len() {
                let binding = acls.iter().nth(draw(acls.len())).expect("the index is below the count");
                acls.remove(&binding);
            } else {
                let mut binding = grant(
                    ["*", "", "a", "ab", "abc", "b"][draw(6)],
                    ["User:alice", "User:alice2", ANY_USER, "Group:a", "Group:b", "Group:c"][draw(6)],
                    ["*", "10.0.0.1", "10.0.0.0/8", "10.0.0.2"][draw(4)],
                    [Operation::All, Operation::Write, Operation::Read][draw(3)],
                );
                binding.resource.kind = [ResourceType::Group, ResourceType::Topic][draw(8).min(1)];
                binding.resource.pattern = [PatternType::Literal, PatternType::Prefixed][draw(2)];
                binding.rule.permission = [Permission::Allow, Permission::Deny][draw(2)];
                acls.insert(&binding);
            }
            let is_allowed = acls.allows_write_on_any_topic(client);
            assert_eq!(is_allowed, decide_by_scan(&acls, client), "{:#?}", Vec::from_iter(acls.iter()));
            counts[usize::from(is_allowed)] += 1;
        }
        assert!(counts.iter().all(|count| *count > 2_000), "both decisions must be common: {counts:?}");
        Vec::from_iter(acls.iter()).iter().for_each(|binding| acls.remove(binding));
        assert!(acls.writers.0.is_empty());
    }

    #[test]
    fn a_decision_visits_no_pattern_of_another_principal_host_or_operation() {
        let mut acls = Acls::default();
        for number in 0..1_000 {
            let name = format!("topic-{number}");
            acls.insert(&grant(&name, &format!("User:{number}"), "*", Operation::Write));
            acls.insert(&grant(&name, ALICE.principal, "10.0.0.2", Operation::Write));
            acls.insert(&grant(&name, ALICE.principal, "*", Operation::Read));
        }
        assert_eq!(acls.writers.patterns_of(ALICE.into()).count(), 0);
        acls.insert(&grant("own", ALICE.principal, "*", Operation::All));
        assert_eq!(acls.writers.patterns_of(ALICE.into()).count(), 1);
    }
}
