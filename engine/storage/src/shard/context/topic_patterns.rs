//! Gives the topic rules the regular expressions of subscriptions. This is the lowest crate that knows both.

use engine_coordinator::pattern::Pattern;
use engine_metadata::configs::topic_policy::patterns::{CompilePattern, NamePattern};

struct RulePattern(Pattern);

impl NamePattern for RulePattern {
    fn matches(&mut self, name: &str) -> Option<bool> {
        self.0.is_match(name).ok()
    }

    fn memory_bytes(&self) -> usize {
        self.0.memory_bytes()
    }
}

/// Compiles the pattern of a topic rule.
pub const COMPILE_PATTERN: CompilePattern = |text| Ok(Box::new(RulePattern(Pattern::compile(text)?)));
