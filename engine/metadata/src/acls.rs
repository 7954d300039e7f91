//! Stores and evaluates ACLs, with the semantics of Kafka's `StandardAuthorizer`.
//!
//! An ACL binds a rule (principal, host, operation, permission) to a resource pattern. [`Acls::authorize`] considers
//! exactly the stored ACLs. Super users and the default for resources without ACLs are left to the authorizer.

mod groups;
mod host;
mod writers;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use engine_runtime::link::field::{fields, sent_as, variants};
use groups::is_group_name;
pub use groups::{GROUP_PREFIX, UserGroups};
pub use host::Host;
use writers::TopicWriters;

use crate::Map;
use crate::quotas::address;

/// The literal pattern name that matches every resource of a type.
pub(crate) const WILDCARD: &str = "*";
/// The name of the only resource of type CLUSTER.
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// The wildcard principal, which matches every user.
pub(crate) const ANY_USER: &str = "User:*";
/// The config of a listener that gives its OAuth clients groups.
pub const GROUPS_CLAIM_CONFIG: &str = "sasl.oauthbearer.groups.claim.name";
/// The largest set of ACL rules that is searched linearly. Up to this size, that is faster than a lookup by principal.
const MAX_LINEAR_SCAN_RULES: usize = 8;

/// Declares an enum whose discriminants are Kafka's wire codes, with conversions in both directions.
macro_rules! codes {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $code:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i8)]
        pub enum $name {
            $($(#[$variant_doc])* $variant = $code,)*
        }

        impl $name {
            /// Returns the variant with this wire code, or `None` if there is none.
            pub fn from_code(code: i8) -> Option<$name> {
                match code {
                    $($code => Some($name::$variant),)*
                    _ => None,
                }
            }

            /// Returns the wire code.
            pub fn code(self) -> i8 {
                self as i8
            }
        }
    };
}

codes! {
    /// The type of resource that an ACL protects (Kafka's `ResourceType`).
    ResourceType {
        /// A topic, by name.
        Topic = 2,
        /// A group of any protocol, by id.
        Group = 3,
        /// The cluster as a whole: [`CLUSTER_NAME`].
        Cluster = 4,
        /// A transactional id.
        TransactionalId = 5,
        /// A delegation token.
        DelegationToken = 6,
        /// A user, as the owner of delegation tokens.
        User = 7,
    }
}

codes! {
    /// How a pattern's name is matched against resource names (Kafka's `PatternType`).
    PatternType {
        /// Matches the exact name, or every name if the pattern is `WILDCARD`.
        Literal = 3,
        /// Matches resource names that start with the pattern.
        Prefixed = 4,
    }
}

codes! {
    /// An operation that an ACL allows or denies (Kafka's `AclOperation`).
    Operation {
        /// Matches every operation.
        All = 2,
        /// Consuming from a topic, or taking part in a group.
        Read = 3,
        /// Producing to a topic, or using a transactional id.
        Write = 4,
        /// Creating topics.
        Create = 5,
        /// Deleting topics, records or groups.
        Delete = 6,
        /// Modifying a resource, such as adding partitions or changing ACLs.
        Alter = 7,
        /// Reading a resource's metadata.
        Describe = 8,
        /// Sending inter-broker requests.
        ClusterAction = 9,
        /// Reading a resource's configs.
        DescribeConfigs = 10,
        /// Changing a resource's configs.
        AlterConfigs = 11,
        /// Producing idempotently.
        IdempotentWrite = 12,
        /// Creating delegation tokens for another user.
        CreateTokens = 13,
        /// Describing another user's delegation tokens.
        DescribeTokens = 14,
        /// Using two-phase commit with a transactional id (KIP-939).
        TwoPhaseCommit = 15,
    }
}

codes! {
    /// Whether a rule allows or denies (Kafka's `AclPermissionType`).
    Permission {
        /// Denies the operation, overriding any allow rule.
        Deny = 2,
        /// Allows the operation unless another rule denies it.
        Allow = 3,
    }
}

/// The resources that an ACL applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourcePattern {
    /// The resource's type.
    pub kind: ResourceType,
    /// Whether `name` is a literal name or a prefix.
    pub pattern: PatternType,
    /// The resource name, prefix or wildcard.
    pub name: String,
}
fields!(ResourcePattern { kind, pattern, name });
sent_as!(ResourceType: i8, |it| it.code(), ResourceType::from_code);
sent_as!(PatternType: i8, |it| it.code(), PatternType::from_code);

