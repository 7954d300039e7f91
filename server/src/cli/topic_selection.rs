//! The arguments with which a command names one or more topics, or narrows a list.

use std::collections::BTreeSet;

use clap::Args;
use regex_automata::meta::Regex;

use super::outcome::Failure;
use crate::admin::metadata::TopicInfo;
use crate::admin::{AdminClient, AdminError, ErrorKind};

// A doc comment would become the description of the command.
#[derive(Debug, Args)]
pub struct TopicSelection {
    /// The topics
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Take each TOPIC as a regular expression, which must match the whole name of an existing topic. Internal topics
    /// never match
    #[arg(long, short)]
    regex: bool,
}

impl TopicSelection {
    /// Returns true if the arguments can select several topics. The form of the output depends on this, and not on the
    /// number of matches, so that a script can rely on it.
    pub(super) fn is_list(&self) -> bool {
        self.regex || self.topics.len() > 1
    }

    /// Returns the selected topics, sorted by name. There is at least one.
    ///
    /// # Errors
    /// If a name or an expression selects no topic, so that a typing error does not go unnoticed.
    pub(super) fn resolve(&self, admin: &AdminClient) -> Result<Vec<TopicInfo>, Failure> {
        if !self.regex {
            let names = BTreeSet::from_iter(self.topics.iter().map(String::as_str));
            return Ok(admin.named_topics(&Vec::from_iter(names))?);
        }
        let patterns = self.topics.iter().map(|text| whole_name_pattern(text)).collect::<Result<Vec<_>, _>>()?;
        let mut topics = admin.topics()?;
        topics.retain(|topic| !topic.is_internal && patterns.iter().any(|it| it.is_match(&topic.name)));
        for (text, pattern) in self.topics.iter().zip(&patterns) {
            if !topics.iter().any(|topic| pattern.is_match(&topic.name)) {
                return Err(AdminError::new(ErrorKind::NotFound, no_match("topic", text)).into());
            }
        }
        Ok(topics)
    }
}

#[derive(Debug, Args)]
pub struct NamePatterns {
    /// List only the names that one of these regular expressions matches as a whole, such as 'orders.*'
    #[arg(value_name = "PATTERN")]
    patterns: Vec<String>,
}

impl NamePatterns {
    /// Returns the test for the names to list. Without a pattern, it accepts all.
    pub(super) fn compile(&self) -> Result<impl Fn(&str) -> bool, Failure> {
        let patterns = self.patterns.iter().map(|text| whole_name_pattern(text)).collect::<Result<Vec<_>, _>>()?;
        Ok(move |name: &str| patterns.is_empty() || patterns.iter().any(|it| it.is_match(name)))
    }

    /// Returns the text for an empty list of `noun`s, if patterns were given.
    pub(super) fn no_match(&self, noun: &str) -> Option<String> {
        (!self.patterns.is_empty()).then(|| no_match(noun, &self.patterns.join(" or ")))
    }
}

fn no_match(noun: &str, pattern: &str) -> String {
    format!("No {noun} matches {pattern}. The expression must match a whole name, as in orders.*")
}

fn whole_name_pattern(text: &str) -> Result<Regex, Failure> {
    let compile = |pattern: &str| {
        Regex::new(pattern).map_err(|error| {
            let reason = error.syntax_error().map_or(error.to_string(), ToString::to_string);
            Failure::usage(format!("{text} is not a regular expression: {reason}"))
        })
    };
    // The added group would hide an error such as the parentheses of `a)|(b`.
    compile(text)?;
    compile(&format!("^(?:{text})$"))
}
