//! The configs that hold for one listener: its own (`listener.name.NAME.KEY`), else those of all, else the defaults.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::metadata::configs::broker_configs::{default_of, prefix_of};

/// Configs under Kafka's names, which have been checked against their table.
pub type Configs = BTreeMap<String, String>;

/// See the module.
#[derive(Clone)]
pub struct Scope<'c> {
    configs: &'c Configs,
    /// What may stand before a name, the most specific first.
    prefixes: Vec<String>,
}

impl<'c> Scope<'c> {
    /// What holds for all listeners, or for a client.
    pub fn of_all(configs: &'c Configs) -> Scope<'c> {
        Scope { configs, prefixes: vec![String::new()] }
    }

    /// That of a listener.
    pub fn of(listener: &str, configs: &'c Configs) -> Scope<'c> {
        Scope { configs, prefixes: vec![prefix_of(listener), String::new()] }
    }

    /// That of one of its mechanisms of SASL.
    pub fn with(&self, mechanism: &str) -> Scope<'c> {
        let own = format!("{}{}.", self.prefixes[0], mechanism.to_ascii_lowercase());
        Scope { configs: self.configs, prefixes: [own].into_iter().chain(self.prefixes.clone()).collect() }
    }

    /// Without what holds for all listeners.
    pub fn own(&self) -> Scope<'c> {
        Scope { configs: self.configs, prefixes: self.prefixes[..1].to_vec() }
    }

    /// The most specific level at which one of these is set: they are ways to say one thing.
    pub fn level_with(&self, names: &[&str]) -> Option<Scope<'c>> {
        let mut levels =
            self.prefixes.iter().map(|prefix| Scope { configs: self.configs, prefixes: vec![prefix.clone()] });
        levels.find(|level| names.iter().any(|name| level.text(name).is_some()))
    }

    /// The value in force; `None` if it is empty.
    pub fn text(&self, name: &str) -> Option<&'c str> {
        let set = self.prefixes.iter().find_map(|prefix| self.configs.get(&format!("{prefix}{name}")));
        set.map(|value| value.trim()).or_else(|| default_of(name)).filter(|value| !value.is_empty())
    }

    /// The elements of a list.
    pub fn list(&self, name: &str) -> Vec<&'c str> {
        self.text(name).unwrap_or_default().split(',').map(str::trim).filter(|element| !element.is_empty()).collect()
    }

    /// The value of a config that is a number from 0 on, and has a default.
    pub fn number(&self, name: &str) -> u64 {
        self.text(name)
            .and_then(|text| text.parse::<i64>().ok()?.try_into().ok())
            .expect("values are checked before they are kept")
    }

    /// The same of one in milliseconds. A century is as good as more, and can be added to a clock.
    pub fn duration(&self, name: &str) -> Duration {
        Duration::from_millis(self.number(name)).min(CENTURY)
    }

    /// Whether it is `true`.
    pub fn is(&self, name: &str) -> bool {
        self.text(name).is_some_and(|text| text.eq_ignore_ascii_case("true"))
    }
}

/// The longest time that is reckoned with.
pub const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The options of a `sasl.jaas.config`: `CLASS FLAG name="value" ...;`. `None` if it is not of that form.
pub fn jaas_options(text: &str) -> Option<BTreeMap<String, String>> {
    let mut rest = text;
    let (_class, flag) = (word(&mut rest)?, word(&mut rest)?);
    ["required", "requisite", "sufficient", "optional"].iter().find(|known| flag.eq_ignore_ascii_case(known))?;
    let mut options = BTreeMap::new();
    while rest.trim() != ";" {
        let name = word(&mut rest)?;
        rest = rest.trim_start().strip_prefix('=')?;
        options.insert(name, word(&mut rest)?);
    }
    Some(options)
}

/// Takes a word off the front, or a text in quotes.
fn word(rest: &mut &str) -> Option<String> {
    let text = rest.trim_start();
    let Some(quote) = text.chars().next().filter(|first| matches!(first, '"' | '\'')) else {
        let word;
        (word, *rest) = text.split_at(text.find(|c: char| c.is_whitespace() || matches!(c, '=' | ';'))?);
        return (!word.is_empty()).then(|| word.to_owned());
    };
    let (mut word, mut chars) = (String::new(), text[1..].chars());
    loop {
        word.push(match chars.next()? {
            '\\' => match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                other => other,
            },
            c if c == quote => break,
            c => c,
        });
    }
    *rest = chars.as_str();
    Some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_value_wins() {
        let name = "connections.max.reauth.ms";
        let configs = [("", 1), ("listener.name.a.", 2), ("listener.name.a.plain.", 3)];
        let configs = configs.map(|(prefix, ms)| (format!("{prefix}{name}"), ms.to_string())).into();
        let of = |listener, mechanism| Scope::of(listener, &configs).with(mechanism).number(name);
        assert_eq!([of("B", "PLAIN"), of("A", "OAUTHBEARER"), of("A", "PLAIN")], [1, 2, 3]);
        assert_eq!(Scope::of("B", &configs).own().number(name), 0);
    }

    #[test]
    fn options_of_jaas_are_read_whole_or_not_at_all() {
        let options =
            jaas_options(r#"a.B required user_a="x \"y\"; z"  user_b = 'p' debug=true ;"#).expect("it is right");
        assert_eq!(Vec::from_iter(options.into_values()), ["true", "x \"y\"; z", "p"]);
        assert_eq!(jaas_options("a.B required;"), Some(BTreeMap::new()));
        for wrong in [
            "",
            "a.B;",
            "a.B required",
            "a.B wanted;",
            "a.B required u=\"x;",
            "a.B required u;",
            "a required; b required;",
        ] {
            assert_eq!(jaas_options(wrong), None, "{wrong}");
        }
    }
}
