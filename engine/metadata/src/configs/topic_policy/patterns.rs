//! The two topic rules that are regular expressions.
//!
//! The dialect is that of subscriptions, which a sibling crate implements. The node therefore supplies the compiler.
//!
//! Invariant: a match that is too expensive to finish allows no name, and protects the topic.

use std::cell::RefCell;

use wire::protocol::{ApiError, ErrorCode};

use super::{NAME_PATTERN, PROTECTED_PATTERN, quote, rule};
use crate::MetadataImage;

/// A compiled regular expression.
pub trait NamePattern {
    /// Returns whether the whole `name` matches, or `None` if the match is too expensive.
    fn matches(&mut self, name: &str) -> Option<bool>;

    /// Returns the most memory that the pattern holds, in bytes.
    fn memory_bytes(&self) -> usize;
}

/// Compiles a regular expression, or returns the reason why it is invalid.
pub type CompilePattern = fn(&str) -> Result<Box<dyn NamePattern>, String>;

/// The compiler of a controller that has been given none. It makes the controller refuse both rules.
pub const NO_PATTERNS: CompilePattern = |_| Err("this controller cannot compile patterns".to_owned());

/// Rejects a pattern that is valid, but cannot be meant: an empty one, a list of names, or one within quotes. As
/// [`PROTECTED_PATTERN`], it would protect nothing.
pub(in crate::configs) fn check_text(pattern: &str) -> Result<(), String> {
    if pattern.is_empty() {
        return Err("The pattern is empty. To remove the rule, delete the config".to_owned());
    }
    let mut is_in_brackets = false;
    for character in pattern.chars() {
        match character {
            '[' | '{' => is_in_brackets = true,
            ']' | '}' => is_in_brackets = false,
            _ if !is_in_brackets && (character.is_whitespace() || ",;/\"'".contains(character)) => {
                return Err(format!(
                    "No topic name has the character {character:?}. Write one regular expression, such as \
                     orders|payments-.*"
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The latest value of one rule. `pattern` is `None` if the value is invalid.
#[derive(Default)]
struct Compiled {
    text: String,
    pattern: Option<Box<dyn NamePattern>>,
}

/// Matches topic names against the rules of an image. Compiles each pattern again only when its text changes.
pub struct TopicPatterns {
    compile: CompilePattern,
    name: RefCell<Compiled>,
    protected: RefCell<Compiled>,
}

impl std::fmt::Debug for TopicPatterns {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("TopicPatterns").finish_non_exhaustive()
    }
}

impl TopicPatterns {
    /// Creates a matcher that has compiled no pattern yet.
    pub fn new(compile: CompilePattern) -> TopicPatterns {
        TopicPatterns { compile, name: RefCell::default(), protected: RefCell::default() }
    }

    /// Validates a new `value` of the cluster-wide config `name`, if that is a pattern.
    ///
    /// # Errors
    /// The message for the client.
    pub fn check_value(&self, name: &str, value: &str) -> Result<(), String> {
        if name != NAME_PATTERN && name != PROTECTED_PATTERN {
            return Ok(());
        }
        (self.compile)(value.trim()).map(drop).map_err(|reason| {
            format!(
                "Invalid value {} for configuration {name}: {reason}. Expected a regular expression, such as \
                 orders|payments-.*",
                quote(value)
            )
        })
    }

    /// Calls `apply` with the pattern of the rule `name`. Returns `None` if the rule is not in effect or is invalid.
    fn with<T>(&self, image: &MetadataImage, name: &str, apply: impl FnOnce(&mut dyn NamePattern) -> T) -> Option<T> {
        let mut compiled = if name == NAME_PATTERN { &self.name } else { &self.protected }.borrow_mut();
        let Some(text) = rule(image, name) else {
            *compiled = Compiled::default();
            return None;
        };
        if compiled.text != text {
            let pattern = (self.compile)(text).inspect_err(|reason| {
                tracing::warn!(
                    config = name,
                    %reason,
                    "ignoring a topic rule with an invalid pattern; correct it with `corelog cluster config set`"
                );
            });
            *compiled = Compiled { text: text.to_owned(), pattern: pattern.ok() };
        }
        compiled.pattern.as_mut().map(|pattern| apply(pattern.as_mut()))
    }

    /// Checks the name of a new topic.
    ///
    /// # Errors
    /// A sentence that names the rule.
    pub fn check_name(&self, image: &MetadataImage, topic: &str) -> Result<(), String> {
        let problem = match self.with(image, NAME_PATTERN, |pattern| pattern.matches(topic)) {
            None | Some(Some(true)) => return Ok(()),
            Some(Some(false)) => "does not match",
            Some(None) => "takes too long to match against",
        };
        let pattern = quote(rule(image, NAME_PATTERN).unwrap_or_default());
        Err(format!("The name {topic} {problem} the rule {NAME_PATTERN}, which is '{pattern}'."))
    }

    /// Returns true if only its retention may delete the records of `topic`.
    pub fn is_protected(&self, image: &MetadataImage, topic: &str) -> bool {
        self.with(image, PROTECTED_PATTERN, |pattern| pattern.matches(topic) != Some(false)) == Some(true)
    }

    /// Rejects a change to a protected topic. `change` completes "it cannot be".
    ///
    /// # Errors
    /// POLICY_VIOLATION, with the remedy.
    pub fn check_unprotected(&self, image: &MetadataImage, topic: &str, change: &str) -> Result<(), ApiError> {
        if !self.is_protected(image, topic) {
            return Ok(());
        }
        let reason = format!(
            "The rule {PROTECTED_PATTERN} protects the topic {topic}, so it cannot be {change}. An administrator can \
             change the rule with `corelog cluster config set`."
        );
        Err(ApiError::new(ErrorCode::PolicyViolation, reason))
    }

    /// Returns the memory that [`TopicPatterns::is_protected`] holds for `image`, in bytes.
    pub fn protection_bytes(&self, image: &MetadataImage) -> usize {
        self.with(image, PROTECTED_PATTERN, |pattern| pattern.memory_bytes()).unwrap_or(0)
    }
}