/// Allows or denies an operation for a principal and host (Kafka's `AccessControlEntry`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AclRule {
    /// The principal as `Type:name`. `User:*` matches every user, and `Group:NAME` the members of a group.
    pub principal: String,
    /// The client's IP address, or `*` for any.
    pub host: String,
    /// The operation that the rule covers.
    pub operation: Operation,
    /// Whether the operation is allowed or denied.
    pub permission: Permission,
}
fields!(AclRule { principal, host, operation, permission });
sent_as!(Operation: i8, |it| it.code(), Operation::from_code);
sent_as!(Permission: i8, |it| it.code(), Permission::from_code);

/// One ACL: a rule bound to a resource pattern.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AclBinding {
    /// The resources that the rule applies to.
    pub resource: ResourcePattern,
    /// The principal, host, operation and permission.
    pub rule: AclRule,
}
fields!(AclBinding { resource, rule });

/// The reason why an ACL applies to no client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    /// Only metadata from level 1 can have such a host.
    #[error("its host is not a valid address range")]
    MalformedRange,
    /// Another broker may assign such principals, for example roles.
    #[error("its principal has neither the type User nor the type Group")]
    PrincipalType,
    /// The principal is `Group:*` or `Group:`.
    #[error("its principal names no group, and only User:* is a wildcard")]
    NoGroupName,
    /// Kafka stores such a host too, and never matches it.
    #[error("its host is not an IP address, an address range or *")]
    NotAnAddress,
}

impl Defect {
    /// Returns the defect of an ACL with this principal and host, if it has one.
    pub fn find(principal: &str, host: &str) -> Option<Defect> {
        Defect::of_parsed(principal, Host::parse(host))
    }

    fn of_parsed(principal: &str, host: Host) -> Option<Defect> {
        let group = principal.strip_prefix(GROUP_PREFIX);
        match host {
            Host::MalformedRange => Some(Defect::MalformedRange),
            _ if group.is_none() && !principal.starts_with("User:") => Some(Defect::PrincipalType),
            _ if group.is_some_and(|name| !is_group_name(name)) => Some(Defect::NoGroupName),
            Host::Other => Some(Defect::NotAnAddress),
            _ => None,
        }
    }
}

impl AclRule {
    /// Returns a rule that sorts before all others of `principal`.
    fn first_of(principal: impl Into<String>) -> AclRule {
        let principal = principal.into();
        AclRule { principal, host: String::new(), operation: Operation::All, permission: Permission::Deny }
    }

    /// Returns true if the principal is a group. Such a rule applies only where a listener has [`GROUPS_CLAIM_CONFIG`].
    pub fn is_for_group(&self) -> bool {
        self.principal.starts_with(GROUP_PREFIX)
    }

    /// Returns true if the rule allows access from an address range, which has no effect at level 1.
    pub fn is_range_grant(&self) -> bool {
        self.permission == Permission::Allow && matches!(Host::parse(&self.host), Host::Range(..))
    }
}

impl AclBinding {
    /// Returns a denial for `principal`, which no client has. It keeps this ACL's resource from being without ACLs,
    /// and thus open to every user under `allow.everyone.if.no.acl.found`.
    pub fn substitute(&self, principal: &str) -> AclBinding {
        let principal = principal.to_owned();
        let rule = AclRule { principal, host: "*".to_owned(), operation: Operation::All, permission: Permission::Deny };
        AclBinding { resource: self.resource.clone(), rule }
    }
}

impl std::fmt::Display for AclBinding {
    /// Shortens long names, and replaces control characters.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ResourcePattern { kind, pattern, name } = &self.resource;
        let AclRule { principal, host, operation, permission } = &self.rule;
        let suffix = if *pattern == PatternType::Prefixed { "*" } else { "" };
        let text =
            format!("{permission:?} {operation:?} to {principal:.60} from {host:.50} on {kind:?} {name:.60}{suffix}");
        out.write_str(&text.replace(char::is_control, " "))
    }
}

/// How an ACL filter selects resource patterns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatternFilter {
    /// Patterns of any type with exactly the filter's name.
    Any,
    /// All patterns that apply to the named resource, including wildcards and prefixes.
    Match,
    /// Patterns of this type with exactly the filter's name.
    Of(PatternType),
}
variants!(PatternFilter { 1 => Any, 2 => Match, 3 => Of(pattern) });

