//! The compiled forms of a mirror's `--topics`, `--exclude-topics` and `--groups`.

use engine_coordinator::pattern::Pattern;
use engine_metadata::mirrors::MirrorSettings;
use engine_runtime::memory::Loan;

use super::Mirroring;

/// The longest pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 32 << 10;
/// The names of Redpanda's internal topics begin with this word and a dot. Metadata does not mark them as internal.
const REDPANDA_PREFIX: &str = "_redpanda";

pub(super) struct Patterns {
    pub topics: TopicPatterns,
    pub groups: Option<Pattern>,
    /// The texts of `--topics`, `--exclude-topics` and `--groups`.
    texts: (String, String, Option<String>),
    _memory: Loan,
}

pub(super) struct TopicPatterns {
    included: Pattern,
    excluded: Option<Pattern>,
    /// True if `--topics` spells out [`REDPANDA_PREFIX`]. A wildcard alone selects no such topic.
    names_internal_topics: bool,
}

impl TopicPatterns {
    /// Returns true if the operator wants the topic `name` to be copied.
    pub(super) fn selects(&mut self, name: &str) -> bool {
        let is_internal = name.strip_prefix(REDPANDA_PREFIX).is_some_and(|rest| rest.starts_with('.'));
        (!is_internal || self.names_internal_topics) && self.included.is_match(name) == Ok(true) && !self.excludes(name)
    }

    /// Returns true if the operator has deselected the topic `name`, so that no group offsets depend on it (M14). A
    /// match that is too expensive neither selects nor waives a topic.
    pub(super) fn waives(&mut self, name: &str) -> bool {
        self.included.is_match(name) == Ok(false) || self.excludes(name)
    }

    fn excludes(&mut self, name: &str) -> bool {
        self.excluded.as_mut().is_some_and(|pattern| pattern.is_match(name) == Ok(true))
    }
}

impl Patterns {
    /// # Errors
    /// A sentence that names the flag.
    pub(super) async fn compile(
        mirroring: &Mirroring,
        settings: &MirrorSettings,
        excluded_topics: &str,
    ) -> Result<Patterns, String> {
        let groups = match &settings.groups {
            Some(text) => Some(compile(mirroring, "--groups", text).await?),
            None => None,
        };
        let included = compile(mirroring, "--topics", &settings.topics).await?;
        let excluded = match excluded_topics {
            "" => None,
            text => Some(compile(mirroring, "--exclude-topics", text).await?),
        };
        let mut memory = mirroring.memory.empty_loan();
        memory.force_resize([&included].into_iter().chain(&excluded).chain(&groups).map(Pattern::memory_bytes).sum());
        let texts = (settings.topics.clone(), excluded_topics.to_owned(), settings.groups.clone());
        let names_internal_topics = settings.topics.contains(REDPANDA_PREFIX);
        Ok(Patterns {
            topics: TopicPatterns { included, excluded, names_internal_topics },
            groups,
            texts,
            _memory: memory,
        })
    }

    /// Returns true if [`Patterns::compile`] has had these arguments.
    pub(super) fn are_from(&self, settings: &MirrorSettings, excluded_topics: &str) -> bool {
        let (topics, excluded, groups) = &self.texts;
        *topics == settings.topics && excluded == excluded_topics && *groups == settings.groups
    }
}

/// Compiles a pattern away from the core, because that can take tens of milliseconds.
async fn compile(mirroring: &Mirroring, flag: &str, text: &str) -> Result<Pattern, String> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err(format!("{flag} can have at most {MAX_PATTERN_BYTES} bytes."));
    }
    let text = text.to_owned();
    let compiled = mirroring.io().spawn_blocking(move || Pattern::compile(&text)).await.map_err(|it| it.to_string())?;
    compiled
        .map_err(|reason| format!("{flag} is not a valid regular expression: {reason:.200}. To select all, use '.*'."))
}
