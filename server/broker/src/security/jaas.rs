//! Reads JAAS configuration: `sasl.jaas.config` values, and the file that `KAFKA_OPTS` names.
//!
//! Corelog runs no login modules. It only reads the options of Kafka's own modules, such as the users of PLAIN.
//! Invariants: the options of one module never apply to another mechanism, an unknown module prevents startup, and
//! errors never contain option values.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::scope::{Configs, Scope};
use super::stores::read_text;

/// The class of the login module whose options are the users of PLAIN.
pub const PLAIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule";
/// The class of the login module of SCRAM. A broker uses none of its options.
pub const SCRAM_MODULE: &str = "org.apache.kafka.common.security.scram.ScramLoginModule";
/// The class of the login module whose options configure the truststore for the JWKS endpoint.
pub const OAUTH_MODULE: &str = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule";
/// The login module of GSSAPI. It may share a section with the others, and no client can use that mechanism.
const KERBEROS_MODULE: &str = "com.sun.security.auth.module.Krb5LoginModule";

const CONFIG: &str = "sasl.jaas.config";
const SERVER_SECTION: &str = "KafkaServer";

/// Returns the JAAS file that the JVM options in `kafka_opts` name. As in Java, the last occurrence counts.
pub fn file_in_options(kafka_opts: &str) -> Option<PathBuf> {
    let mut options = kafka_opts.split_whitespace().rev().map(|option| option.replace(['"', '\''], ""));
    let value = options.find_map(|it| it.strip_prefix("-Djava.security.auth.login.config=").map(str::to_owned))?;
    // A second `=` tells Java to ignore its other JAAS files. The value may be a URL.
    let path = value.strip_prefix('=').unwrap_or(&value);
    let path = path.strip_prefix("file://").or(path.strip_prefix("file:")).unwrap_or(path);
    (!path.is_empty()).then(|| path.into())
}

/// One entry of a JAAS configuration: `CLASS FLAG name="value" ...;`.
pub struct LoginModule {
    class: String,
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
    fn is(&self, class: &str) -> bool {
        self.class == class || class.rsplit('.').next() == Some(self.class.as_str())
    }
}

/// The sources of one listener's login modules.
#[derive(Clone, Copy, Default)]
pub struct JaasSources<'a> {
    /// The listener's name, in any case.
    pub listener: &'a str,
    /// The JAAS file, if there is one. It is read only for a mechanism without its own `sasl.jaas.config`.
    pub file: Option<&'a Path>,
}

impl JaasSources<'_> {
    /// Returns the options of the login module `class`, or `None` if there is no JAAS configuration at all. `scope` is
    /// that of the listener and the mechanism. Does blocking file I/O.
    ///
    /// The first of these sources that exists is used alone: the mechanism's own `sasl.jaas.config`, the file's section
    /// `listener.KafkaServer`, its section `KafkaServer`, and a less specific `sasl.jaas.config`, which Kafka ignores.
    /// If several entries set an option, the first counts.
    ///
    /// # Errors
    /// If the source cannot be read, is malformed or has an unknown login module.
    pub fn options(&self, scope: &Scope<'_>, class: &str) -> Result<Option<Configs>, String> {
        let section = match self.file.filter(|_| scope.most_specific().text(CONFIG).is_none()) {
            Some(path) => self.section(path).map_err(|reason| format!("the JAAS file in KAFKA_OPTS: {reason}"))?,
            None => None,
        };
        let modules = match (section, scope.text(CONFIG)) {
            (Some(modules), shared) => {
                if shared.is_some() {
                    tracing::warn!(
                        listener = self.listener,
                        "{CONFIG} without a mechanism prefix has no effect, because the JAAS file takes precedence"
                    );
                }
                modules
            }
            (None, Some(text)) => vec![LoginModule::parse(text).ok_or(format!(
                "{CONFIG} is malformed; expected one login module, as in {class} required name=\"value\";"
            ))?],
            (None, None) => return Ok(None),
        };
        let known = [PLAIN_MODULE, SCRAM_MODULE, OAUTH_MODULE, KERBEROS_MODULE];
        if let Some(unknown) = modules.iter().find(|module| !known.iter().any(|class| module.is(class))) {
            return Err(format!(
                "the JAAS login module {} is not supported, and ignoring it could admit clients that it would reject; \
                 remove it, or use {class}",
                unknown.class
            ));
        }
        Ok(Some(modules.into_iter().rev().filter(|module| module.is(class)).flat_map(|it| it.options).collect()))
    }

    fn section(&self, path: &Path) -> Result<Option<Vec<LoginModule>>, String> {
        let mut sections = parse_file(&read_text(path)?).map_err(|line| {
            format!(
                "file {} is malformed or repeats a section at line {line}; expected {SERVER_SECTION} {{ CLASS required \
                 name=\"value\"; }};",
                path.display()
            )
        })?;
        let names = [format!("{}.{SERVER_SECTION}", self.listener.to_ascii_lowercase()), SERVER_SECTION.to_owned()];
        let modules = names.iter().find_map(|name| sections.remove(name).filter(|modules| !modules.is_empty()));
        // Java substitutes system properties. Here, the reference itself would become the password.
        let is_reference = |value: &str| value.split_once("${").is_some_and(|(_, rest)| rest.contains('}'));
        match modules.iter().flatten().flat_map(|module| &module.options).find(|(_, value)| is_reference(value)) {
            Some((name, _)) => Err(format!(
                "the option {name} in file {} refers to a Java system property; write the value itself, or use \
                 {CONFIG} with ${{env:NAME}}",
                path.display()
            )),
            None => Ok(modules),
        }
    }
}

/// Parses a JAAS file into its sections, `NAME { ENTRY... };`. An error is the number of the offending line.
fn parse_file(text: &str) -> Result<BTreeMap<String, Vec<LoginModule>>, usize> {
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

    #[test]
    fn only_the_jaas_path_is_read_from_the_jvm_options() {
        let property = "-Djava.security.auth.login.config";
        for (options, path) in [
            (format!("-Xmx1g {property}=/a -Dother=b"), Some("/a")),
            (format!("{property}=/a\n{property}=b"), Some("b")),
            (format!("{property}==file:///a"), Some("/a")),
            (format!("\"{property}=file:/a\""), Some("/a")),
            (format!("{property}= {property}.other=/a"), None),
        ] {
            assert_eq!(file_in_options(&options).as_deref(), path.map(Path::new), "{options}");
        }
    }
}