/// Selects ACLs to describe or delete. A field that is `None` matches any value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclFilter {
    /// The resource type to match.
    pub kind: Option<ResourceType>,
    /// The resource name to match.
    pub name: Option<String>,
    /// How `name` is matched against resource patterns.
    pub pattern: PatternFilter,
    /// The exact principal to match.
    pub principal: Option<String>,
    /// The exact host to match.
    pub host: Option<String>,
    /// The exact operation to match.
    pub operation: Option<Operation>,
    /// The permission type to match.
    pub permission: Option<Permission>,
}
fields!(AclFilter { kind, name, pattern, principal, host, operation, permission });

/// The filter that matches every ACL.
static EVERY_ACL: AclFilter = AclFilter {
    kind: None,
    name: None,
    pattern: PatternFilter::Any,
    principal: None,
    host: None,
    operation: None,
    permission: None,
};

impl AclFilter {
    /// Returns the resource name that an ACL must have to match this filter. Returns `None` if the filter has no name,
    /// or if it also matches wildcards and prefixes of its name.
    pub(crate) fn exact_name(&self) -> Option<&String> {
        self.name.as_ref().filter(|_| self.pattern != PatternFilter::Match)
    }

    fn matches_rule(&self, rule: &AclRule) -> bool {
        self.principal.as_ref().is_none_or(|principal| *principal == rule.principal)
            && self.host.as_ref().is_none_or(|host| *host == rule.host)
            && self.operation.is_none_or(|operation| operation == rule.operation)
            && self.permission.is_none_or(|permission| permission == rule.permission)
    }

    fn matches_kind(&self, kind: ResourceType, pattern: PatternType) -> bool {
        let is_of_pattern = !matches!(self.pattern, PatternFilter::Of(wanted) if wanted != pattern);
        self.kind.is_none_or(|wanted| wanted == kind) && is_of_pattern
    }

    fn matches_name(&self, pattern: PatternType, pattern_name: &str) -> bool {
        self.name.as_ref().is_none_or(|name| match (self.pattern, pattern) {
            (PatternFilter::Match, PatternType::Literal) => pattern_name == name || pattern_name == WILDCARD,
            (PatternFilter::Match, PatternType::Prefixed) => name.starts_with(pattern_name),
            _ => pattern_name == name,
        })
    }
}

/// The result of evaluating the ACLs for one operation on a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// A rule allows the operation and none denies it.
    Allowed,
    /// A rule denies the operation.
    Denied,
    /// The resource has ACLs, but none matches this client and operation.
    NoRule,
    /// No ACL applies to the resource.
    NoAcl,
}

/// A user at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subject<'a> {
    /// The client's principal, as `Type:name`.
    pub principal: &'a str,
    /// The client's address.
    pub host: &'a str,
}

/// The rules of one resource type and pattern type, by pattern name.
type RulesByName = Map<String, Arc<Rules>>;
/// The rules of one resource pattern, each with its parsed host.
type Rules = BTreeMap<AclRule, Host>;

/// The client being authorized: a [`Subject`] with its groups, in the form that rules are matched against.
#[derive(Debug, Clone, Copy)]
pub struct Requester<'a> {
    /// The user and its address.
    pub subject: Subject<'a>,
    groups: &'a UserGroups,
    address: Option<IpAddr>,
}

#[cfg(test)]
impl<'a> From<Subject<'a>> for Requester<'a> {
    /// Returns a requester without groups.
    fn from(subject: Subject<'a>) -> Requester<'a> {
        Requester::new(subject, UserGroups::NONE)
    }
}

