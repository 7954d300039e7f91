//! The operator's decisions on the source's ACLs that deny Write to `User:*` (mirroring M16: a mirror holds them).

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use engine::mirror::api::{Denial, MirrorStatus, WriteDenial};

use super::some_of;
use crate::admin::AdminClient;
use crate::cli::outcome::Failure;
use crate::cli::output::table;

#[derive(Debug, Args)]
pub struct DenialArgs {
    /// Enforce here the source's ACL that denies Write to User:* on this topic. A prefix ends in *
    #[arg(long, value_name = "TOPIC,...", value_delimiter = ',', value_parser = parse_topics)]
    keep_deny: Vec<String>,
    /// Leave out the source's ACL that denies Write to User:* on this topic, because it is a fence. A prefix ends in *
    #[arg(long, value_name = "TOPIC,...", value_delimiter = ',', value_parser = parse_topics)]
    drop_deny: Vec<String>,
}

fn parse_topics(text: &str) -> Result<String, &'static str> {
    WriteDenial::parse(text).map(|it| it.topics).ok_or("expected the name of a topic, or a prefix followed by *")
}

/// The denials that a command concerns, by their topics.
#[derive(Default, serde::Serialize)]
pub(super) struct Decisions(BTreeMap<String, Decision>);

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum Decision {
    Keep,
    Drop,
    Undecided,
}

impl DenialArgs {
    /// Returns the decisions of the flags.
    pub(super) fn decisions(&self) -> Result<Decisions, Failure> {
        let mut decisions = BTreeMap::from_iter(self.keep_deny.iter().map(|topics| (topics.clone(), Decision::Keep)));
        for topics in &self.drop_deny {
            if decisions.insert(topics.clone(), Decision::Drop) == Some(Decision::Keep) {
                return Err(Failure::usage(format!("Both --keep-deny and --drop-deny name {topics}")));
            }
        }
        Ok(Decisions(decisions))
    }

    /// Sends the decisions of the flags to the cluster, if there are any.
    pub(super) fn submit(&self, admin: &AdminClient, mirror: &str) -> Result<(), Failure> {
        if !self.keep_deny.is_empty() || !self.drop_deny.is_empty() {
            admin.decide_mirror_denials(mirror, &self.keep_deny, &self.drop_deny)?;
        }
        Ok(())
    }
}

impl Decisions {
    /// Adds the denials that the mirror holds for `topics`, or with `None` all that it holds.
    pub(super) fn with_held(
        mut self,
        admin: &AdminClient,
        status: &MirrorStatus,
        topics: Option<&[String]>,
    ) -> Result<Decisions, Failure> {
        // A cluster that cannot hold denials does not know the request either.
        if status.held_denials == 0 {
            return Ok(self);
        }
        let names = topics.map(|topics| BTreeSet::from_iter(topics.iter().map(String::as_str)));
        for Denial { topics, is_dropped } in admin.mirror_denials(&status.name)? {
            let denial = WriteDenial { topics };
            if names.as_ref().is_none_or(|names| denial.covers_any(names)) {
                self.0.entry(denial.topics).or_insert(if is_dropped { Decision::Drop } else { Decision::Undecided });
            }
        }
        Ok(self)
    }

    fn undecided(&self) -> Vec<&String> {
        self.0.iter().filter(|(_, decision)| **decision == Decision::Undecided).map(|(topics, _)| topics).collect()
    }

    pub(super) fn are_complete(&self) -> bool {
        self.undecided().is_empty()
    }

    /// Fails if a denial has no decision. `remedy` says where to pass the flags.
    pub(super) fn check_complete(&self, remedy: &str) -> Result<(), Failure> {
        let undecided = self.undecided();
        if undecided.is_empty() {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "The source denies Write to User:* on {}. {remedy} --keep-deny TOPIC for each ACL that must apply here, \
             and --drop-deny TOPIC for each fence. Nothing was changed",
            some_of(&undecided, undecided.len())
        )))
    }

    /// Returns a table of all denials, or `None` if there is none.
    pub(super) fn render(&self) -> Option<String> {
        let row = |(topics, decision): (&String, &Decision)| {
            let text = match decision {
                Decision::Keep => "keep: no producer can write here",
                Decision::Drop => "drop: the other ACLs decide",
                Decision::Undecided => "needs --keep-deny or --drop-deny",
            };
            [topics.clone(), text.to_owned()]
        };
        (!self.0.is_empty()).then(|| table(["DENY WRITE TO User:* ON", "DECISION"], self.0.iter().map(row)))
    }
}
