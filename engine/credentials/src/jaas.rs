//! Parses JAAS configuration: a `sasl.jaas.config` value, or a file with sections of such entries.

use std::collections::BTreeMap;

use crate::properties::Configs;

/// One entry of a JAAS configuration: `CLASS FLAG name="value" ...;`.
pub struct LoginModule {
    /// The Java class of the login module.
    pub class: String,
    /// The options, by name.
    pub options: Configs,
}

impl LoginModule {
    /// Parses a `sasl.jaas.config` value. Returns `None` unless it is exactly one well-formed entry.
    pub fn parse(text: &str) -> Option<LoginModule> {
        let mut parser = Parser { rest: text };
        parser.module().filter(|_| parser.is_at_end())
    }

    /// Returns true if this is the module `class`, named with or without its package.
    pub fn is(&self, class: &str) -> bool {
        self.class == class || class.rsplit('.').next() == Some(self.class.as_str())
    }
}

/// Parses a JAAS file into its sections, `NAME { ENTRY... };`.
///
/// # Errors
/// The number of the offending line.
pub fn parse_file(text: &str) -> Result<BTreeMap<String, Vec<LoginModule>>, usize> {
    let (mut parser, mut sections) = (Parser { rest: text }, BTreeMap::new());
    while !parser.is_at_end() {
        if parser.section().is_none_or(|(name, modules)| sections.insert(name, modules).is_some()) {
            return Err(1 + text[..text.len() - parser.rest.len()].matches('\n').count());
        }
    }
    Ok(sections)
}

/// A parser for the syntax of `javax.security.auth.login.Configuration`. Its methods return `None` on a syntax error.
struct Parser<'t> {
    rest: &'t str,
}

impl Parser<'_> {
    fn section(&mut self) -> Option<(String, Vec<LoginModule>)> {
        let (name, mut modules) = (self.word()?, Vec::new());
        self.symbol('{')?;
        while self.symbol('}').is_none() {
            modules.push(self.module()?);
        }
        self.symbol(';')?;
        Some((name, modules))
    }

    fn module(&mut self) -> Option<LoginModule> {
        let (class, flag) = (self.word()?, self.word()?);
        ["required", "requisite", "sufficient", "optional"].iter().find(|known| flag.eq_ignore_ascii_case(known))?;
        let mut options = Configs::new();
        while self.symbol(';').is_none() {
            let name = self.word()?;
            self.symbol('=')?;
            options.insert(name, self.word()?);
        }
        Some(LoginModule { class, options })
    }

    fn is_at_end(&mut self) -> bool {
        self.skip_blanks();
        self.rest.is_empty()
    }

    /// Skips whitespace and comments.
    fn skip_blanks(&mut self) {
        loop {
            self.rest = self.rest.trim_start();
            let end = if self.rest.starts_with("//") {
                "\n"
            } else if self.rest.starts_with("/*") {
                "*/"
            } else {
                return;
            };
            self.rest = self.rest[2..].split_once(end).map_or("", |(_, rest)| rest);
        }
    }

    /// Consumes `symbol` if it is the next token.
    fn symbol(&mut self, symbol: char) -> Option<()> {
        self.skip_blanks();
        self.rest = self.rest.strip_prefix(symbol)?;
        Some(())
    }

    /// Consumes the next word or quoted string.
    fn word(&mut self) -> Option<String> {
        self.skip_blanks();
        if let Some(quote) = self.rest.chars().next().filter(|first| matches!(first, '"' | '\'')) {
            return self.quoted(quote);
        }
        let ends_word = |(index, c): &(usize, char)| {
            c.is_whitespace()
                || "=;{}".contains(*c)
                || ["//", "/*"].iter().any(|it| self.rest[*index..].starts_with(it))
        };
        let (end, _) = self.rest.char_indices().find(ends_word)?;
        let word;
        (word, self.rest) = self.rest.split_at(end);
        (!word.is_empty()).then(|| word.to_owned())
    }

    /// Consumes a string that begins with `quote`, and resolves the escapes of Java's `StreamTokenizer`.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let (mut word, mut chars) = (String::new(), self.rest[1..].chars());
        loop {
            word.push(match chars.next()? {
                '\\' => match chars.next()? {
                    'a' => '\x07',
                    'b' => '\x08',
                    'f' => '\x0c',
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    'v' => '\x0b',
                    first @ '0'..='7' => {
                        let mut code = first.to_digit(8)?;
                        for _ in 0..if first <= '3' { 2 } else { 1 } {
                            let Some(digit) = chars.clone().next().and_then(|c| c.to_digit(8)) else { break };
                            code = code * 8 + digit;
                            chars.next();
                        }
                        char::from_u32(code)?
                    }
                    other => other,
                },
                c if c == quote => break,
                c => c,
            });
        }
        self.rest = chars.as_str();
        Some(word)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_values_are_parsed_completely_or_rejected() {
        let text = r#"a.B required user_a="x \"y\"; // z" /* user_c=c */ user_b = 'p\101\78' debug=true ; // end"#;
        let module = LoginModule::parse(text).expect("the JAAS config is valid");
        assert_eq!(Vec::from_iter(module.options.into_values()), ["true", "x \"y\"; // z", "pA\x078"]);
        assert!(LoginModule::parse("a.B required;").is_some_and(|module| module.options.is_empty()));
        for wrong in [
            "",
            "a.B;",
            "a.B required",
            "a.B wanted;",
            "a.B required u=\"x;",
            "a.B required u;",
            "a.B required /* u=x;",
            "a required; b required;",
        ] {
            assert!(LoginModule::parse(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn file_errors_give_the_line() {
        let sections =
            parse_file("// A {};\nA{a required;b optional x=y/**/;};\r\n\"b.A\" { };").expect("a valid file");
        assert_eq!(Vec::from_iter(sections.iter().map(|(name, it)| (&**name, it.len()))), [("A", 2), ("b.A", 0)]);
        for (text, line) in
            [("A {\n a required\n};", 3), ("A {\n a required;\n}", 3), ("A {};\nA {};", 2), ("# A\nA {};", 1)]
        {
            assert_eq!(parse_file(text).err(), Some(line), "{text}");
        }
    }
}