impl<'a> Requester<'a> {
    /// Creates the requester for a member of `groups`.
    pub fn new(subject: Subject<'a>, groups: &'a UserGroups) -> Requester<'a> {
        Requester { subject, groups, address: address(subject.host) }
    }

    fn is_subject_of(self, rule: &AclRule, host: Host) -> bool {
        let principal = &rule.principal;
        let is_principal =
            principal == self.subject.principal || principal == ANY_USER || self.groups.has_principal(principal);
        is_principal && (host.matches(self.address, rule.permission) || rule.host == self.subject.host)
    }

    /// Returns the entries for the requester's principal, for every user, and for its groups. `from` iterates over a
    /// map that is sorted by principal, starting at a key.
    ///
    /// The groups are sorted too, so the search skips forward in both lists in turn. It looks up the map at most once
    /// for each group, and once for each group that the map names, whichever is less.
    fn rules<'r, V: 'r, I: Iterator<Item = (&'r AclRule, &'r V)>>(
        self,
        from: impl Fn(AclRule) -> I + Copy,
    ) -> impl Iterator<Item = (&'r AclRule, &'r V)> {
        let of_user = [self.subject.principal, ANY_USER].into_iter().flat_map(move |principal| {
            from(AclRule::first_of(principal)).take_while(move |(rule, _)| rule.principal == principal)
        });
        let from_group = move |name: &str| from(AclRule::first_of([GROUP_PREFIX, name].concat()));
        let mut entries = self.groups.iter().next().map(from_group);
        let of_groups = std::iter::from_fn(move || {
            loop {
                let (rule, value) = entries.as_mut()?.next()?;
                let named = rule.principal.strip_prefix(GROUP_PREFIX)?;
                let own = self.groups.first_from(named)?;
                if own == named {
                    return Some((rule, value));
                }
                entries = Some(from_group(own));
            }
        });
        of_user.chain(of_groups)
    }
}

/// All ACLs, indexed by resource pattern. Clones share the rules.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Acls {
    patterns: BTreeMap<(ResourceType, PatternType), RulesByName>,
    writers: TopicWriters,
    count: usize,
    defect_count: usize,
    group_count: usize,
}

impl Acls {
    /// Returns the number of ACLs.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns true if there are no ACLs.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of ACLs whose principal is a group.
    pub fn group_count(&self) -> usize {
        self.group_count
    }

    /// Returns the number of ACLs that have a [`Defect`].
    pub fn defect_count(&self) -> usize {
        self.defect_count
    }

