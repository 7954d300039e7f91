//! The log levels, which can change while the node runs.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Mutex, MutexGuard};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Registry, reload};

/// Kafka's name for the logger whose level applies to every module that has no level of its own.
pub const ROOT_LOGGER: &str = "root";

/// Target of the lines that appear at every level except `off`, such as the version and changes of the level.
pub const NOTICE_TARGET: &str = "corelog::notice";

/// The level of each logger. Apart from [`ROOT_LOGGER`], which always exists, the name of a logger is a prefix of module
/// paths, and the longest match applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLevels(BTreeMap<String, LevelFilter>);

impl Default for LogLevels {
    fn default() -> LogLevels {
        LogLevels([(ROOT_LOGGER.to_owned(), LevelFilter::INFO)].into())
    }
}

impl LogLevels {
    /// Returns the level of [`ROOT_LOGGER`].
    pub fn root(&self) -> LevelFilter {
        self.0[ROOT_LOGGER]
    }

    /// Returns the name and level of every logger, sorted by name.
    pub fn loggers(&self) -> impl Iterator<Item = (&str, LevelFilter)> {
        self.0.iter().map(|(name, level)| (name.as_str(), *level))
    }

    /// Returns the level of the logger `name`, or `None` if there is no such logger.
    pub fn level_mut(&mut self, name: &str) -> Option<&mut LevelFilter> {
        self.0.get_mut(name)
    }

    fn modules(&self) -> impl Iterator<Item = (&str, LevelFilter)> {
        self.loggers().filter(|(name, _)| *name != ROOT_LOGGER)
    }

    pub(super) fn filter(&self) -> Targets {
        let notices = if self.root() == LevelFilter::OFF { LevelFilter::OFF } else { LevelFilter::INFO };
        Targets::new().with_default(self.root()).with_targets(self.modules()).with_target(NOTICE_TARGET, notices)
    }
}

/// Parses the name of a level, in any case. Kafka's `FATAL` means `error`.
pub fn parse_level(name: &str) -> Option<LevelFilter> {
    Some(match name.trim().to_ascii_lowercase().as_str() {
        "off" => LevelFilter::OFF,
        "fatal" | "error" => LevelFilter::ERROR,
        "warn" => LevelFilter::WARN,
        "info" => LevelFilter::INFO,
        "debug" => LevelFilter::DEBUG,
        "trace" => LevelFilter::TRACE,
        _ => return None,
    })
}

impl FromStr for LogLevels {
    type Err = String;

    /// Parses a comma-separated list of `LEVEL` and `MODULE=LEVEL`.
    fn from_str(text: &str) -> Result<LogLevels, String> {
        let mut levels = LogLevels::default();
        for item in text.split(',') {
            let (name, level) = item.split_once('=').unwrap_or((ROOT_LOGGER, item));
            let level = parse_level(level).filter(|_| !name.trim().is_empty()).ok_or_else(|| {
                format!(
                    "\"{item}\" is not a log level; expected off, error, warn, info, debug or trace, or a list such \
                     as info,engine_control::quorum=debug"
                )
            })?;
            levels.0.insert(name.trim().to_owned(), level);
        }
        Ok(levels)
    }
}

impl fmt::Display for LogLevels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.root())?;
        self.modules().try_for_each(|(name, level)| write!(f, ",{name}={level}"))
    }
}

/// Holds a node's current log levels and applies changes to the log. The default value controls no log, as in a
/// simulation, where the nodes share one process.
#[derive(Debug, Default)]
pub struct LevelControl {
    levels: Mutex<LogLevels>,
    filter: Option<reload::Handle<Targets, Registry>>,
}

impl LevelControl {
    pub(super) fn new(levels: LogLevels, filter: reload::Handle<Targets, Registry>) -> LevelControl {
        LevelControl { levels: Mutex::new(levels), filter: Some(filter) }
    }

    /// Returns the current levels.
    pub fn get(&self) -> LogLevels {
        self.lock().clone()
    }

    /// Replaces the levels, and logs the new ones with `cause`.
    pub fn set(&self, levels: LogLevels, cause: &str) {
        let mut current = self.lock();
        if let Some(filter) = &self.filter {
            filter.reload(levels.filter()).expect("the subscriber lives as long as the process");
        }
        tracing::info!(target: NOTICE_TARGET, "the log level is {levels} after {cause}");
        *current = levels;
    }

    fn lock(&self) -> MutexGuard<'_, LogLevels> {
        self.levels.lock().expect("the log level lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn the_longest_matching_module_decides() {
        let levels: LogLevels = "engine=trace, WARN, engine_control::quorum=error".parse().unwrap();
        assert_eq!(levels.to_string(), "warn,engine=trace,engine_control::quorum=error");
        let filter = levels.filter();
        assert!(filter.would_enable("engine_storage::log", &Level::TRACE));
        assert!(!filter.would_enable("engine_control::quorum::voter", &Level::WARN));
        assert!(filter.would_enable("corelog", &Level::WARN) && !filter.would_enable("corelog", &Level::INFO));
        assert!(filter.would_enable(NOTICE_TARGET, &Level::INFO));
    }

    #[test]
    fn a_misspelled_level_is_not_taken_for_a_module() {
        for text in ["verbose", "", "info,", "engine=loud", "=info"] {
            assert!(text.parse::<LogLevels>().is_err(), "{text}");
        }
    }
}
