//! The `corelog acl` subcommands.

use std::collections::{BTreeMap, BTreeSet};

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser};
use clap::{Args, Subcommand};
use engine_metadata::acls::{CLUSTER_NAME, Defect, GROUP_PREFIX, GROUPS_CLAIM_CONFIG};
use serde_json::json;

use super::args::{ConfirmArgs, Family};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{DRY_RUN, count, list, note, table};
use crate::admin::AdminClient;
use crate::admin::acls::{Acl, ListedAcl, OPERATIONS};
use crate::admin::values::names;

/// The subcommands of `corelog acl`.
#[derive(Debug, Subcommand)]
pub enum AclCommand {
    /// List all ACLs, or those that match the flags
    List {
        #[command(flatten)]
        selection: Selection,
        /// List the ACLs that apply to the given users, resources and operations, also through a prefix, * or all
        #[arg(long = "match", conflicts_with_all = ["prefixed", "host"])]
        is_match: bool,
    },
    /// Allow or deny operations: add one ACL for each user, resource and operation
    Set {
        #[command(flatten)]
        selection: Selection,
        /// Add the operations of a producer: write, describe and create on the topics, and write and describe on the
        /// transactional ids
        #[arg(long, requires = "topics")]
        producer: bool,
        /// Add the operations of a consumer: read and describe on the topics, and read on the groups
        #[arg(long, requires = "topics", requires = "groups")]
        consumer: bool,
        /// Show the ACLs, but change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete the ACLs that match the flags. ACLs that deny are deleted only with --deny
    Delete {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The fields of the ACLs to add or to select.
#[derive(Debug, Args, Default, PartialEq, Eq)]
pub struct Selection {
    /// A user, such as app or CN=app, * for all users, or Group:NAME for the members of a group. Can be repeated
    #[arg(long = "user", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    users: Vec<String>,
    /// A topic, several with commas, or * for all topics. Can be repeated
    #[arg(long = "topic", value_name = "TOPIC", value_parser = NonEmptyStringValueParser::new())]
    topics: Vec<String>,
    /// A group, or * for all groups. Can be repeated
    #[arg(long = "group", value_name = "GROUP", value_parser = NonEmptyStringValueParser::new())]
    groups: Vec<String>,
    /// A transactional id, or * for all. Can be repeated
    #[arg(long = "transactional-id", value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    transactional_ids: Vec<String>,
    /// The cluster as the resource
    #[arg(long)]
    cluster: bool,
    /// The resource names are prefixes
    #[arg(long)]
    prefixed: bool,
    /// The operations
    #[arg(long = "operation", value_name = "OPERATION,...", value_delimiter = ',', ignore_case = true)]
    #[arg(value_parser = PossibleValuesParser::new(OPERATIONS.iter().copied()))]
    operations: Vec<String>,
    /// ACLs that deny. They override the ACLs that allow
    #[arg(long)]
    deny: bool,
    /// Only for clients at this IP address, or in this range of addresses, such as 10.0.0.0/8
    #[arg(long, value_name = "IP|RANGE")]
    host: Option<String>,
}

impl Selection {
    /// Returns the type, name and pattern of each resource.
    fn resources(&self) -> Vec<(&'static str, &str, &'static str)> {
        let pattern = if self.prefixed { "prefixed" } else { "literal" };
        let named = [("topic", &self.topics), ("group", &self.groups), ("transactional-id", &self.transactional_ids)];
        let named =
            named.into_iter().flat_map(|(kind, names)| names.iter().map(move |name| (kind, name.as_str(), pattern)));
        named.chain(self.cluster.then_some(("cluster", CLUSTER_NAME, "literal"))).collect()
    }

    fn has_operation(&self, operation: &str) -> bool {
        self.operations.iter().any(|it| it.eq_ignore_ascii_case(operation))
    }

    /// Returns those of `acls` that have every field that is given. A name matches only itself, not a prefix or `*`.
    fn select(&self, acls: impl IntoIterator<Item = Acl>) -> Vec<Acl> {
        let mut acls = Vec::from_iter(acls);
        acls.retain(|acl| self.operations.is_empty() || self.has_operation(acl.operation));
        acls.retain(|acl| !self.deny || acl.permission == "deny");
        let principals = self.users.iter().flat_map(|text| {
            let exact = [text.clone(), format!("User:{text}")];
            names::select(exact, names::principal(text), |it| acls.iter().any(|acl| acl.principal == it))
        });
        let principals = BTreeSet::from_iter(principals);
        acls.retain(|acl| self.users.is_empty() || principals.contains(&acl.principal));
        if let Some(text) = &self.host {
            let hosts =
                names::select([text.clone()], names::host(text, true), |it| acls.iter().any(|acl| acl.host == it));
            acls.retain(|acl| hosts.contains(&acl.host));
        }
        let given = self.resources();
        let resources = given.iter().flat_map(|&(kind, text, pattern)| {
            let meant = names::resources(kind, text, pattern == "prefixed").unwrap_or_default();
            let is_stored =
                |it: &str| acls.iter().any(|acl| (acl.resource_type, &*acl.name, acl.pattern) == (kind, it, pattern));
            names::select([text.to_owned()], meant, is_stored).into_iter().map(move |name| (kind, name, pattern))
        });
        let resources = BTreeSet::from_iter(resources);
        if given.is_empty() {
            acls.retain(|acl| !self.prefixed || acl.pattern == "prefixed");
        } else {
            acls.retain(|acl| resources.contains(&(acl.resource_type, acl.name.clone(), acl.pattern)));
        }
        acls
    }

    /// Returns the test for the ACLs that take part in a decision on the given users, resources and operations.
    fn applying(&self) -> Result<impl Fn(&Acl) -> bool, String> {
        let principals = self.users.iter().map(|text| names::principal(text)).collect::<Result<Vec<_>, _>>()?;
        let mut resources = Vec::new();
        for (kind, text, _) in self.resources() {
            resources.extend(names::resources(kind, text, false)?.into_iter().map(|name| (kind, name)));
        }
        Ok(move |acl: &Acl| {
            let is_of_user = |it: &String| *it == acl.principal || acl.principal == "User:*";
            (principals.is_empty() || principals.iter().any(is_of_user))
                && (resources.is_empty() || resources.iter().any(|(kind, name)| covers_resource(acl, kind, name)))
                && (self.operations.is_empty() || self.operations.iter().any(|it| covers_operation(acl, it)))
                && (!self.deny || acl.permission == "deny")
        })
    }

    fn acls(&self, producer: bool, consumer: bool) -> Result<Vec<Acl>, String> {
        let mut acls = BTreeSet::new();
        for (resource_type, name, pattern) in self.resources() {
            let is_wanted = |operation: &&&str| match (resource_type, **operation) {
                _ if self.has_operation(operation) => true,
                ("topic", "describe") => producer || consumer,
                ("topic", "write" | "create") | ("transactional-id", "write" | "describe") => producer,
                ("topic" | "group", "read") => consumer,
                _ => false,
            };
            let operations: Vec<&'static str> = OPERATIONS.iter().filter(is_wanted).copied().collect();
            if operations.is_empty() {
                return Err(format!(
                    "No operation is given for the {resource_type}; pass --operation, --producer or --consumer"
                ));
            }
            for user in &self.users {
                for operation in &operations {
                    let typed = Acl {
                        principal: user.clone(),
                        resource_type,
                        name: name.to_owned(),
                        pattern,
                        operation,
                        permission: if self.deny { "deny" } else { "allow" },
                        host: self.host.clone().unwrap_or("*".to_owned()),
                    };
                    acls.extend(typed.understood().map_err(|reason| format!("No ACL was set: {reason}"))?);
                }
            }
        }
        if acls.is_empty() {
            return Err(
                "Pass --user, and at least one of --topic, --group, --transactional-id and --cluster".to_owned()
            );
        }
        Ok(acls.into_iter().collect())
    }
}

fn covers_resource(acl: &Acl, kind: &str, name: &str) -> bool {
    acl.resource_type == kind
        && if acl.pattern == "prefixed" { name.starts_with(&acl.name) } else { acl.name == name || acl.name == "*" }
}

fn covers_operation(acl: &Acl, operation: &str) -> bool {
    let implying: &[&str] = match (acl.permission, &*operation.to_ascii_lowercase()) {
        ("allow", "describe") => &["read", "write", "delete", "alter"],
        ("allow", "describe-configs") => &["alter-configs"],
        _ => &[],
    };
    acl.operation == "all" || acl.operation.eq_ignore_ascii_case(operation) || implying.contains(&acl.operation)
}

pub(super) fn run(Family { command, client }: Family<AclCommand>) -> Outcome {
    let admin = client.connect()?;
    match command {
        AclCommand::List { selection, is_match } => {
            let all = admin.acls()?;
            let applying =
                selection.applying().map(|applies| Vec::from_iter(all.iter().filter(|it| applies(it)).cloned()));
            let acls = if is_match { applying.clone().map_err(Failure::usage)? } else { selection.select(all) };
            let listed = Vec::from_iter(acls.iter().cloned().map(ListedAcl::from));
            client.print(&listed, |_| if acls.is_empty() { "No ACL matches.".to_owned() } else { render(&acls) });
            warn_of_defects(&listed);
            warn_of_unread_groups(&admin, &acls);
            if is_match {
                note("An ACL that denies overrides those that allow. The users in super.users need no ACL.");
                if !selection.users.is_empty() {
                    note("Only a token tells a user's groups. For their ACLs, add --user Group:NAME, or omit --user.");
                }
            } else if !selection.prefixed && selection.host.is_none() && applying.is_ok_and(|it| it.len() > acls.len())
            {
                note("Further ACLs apply through a prefix, * or another operation. Add --match to list them.");
            }
        }
        AclCommand::Set { selection, producer, consumer, dry_run } => {
            let acls = selection.acls(producer, consumer).map_err(Failure::usage)?;
            if !dry_run {
                admin.create_acls(&acls)?;
            }
            let summary = if dry_run { DRY_RUN.to_owned() } else { format!("Set {}.", count(acls.len(), "ACL")) };
            client.print(&json!({ "acls": acls, "dry_run": dry_run }), |_| format!("{}\n{summary}", render(&acls)));
            warn_of_unread_groups(&admin, &acls);
        }
        AclCommand::Delete { selection, confirm } => {
            if selection == Selection::default() {
                return Err(Failure::usage("Select the ACLs to delete, for example with --user or --topic"));
            }
            // Revoking access must never grant any.
            let eligible = admin.acls()?.into_iter().filter(|acl| selection.deny || acl.permission != "deny");
            let acls = selection.select(eligible);
            if acls.is_empty() {
                let hint = "see `corelog acl list`. A prefix needs --prefixed, and an ACL that denies needs --deny";
                return Err(format!("No ACL matches; {hint}").into());
            }
            client.say(&render(&acls));
            let (total, dry_run) = (count(acls.len(), "ACL"), confirm.dry_run);
            if confirm.confirm(&format!("Delete {total}?"))? {
                admin.delete_acls(&acls)?;
            }
            let summary = if dry_run { DRY_RUN.to_owned() } else { format!("Deleted {total}.") };
            client.print(&json!({ "acls": acls, "dry_run": dry_run }), |_| summary);
        }
    }
    SUCCESS
}

/// Names each defect once for each pair of a principal and a host.
fn warn_of_defects(listed: &[ListedAcl]) {
    let defects = listed.iter().filter_map(|it| Some((&it.acl.principal, &it.acl.host, it.defect.as_ref()?)));
    for (principal, host, defect) in BTreeSet::from_iter(defects) {
        // A group or a user can have any name, however unlikely.
        let verdict = if Defect::find(principal, host).is_some() { "has no effect" } else { "looks mistyped" };
        note(&format!("Warning: the ACL for {principal:?} from {host:?} {verdict}, because {defect}."));
    }
}

/// Warns if some of `acls` are for groups, but the broker says that it reads none.
pub(super) fn warn_of_unread_groups(admin: &AdminClient, acls: &[Acl]) {
    if acls.iter().any(|acl| acl.principal.starts_with(GROUP_PREFIX)) {
        warn_unless_groups_are_read(admin);
    }
}

/// Like [`warn_of_unread_groups`], for a caller that knows of an ACL for a group.
pub(super) fn warn_unless_groups_are_read(admin: &AdminClient) {
    if admin.identity().is_ok_and(|it| !it.reads_groups) {
        note(&format!(
            "Warning: the ACLs for groups have no effect, not even those that deny, until the brokers have \
             {GROUPS_CLAIM_CONFIG}."
        ));
    }
}

/// Returns a table in which the ACLs that differ only in their operation share a row.
pub(super) fn render(acls: &[Acl]) -> String {
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for it in acls {
        let key: [&str; 6] = [&it.principal, it.permission, it.resource_type, &it.name, it.pattern, &it.host];
        let mark = if it.defect().is_some() { " (mistyped?)" } else { "" };
        rows.entry(key).or_default().push(format!("{}{mark}", it.operation));
    }
    let rows = rows.into_iter().map(|(key, operations)| key.map(str::to_owned).into_iter().chain([list(operations)]));
    table(["PRINCIPAL", "PERMISSION", "RESOURCE", "NAME", "PATTERN", "HOST", "OPERATIONS"], rows)
}