    /// Iterates over those ACLs. It neither copies nor parses the others.
    pub fn defects(&self) -> impl Iterator<Item = (AclBinding, Defect)> + '_ {
        let found = self.patterns.iter().flat_map(|(&(kind, pattern), names)| {
            names.iter().flat_map(move |(name, rules)| {
                rules.iter().filter_map(move |(rule, host)| {
                    let defect = Defect::of_parsed(&rule.principal, *host)?;
                    let resource = ResourcePattern { kind, pattern, name: name.clone() };
                    Some((AclBinding { resource, rule: rule.clone() }, defect))
                })
            })
        });
        found.take(self.defect_count)
    }

    /// Iterates over all ACLs, ordered by resource type, pattern type and name.
    pub fn iter(&self) -> impl Iterator<Item = AclBinding> + '_ {
        self.matching(&EVERY_ACL)
    }

    /// Iterates over the ACLs that match `filter`, ordered by resource type, pattern type and name.
    pub fn matching<'a>(&'a self, filter: &'a AclFilter) -> impl Iterator<Item = AclBinding> + 'a {
        let kinds = self.patterns.iter().filter(|((kind, pattern), _)| filter.matches_kind(*kind, *pattern));
        kinds.flat_map(move |(&(kind, pattern), names)| {
            let one = filter.exact_name().and_then(|name| names.get_key_value(name));
            let all = filter.exact_name().is_none().then(|| names.iter()).into_iter().flatten();
            let named = one.into_iter().chain(all).filter(move |(name, _)| filter.matches_name(pattern, name));
            named.flat_map(move |(name, rules)| {
                let matched = rules.keys().filter(|rule| filter.matches_rule(rule));
                let resource = move || ResourcePattern { kind, pattern, name: name.clone() };
                matched.map(move |rule| AclBinding { resource: resource(), rule: rule.clone() })
            })
        })
    }

    /// Returns true if exactly this ACL exists.
    pub fn contains(&self, binding: &AclBinding) -> bool {
        let resource = &binding.resource;
        let names = self.patterns.get(&(resource.kind, resource.pattern));
        names.and_then(|names| names.get(&resource.name)).is_some_and(|rules| rules.contains_key(&binding.rule))
    }

    /// Adds an ACL. Does nothing if it already exists.
    pub(super) fn insert(&mut self, binding: &AclBinding) {
        let resource = &binding.resource;
        let names = self.patterns.entry((resource.kind, resource.pattern)).or_default();
        // Update in place, so that the resource's rules are not copied on every insertion.
        if !names.contains_key(&resource.name) {
            names.insert_mut(resource.name.clone(), Arc::default());
        }
        let rules = names
            .get_mut(&resource.name)
            .expect("the resource is missing from the ACL index right after it was inserted");
        let host = Host::parse(&binding.rule.host);
        if Arc::make_mut(rules).insert(binding.rule.clone(), host).is_none() {
            self.writers.insert(binding, host);
            self.count += 1;
            self.group_count += usize::from(binding.rule.is_for_group());
            self.defect_count += usize::from(Defect::of_parsed(&binding.rule.principal, host).is_some());
        }
    }

    /// Removes an ACL if it exists.
    pub(super) fn remove(&mut self, binding: &AclBinding) {
        let resource = &binding.resource;
        let Some(names) = self.patterns.get_mut(&(resource.kind, resource.pattern)) else { return };
        let Some(rules) = names.get_mut(&resource.name) else { return };
        if let Some(host) = Arc::make_mut(rules).remove(&binding.rule) {
            self.writers.remove(binding);
            self.count -= 1;
            self.group_count -= usize::from(binding.rule.is_for_group());
            self.defect_count -= usize::from(Defect::of_parsed(&binding.rule.principal, host).is_some());
        }
        if rules.is_empty() {
            names.remove_mut(&resource.name);
        }
    }

    /// Evaluates whether `client` may perform `operation` on the named resource.
    pub fn authorize<'a>(
        &self,
        client: impl Into<Requester<'a>>,
        kind: ResourceType,
        name: &str,
        operation: Operation,
    ) -> Decision {
        let client = client.into();
        let mut decision = Decision::NoAcl;
        for rules in self.rules_for_resource(kind, name) {
            decision = match (decision, evaluate(rules, client, operation)) {
                (_, Some(Permission::Deny)) => return Decision::Denied,
                (_, Some(Permission::Allow)) => Decision::Allowed,
                (Decision::NoAcl, None) => Decision::NoRule,
                (before, None) => before,
            };
            if planted!(DenyAfterAllow) && decision == Decision::Allowed {
                return decision;
            }
        }
        decision
    }

    /// Returns the rule sets of all patterns that match the resource.
    fn rules_for_resource(&self, kind: ResourceType, name: &str) -> impl Iterator<Item = &Rules> {
        let literal = self.patterns.get(&(kind, PatternType::Literal));
        let exact = literal.and_then(|names| names.get(name));
        let wildcard = literal.and_then(|names| names.get(WILDCARD)).filter(|_| name != WILDCARD);
        let prefixed = self.patterns.get(&(kind, PatternType::Prefixed));
        let prefixes = prefixed.map(|names| prefixes_of(names, name)).unwrap_or_default();
        exact.into_iter().chain(wildcard).chain(prefixes.into_iter().map(|(_, rules)| rules)).map(|rules| &**rules)
    }

    /// Returns true if `client` may write to at least one topic, that is, if some allow pattern is not covered by a
    /// deny pattern (Kafka's `Authorizer.authorizeByResourceType`).
    pub fn allows_write_on_any_topic<'a>(&self, client: impl Into<Requester<'a>>) -> bool {
        let client = client.into();
        let names = |pattern| self.patterns.get(&(ResourceType::Topic, pattern));
        let denies = |rules: &Rules| evaluate(rules, client, Operation::Write) == Some(Permission::Deny);
        let is_denied =
            |name: &str| names(PatternType::Literal).and_then(|it| it.get(name)).is_some_and(|it| denies(it));
        if is_denied(WILDCARD) {
            return false;
        }
        // The patterns are sorted, so the denied prefix of one often covers the next.
        let mut denied_prefix: Option<&str> = None;
        self.writers.patterns_of(client).any(|(pattern, name)| {
            let is_literal = *pattern == PatternType::Literal;
            if is_literal && name == WILDCARD {
                return true;
            }
            if denied_prefix.is_none_or(|prefix| !name.starts_with(prefix)) {
                let prefixes = names(PatternType::Prefixed).map(|names| prefixes_of(names, name)).unwrap_or_default();
                denied_prefix = prefixes.into_iter().rfind(|(_, rules)| denies(rules)).map(|(prefix, _)| prefix);
            }
            denied_prefix.is_none() && !(is_literal && is_denied(name))
        })
    }
}

