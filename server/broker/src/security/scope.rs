//! Per-listener config lookup: `listener.name.NAME.KEY` first, then the unprefixed key, then the default.

use std::time::Duration;

pub use credentials::properties::Configs;
use credentials::stores::StoreConfigs;
use engine_metadata::configs::broker_configs::{default_of, listener_prefix};

/// A view of the configs that resolves names for one listener or SASL mechanism, falling back to less specific keys.
#[derive(Clone)]
pub struct Scope<'c> {
    configs: &'c Configs,
    /// The key prefixes to try, most specific first.
    prefixes: Vec<String>,
}

impl<'c> Scope<'c> {
    /// Returns a view of the configs that ignores per-listener overrides (`listener.name.*`). Used for settings common
    /// to all listeners, and for client configurations.
    pub fn global(configs: &'c Configs) -> Scope<'c> {
        Scope { configs, prefixes: vec![String::new()] }
    }

    /// Returns a view of the configs in which keys with the prefix `listener.name.<listener>.` override the unprefixed
    /// ones.
    pub fn for_listener(listener: &str, configs: &'c Configs) -> Scope<'c> {
        Scope { configs, prefixes: vec![listener_prefix(listener), String::new()] }
    }

    /// Returns a view of this listener's configs for one SASL `mechanism`. Lookups try
    /// `listener.name.NAME.MECHANISM.KEY` first, then the less specific keys.
    pub fn for_mechanism(&self, mechanism: &str) -> Scope<'c> {
        let own = format!("{}{}.", self.prefixes[0], mechanism.to_ascii_lowercase());
        Scope { configs: self.configs, prefixes: [own].into_iter().chain(self.prefixes.clone()).collect() }
    }

    /// Returns a view of the configs that looks up keys only under the most specific prefix. For example, a listener's
    /// view then finds `listener.name.NAME.KEY`, but no longer falls back to plain `KEY`.
    pub fn most_specific(&self) -> Scope<'c> {
        Scope { configs: self.configs, prefixes: self.prefixes[..1].to_vec() }
    }

    /// Returns a view of only the most specific config level that sets any of `names`, or `None` if none does. The
    /// levels are per SASL mechanism, per listener and global.
    ///
    /// Used for configs that are alternatives to each other. For example, a listener's inline key must override a
    /// global keystore file.
    pub fn level_with(&self, names: &[&str]) -> Option<Scope<'c>> {
        let mut levels =
            self.prefixes.iter().map(|prefix| Scope { configs: self.configs, prefixes: vec![prefix.clone()] });
        levels.find(|level| names.iter().any(|name| level.text(name).is_some()))
    }

    /// Returns the effective value of config `name`, or `None` if it is unset or empty.
    pub fn text(&self, name: &str) -> Option<&'c str> {
        let set = self.prefixes.iter().find_map(|prefix| self.configs.get(&format!("{prefix}{name}")));
        set.map(|value| credentials::properties::trim(value))
            .or_else(|| default_of(name))
            .filter(|value| !value.is_empty())
    }

    /// Returns the non-empty elements of a comma-separated config.
    pub fn list(&self, name: &str) -> Vec<&'c str> {
        self.text(name).unwrap_or_default().split(',').map(str::trim).filter(|element| !element.is_empty()).collect()
    }

    /// Returns the value of a non-negative integer config, which must have a default.
    pub fn number(&self, name: &str) -> u64 {
        self.text(name)
            .and_then(|text| text.parse::<i64>().ok()?.try_into().ok())
            .expect("numeric configs are validated when they are set")
    }

    /// Returns a millisecond config as a duration, capped at a century so that adding it to an instant cannot overflow.
    pub fn duration(&self, name: &str) -> Duration {
        Duration::from_millis(self.number(name)).min(CENTURY)
    }

    /// Returns true if config `name` is `true`, ignoring case.
    pub fn boolean(&self, name: &str) -> bool {
        self.text(name).is_some_and(|text| text.eq_ignore_ascii_case("true"))
    }
}

impl StoreConfigs for Scope<'_> {
    fn text(&self, name: &str) -> Option<&str> {
        Scope::text(self, name)
    }

    fn level_with(&self, names: &[&str]) -> Option<Self> {
        Scope::level_with(self, names)
    }
}

/// Upper limit for configured durations: effectively forever, but safe to add to an instant.
pub const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_value_wins() {
        let name = "connections.max.reauth.ms";
        let configs = [("", 1), ("listener.name.a.", 2), ("listener.name.a.plain.", 3)];
        let configs = configs.map(|(prefix, ms)| (format!("{prefix}{name}"), ms.to_string())).into();
        let of = |listener, mechanism| Scope::for_listener(listener, &configs).for_mechanism(mechanism).number(name);
        assert_eq!([of("B", "PLAIN"), of("A", "OAUTHBEARER"), of("A", "PLAIN")], [1, 2, 3]);
        assert_eq!(Scope::for_listener("B", &configs).most_specific().number(name), 0);
    }
}