/// Returns the entries whose keys are prefixes of `name`, longest key first. To avoid scanning the whole map, it
/// searches backwards from `name`. When a key is not a prefix, the search jumps to the part that this key and `name`
/// have in common.
fn prefixes_of<'a, V>(names: &'a Map<String, V>, name: &str) -> Vec<(&'a str, &'a V)> {
    let mut found = Vec::new();
    let mut upper = Bound::Included(name);
    while let Some((key, value)) = names.range::<str, _>((Bound::Unbounded, upper)).next_back() {
        let common = common_prefix(key, name);
        if common.len() == key.len() {
            found.push((key.as_str(), value));
            upper = Bound::Excluded(&name[..common.len()]);
        } else {
            upper = Bound::Included(common);
        }
    }
    found
}

fn common_prefix<'a>(other: &str, name: &'a str) -> &'a str {
    let same = name.char_indices().zip(other.chars()).take_while(|((_, a), b)| a == b);
    let len = same.last().map_or(0, |((at, c), _)| at + c.len_utf8());
    &name[..len]
}

/// Evaluates one pattern's rules. Deny takes precedence; `None` means that no rule matches.
fn evaluate(rules: &Rules, client: Requester<'_>, operation: Operation) -> Option<Permission> {
    let permission = |(rule, host): (&AclRule, &Host)| {
        (covers(rule, operation) && client.is_subject_of(rule, *host)).then_some(rule.permission)
    };
    if rules.len() <= MAX_LINEAR_SCAN_RULES {
        return rules.iter().filter_map(permission).min();
    }
    client.rules(|first| rules.range(first..)).filter_map(permission).min()
}

/// Returns true if the rule applies to `operation`. Allowing Read, Write, Delete or Alter implies Describe, and
/// allowing AlterConfigs implies DescribeConfigs. Deny rules imply nothing.
fn covers(rule: &AclRule, operation: Operation) -> bool {
    use Operation as O;
    if rule.operation == O::All || rule.operation == operation {
        return true;
    }
    let implied = match operation {
        O::Describe => matches!(rule.operation, O::Read | O::Write | O::Delete | O::Alter),
        O::DescribeConfigs => rule.operation == O::AlterConfigs,
        _ => false,
    };
    implied && rule.permission == Permission::Allow
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANONYMOUS: Subject<'static> = Subject { principal: "User:ANONYMOUS", host: "10.0.0.1" };

    fn acl(
        pattern: PatternType,
        name: &str,
        principal: &str,
        host: &str,
        operation: Operation,
        permission: Permission,
    ) -> AclBinding {
        AclBinding {
            resource: ResourcePattern { kind: ResourceType::Topic, pattern, name: name.to_owned() },
            rule: AclRule { principal: principal.to_owned(), host: host.to_owned(), operation, permission },
        }
    }

    fn set(bindings: &[AclBinding]) -> Acls {
        let mut acls = Acls::default();
        bindings.iter().for_each(|binding| acls.insert(binding));
        acls
    }

    fn allow(pattern: PatternType, name: &str, operation: Operation) -> AclBinding {
        acl(pattern, name, "User:ANONYMOUS", "*", operation, Permission::Allow)
    }

    fn deny(pattern: PatternType, name: &str, operation: Operation) -> AclBinding {
        acl(pattern, name, "User:ANONYMOUS", "*", operation, Permission::Deny)
    }

    #[test]
    fn host_rule_matches_any_address_notation() {
        for (host, client, is_denied) in [
            ("0:0:0:0:0:0:0:1", "::1", true),
            ("::1", "::1", true),
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("0:0:0:0:0:0:0:2", "::1", false),
            ("10.0.0.1", "10.0.0.2", false),
        ] {
            let rule = acl(PatternType::Literal, "t", ANY_USER, host, Operation::Read, Permission::Deny);
            let subject = Subject { principal: "User:ANONYMOUS", host: client };
            let decision = set(&[rule]).authorize(subject, ResourceType::Topic, "t", Operation::Read);
            assert_eq!(decision == Decision::Denied, is_denied, "{host}");
        }
    }

    #[test]
    fn a_range_allows_and_denies() {
        let rule = |host, permission| acl(PatternType::Literal, "t", ANY_USER, host, Operation::Write, permission);
        let decide = |bindings: &[AclBinding]| {
            let acls = set(bindings);
            let decision = acls.authorize(ANONYMOUS, ResourceType::Topic, "t", Operation::Write);
            let is_allowed = acls.allows_write_on_any_topic(ANONYMOUS);
            assert_eq!(is_allowed, decision == Decision::Allowed);
            decision
        };
        let narrow_allow = rule("10.0.0.1/32", Permission::Allow);
        assert_eq!(decide(&[narrow_allow.clone(), rule("10.0.0.0/33", Permission::Deny)]), Decision::Allowed);
        let all = [narrow_allow, rule("*", Permission::Allow), rule("10.0.0.0/8", Permission::Deny)];
        assert_eq!(decide(&all), Decision::Denied);
    }

    #[test]
    fn rules_of_other_principals_are_ignored() {
        use Operation::{All, Read, Write};
        let others = (0..100).map(|number| {
            let permission = if number % 2 == 0 { Permission::Deny } else { Permission::Allow };
            acl(PatternType::Literal, "t", &format!("User:{number:02}"), "*", All, permission)
        });
        let all_may_read = acl(PatternType::Literal, "t", ANY_USER, "*", Read, Permission::Allow);
        let own = [("10.0.0.1", Permission::Allow), ("*", Permission::Deny)];
        let own =
            own.map(|(host, permission)| acl(PatternType::Literal, "t", "User:ANONYMOUS", host, Write, permission));
        let authorize = |bindings: Vec<AclBinding>, operation| {
            set(&bindings).authorize(ANONYMOUS, ResourceType::Topic, "t", operation)
        };
        let others: Vec<_> = others.chain([all_may_read]).collect();
        assert_eq!(authorize(others.clone(), Read), Decision::Allowed);
        assert_eq!(authorize(others.clone(), Write), Decision::NoRule);
        let with = |own: &[AclBinding]| others.iter().chain(own).cloned().collect();
        assert_eq!(authorize(with(&own[..1]), Write), Decision::Allowed);
        assert_eq!(authorize(with(&own), Write), Decision::Denied);
    }

    #[test]
    fn the_search_finds_the_rules_of_all_groups_with_few_lookups() {
        let name = |number: usize| format!("g{number}");
        let rules_for = |numbers: &[usize]| {
            let principals = numbers.iter().map(|it| format!("Group:{}", name(*it)));
            let principals = principals.chain(["Alien:g0", "Group:*", "Role:g0", "User:g0"].map(str::to_owned));
            let hosts = |principal: String| {
                ["*", "10.0.0.1"].map(|host| AclRule { host: host.to_owned(), ..AclRule::first_of(&principal) })
            };
            Rules::from_iter(principals.flat_map(hosts).map(|rule| (rule, Host::parse("*"))))
        };
        let every = |step: usize, count: usize| Vec::from_iter((0..count).map(|it| it * step));
        for (own, named) in [
            (every(7, 256), every(2, 15_000)),
            (every(2, 256), every(3, 4)),
            (every(1, 256), every(1, 256)),
            (vec![14_999], every(1, 15_000)),
            (every(1, 256), Vec::new()),
            (Vec::new(), every(1, 20)),
        ] {
            let names = Vec::from_iter(own.iter().copied().map(name));
            let groups = UserGroups::from_iter(names.iter().map(String::as_str).chain([WILDCARD]));
            let rules = rules_for(&named);
            let lookups = std::cell::Cell::new(0);
            let found = Requester::new(ANONYMOUS, &groups).rules(|first| {
                lookups.update(|count| count + 1);
                rules.range(first..)
            });
            let is_own = |rule: &&AclRule| names.iter().any(|it| rule.principal.strip_prefix(GROUP_PREFIX) == Some(it));
            assert_eq!(Vec::from_iter(found.map(|(rule, _)| rule)), Vec::from_iter(rules.keys().filter(is_own)));
            assert!(lookups.get() <= 3 + own.len().min(named.len()), "{lookups:?}");
        }
    }

    #[test]
    fn all_pattern_types_match_and_deny_wins() {
        use Decision::{Allowed, Denied, NoAcl, NoRule};
        use Operation::{Delete, Describe, Read, Write};
        use PatternType::{Literal, Prefixed};
        let acls = set(&[
            allow(Literal, "orders", Read),
            allow(Prefixed, "log", Write),
            deny(Prefixed, "log.secret", Operation::All),
            allow(Prefixed, "logs-of-others", Write),
            deny(Literal, "*", Delete),
            acl(Literal, "shared", ANY_USER, "*", Read, Permission::Allow),
            acl(Literal, "local", "User:ANONYMOUS", "10.0.0.2", Read, Permission::Allow),
            acl(Literal, "hers", "User:alice", "*", Read, Permission::Allow),
        ]);
        let cases = [
            ("orders", Read, Allowed),
            ("orders", Describe, Allowed),
            ("orders", Write, NoRule),
            ("orders", Delete, Denied),
            ("orders2", Read, NoRule),
            ("log", Write, Allowed),
            ("logs-of-mine", Write, Allowed),
            ("log.secret.x", Write, Denied),
            ("lo", Write, NoRule),
            ("shared", Read, Allowed),
            ("local", Read, NoRule),
            ("hers", Read, NoRule),
        ];
        for (name, operation, expected) in cases {
            let decision = acls.authorize(ANONYMOUS, ResourceType::Topic, name, operation);
            assert_eq!(decision, expected, "{operation:?} {name}");
        }
        assert_eq!(acls.authorize(ANONYMOUS, ResourceType::Group, "orders", Read), NoAcl);
        let without_denials = set(&[allow(Literal, "orders", Read)]);
        assert_eq!(without_denials.authorize(ANONYMOUS, ResourceType::Topic, "x", Read), NoAcl);
    }

    #[test]
    fn denied_read_does_not_deny_describe() {
        let acls = set(&[
            deny(PatternType::Literal, "t", Operation::Read),
            allow(PatternType::Literal, "t", Operation::Describe),
        ]);
        let authorize = |operation| acls.authorize(ANONYMOUS, ResourceType::Topic, "t", operation);
        assert_eq!(authorize(Operation::Describe), Decision::Allowed);
        assert_eq!(authorize(Operation::Read), Decision::Denied);
    }

    /// Compares `prefixes_of` with a brute-force search.
    #[test]
    fn prefix_search_matches_brute_force() {
        let keys = ["", "a", "aa", "aab", "aac", "ab", "abc", "abcd", "abd", "b", "é", "éa", "zz"];
        let names: Map<String, &str> = keys.iter().map(|key| ((*key).to_owned(), *key)).collect();
        for name in ["", "a", "aabx", "abcde", "abc", "abd", "b", "c", "éab", "ê", "z", "zzz"] {
            let mut found: Vec<&str> = prefixes_of(&names, name).into_iter().map(|(_, value)| *value).collect();
            found.sort_unstable();
            let expected: Vec<&str> = keys.into_iter().filter(|key| name.starts_with(key)).collect();
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn allows_on_any_respects_deny_patterns() {
        use Operation::Write;
        use PatternType::{Literal, Prefixed};
        let any = |bindings: &[AclBinding]| set(bindings).allows_write_on_any_topic(ANONYMOUS);
        assert!(!any(&[]));
        assert!(any(&[allow(Literal, "t", Write)]));
        assert!(!any(&[allow(Literal, "t", Operation::Read)]));
        assert!(!any(&[allow(Literal, "t", Write), deny(Prefixed, "t", Write)]));
        assert!(!any(&[allow(Literal, "*", Write), deny(Literal, "*", Operation::All)]));
        assert!(any(&[allow(Prefixed, "t", Write), deny(Prefixed, "tt", Write)]));
        assert!(!any(&[allow(Prefixed, "tt", Write), deny(Prefixed, "t", Write)]));
        assert!(any(&[allow(Literal, "*", Write), deny(Prefixed, "t", Write)]));
    }

    #[test]
    fn filters_distinguish_exact_names_from_match() {
        let acls = set(&[
            allow(PatternType::Literal, "orders", Operation::Read),
            allow(PatternType::Literal, "*", Operation::Read),
            allow(PatternType::Prefixed, "ord", Operation::Read),
            allow(PatternType::Prefixed, "orders", Operation::Read),
        ]);
        let count = |pattern, name: Option<&str>| {
            let filter = AclFilter {
                kind: Some(ResourceType::Topic),
                name: name.map(str::to_owned),
                pattern,
                principal: None,
                host: None,
                operation: None,
                permission: None,
            };
            acls.matching(&filter).count()
        };
        assert_eq!(count(PatternFilter::Any, None), 4);
        assert_eq!(count(PatternFilter::Any, Some("orders")), 2);
        assert_eq!(count(PatternFilter::Match, Some("orders")), 4);
        assert_eq!(count(PatternFilter::Of(PatternType::Literal), Some("orders")), 1);
        assert_eq!(count(PatternFilter::Match, Some("orange")), 1);
    }
}
