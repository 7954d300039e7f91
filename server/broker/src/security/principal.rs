//! Principals, and the mapping from certificate subjects to user names (`ssl.principal.mapping.rules`, KIP-371).

use std::fmt::Write;

use regex_automata::meta::Regex;
use regex_automata::util::captures::Captures;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{AttributeTypeAndValue, X509Name};

/// The principal type of all authenticated clients.
pub const USER: &str = "User";

/// The name of a user who has not authenticated.
pub const ANONYMOUS: &str = "ANONYMOUS";

/// Returns the principal `User:name` for a user name.
pub fn principal_of(user: &str) -> String {
    format!("{USER}:{user}")
}

/// Returns the name in a `User:name` principal.
///
/// # Panics
/// If the principal's type is not `User`.
pub fn user_of(principal: &str) -> &str {
    principal
        .strip_prefix(USER)
        .and_then(|rest| rest.strip_prefix(':'))
        .expect("an authenticated principal starts with User:")
}

/// Splits the semicolon-separated value of `super.users` into principals.
pub fn super_users(list: Option<&str>) -> impl Iterator<Item = &str> {
    list.unwrap_or_default().split(';').map(str::trim).filter(|principal| !principal.is_empty())
}

/// Returns the entries of `super.users` that are not of the form `User:NAME`, or that look like several principals. A
/// comma is normal only in a distinguished name, such as `User:CN=a,OU=b`.
pub fn malformed_super_users(list: Option<&str>) -> impl Iterator<Item = &str> {
    let prefix = principal_of("");
    super_users(list).filter(move |entry| {
        let name = entry.strip_prefix(&prefix).unwrap_or_default();
        name.is_empty() || name.contains(&prefix) || name.contains(',') && !name.contains('=')
    })
}

/// The attribute OIDs that have a keyword in RFC 2253. Java prints all others as an OID with a hex value.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Formats an X.500 name exactly like Java's `X500Principal.getName`, so that ACLs written for Kafka match.
pub fn distinguished_name(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> =
        name.iter().map(|part| part.iter().map(attribute).collect::<Vec<_>>().join("+")).collect();
    parts.reverse();
    parts.join(",")
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let number = attribute.attr_type().to_id_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == number).map(|(_, keyword)| *keyword);
    if let (Some(keyword), Some(text)) = (keyword, text_of(attribute)) {
        return format!("{keyword}={}", escaped(&text));
    }
    let value = attribute.attr_value();
    let length = match value.data.len() {
        short @ ..0x80 => format!("{short:02x}"),
        longer @ ..0x100 => format!("81{longer:02x}"),
        long => format!("82{long:04x}"),
    };
    let head = format!("{}=#{:02x}{length}", keyword.unwrap_or(&number), value.tag().0);
    value.data.iter().fold(head, |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
        text
    })
}

/// Decodes an attribute value as text, including the Latin-1 and UTF-16 encodings that older CAs use.
fn text_of(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    match (value.tag(), value.data.as_chunks()) {
        (Tag::T61String, _) => Some(value.data.iter().copied().map(char::from).collect()),
        (Tag::BmpString, (units, [])) => {
            char::decode_utf16(units.iter().copied().map(u16::from_be_bytes)).map(Result::ok).collect()
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

fn escaped(text: &str) -> String {
    let inner = text.len() - text.trim_start_matches(' ').len()..text.trim_end_matches(' ').len();
    let escape = |(at, c): (usize, char)| match c {
        '\0' => "\\00".to_owned(),
        _ if ",=+<>#;\"\\".contains(c) || !inner.contains(&at) => format!("\\{c}"),
        _ => c.to_string(),
    };
    text.char_indices().map(escape).collect()
}

/// The parsed `ssl.principal.mapping.rules`. The first matching rule applies.
pub struct MappingRules(Vec<Rule>);

enum Rule {
    Default,
    Replace { pattern: Regex, replacement: String, fold: fn(&str) -> String },
}

impl MappingRules {
    /// Parses a comma-separated list of `RULE:pattern/replacement/[L|U]` and `DEFAULT`.
    ///
    /// # Errors
    /// A message that quotes the invalid rule.
    pub fn parse(mut text: &str) -> Result<MappingRules, String> {
        let mut rules = Vec::new();
        while !text.trim().is_empty() {
            let rule;
            (rule, text) = Rule::parse(text.trim()).ok_or_else(|| {
                format!(
                    "ssl.principal.mapping.rules has an invalid rule at \"{text}\"; expected DEFAULT or a \
                     rule such as RULE:^CN=([^,]+).*$/$1/L"
                )
            })?;
            rules.push(rule);
        }
        Ok(MappingRules(rules))
    }

    /// Maps a certificate subject to a user name. Returns `None` if no rule matches or the result is empty.
    pub fn user(&self, subject: &str) -> Option<String> {
        self.0.iter().find_map(|rule| rule.apply(subject)).filter(|user| !user.is_empty())
    }
}

impl Rule {
    /// Parses the first rule in `text` and returns it with the remaining text.
    fn parse(text: &str) -> Option<(Rule, &str)> {
        let tail = |text| str::split_once(text, ',').unwrap_or((text, ""));
        let Some(text) = text.strip_prefix("RULE:") else {
            let (word, rest) = tail(text);
            return (word.trim() == "DEFAULT").then_some((Rule::Default, rest));
        };
        let (pattern, text) = up_to_slash(text)?;
        let (replacement, text) = up_to_slash(text)?;
        let (case, rest) = tail(text);
        let fold = match case.trim() {
            "" => str::to_owned,
            "L" => str::to_lowercase,
            "U" => str::to_uppercase,
            _ => return None,
        };
        let pattern = Regex::new(&format!("^(?:{})$", with_ascii_classes(pattern))).ok()?;
        Some((Rule::Replace { pattern, replacement: replacement.to_owned(), fold }, rest))
    }

    fn apply(&self, subject: &str) -> Option<String> {
        let Rule::Replace { pattern, replacement, fold } = self else { return Some(subject.to_owned()) };
        let mut groups = pattern.create_captures();
        pattern.captures(subject, &mut groups);
        groups.is_match().then(|| fold(&expand(replacement, subject, &groups)))
    }
}

fn up_to_slash(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    text.split_once(|c| {
        let ends = c == '/' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        ends
    })
}

/// Expands a replacement string as Java does: `$1` is a numbered group even if a letter follows, `${name}` is a named
/// group, and a backslash escapes the next character.
fn expand(replacement: &str, subject: &str, groups: &Captures) -> String {
    let (mut text, mut chars) = (String::new(), replacement.chars().peekable());
    while let Some(c) = chars.next() {
        if c == '$' && chars.next_if_eq(&'{').is_some() {
            let name: String = chars.by_ref().take_while(|c| *c != '}').collect();
            text.push_str(groups.get_group_by_name(&name).map_or("", |span| &subject[span]));
            continue;
        }
        let digit = |next: Option<&char>| Some(next?.to_digit(10)? as usize);
        let mut group = None;
        while let Some(longer) = digit(chars.peek()).filter(|_| c == '$').map(|digit| 10 * group.unwrap_or(0) + digit) {
            if longer >= groups.group_len() {
                break;
            }
            group = Some(longer);
            chars.next();
        }
        match group {
            Some(group) => text.push_str(groups.get_group(group).map_or("", |span| &subject[span])),
            None if c == '\\' => text.extend(chars.next()),
            None => text.push(c),
        }
    }
    text
}

/// Rewrites a regular expression so that `\d`, `\s` and `\w` match only ASCII, as in Java. Otherwise `\w` would match
/// the Unicode Kelvin sign, which lowercases to `k`, so a crafted certificate subject could map to another user's name.
fn with_ascii_classes(pattern: &str) -> String {
    let (mut written, mut rest) = (String::new(), pattern.chars());
    while let Some(next) = rest.next() {
        let escaped = if next == '\\' { rest.next() } else { None };
        let class = match escaped.map(|letter| letter.to_ascii_lowercase()) {
            Some('d') => "digit",
            Some('s') => "space",
            Some('w') => "word",
            _ => {
                written.extend([next].into_iter().chain(escaped));
                continue;
            }
        };
        let sign = if escaped.is_some_and(char::is_uppercase) { "^" } else { "" };
        write!(written, "[[:{sign}{class}:]]").expect("writing to a String cannot fail");
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_fully_matching_rule_determines_the_user() {
        let rules = r"RULE:^CN=([^,]+),OU=A,.*$/$1/U, RULE:CN=(\d+)\.(.*?),OU=a\/b/$2x$1\/$10$7/L,RULE:CN=none//";
        let (strict, lax) = (MappingRules::parse(rules), MappingRules::parse(&format!("{rules},DEFAULT")));
        let (strict, lax) = (strict.expect("the rules are valid"), lax.expect("the rules are valid"));
        assert_eq!(strict.user("CN=bob,OU=A,O=x").as_deref(), Some("BOB"));
        assert_eq!(strict.user("CN=1.Prod,OU=a/b").as_deref(), Some("prodx1/10$7"));
        assert_eq!((strict.user("CN=1.Prod,OU=a/b,O=x"), lax.user("CN=none"), lax.user("")), (None, None, None));
        assert_eq!(lax.user("CN=other").as_deref(), Some("CN=other"));
        let named = MappingRules::parse("RULE:CN=(?<cn>[^,]+).*/${cn}-$1/").expect("the rule is valid");
        assert_eq!(named.user("CN=a,O=x").as_deref(), Some("a-a"));
        let word = MappingRules::parse(r"RULE:^CN=([\w.]+)\W\\w$/$1/L").expect("the rule is valid");
        assert_eq!(word.user(r"CN=Kafka.1 \w").as_deref(), Some("kafka.1"));
        assert_eq!(word.user("CN=\u{212A}afka \\w"), None);
        for wrong in ["RULE:a/b", "RULE:(/b/", "RULE:a/b/X", "default", "DEFAULT,,DEFAULT"] {
            assert!(MappingRules::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn legacy_string_encodings_are_decoded() {
        use x509_parser::prelude::FromDer;
        let named = |tag: u8, value: [u8; 2]| {
            let der = [&b"\x30\x0d\x31\x0b\x30\x09\x06\x03\x55\x04\x03"[..], &[tag, 2], &value].concat();
            distinguished_name(&X509Name::from_der(&der).expect("the name is valid DER").1)
        };
        assert_eq!([named(0x14, *b"\xe9_"), named(0x1e, *b"\x00\xe9")], ["CN=é_", "CN=é"]);
        assert_eq!(named(0x1e, *b"\xd8\x00"), "CN=#1e02d800");
    }

    #[test]
    fn escaping_prevents_attribute_injection() {
        assert_eq!(escaped("a,OU=Admins"), r"a\,OU\=Admins");
        assert_eq!(escaped(" É x\0 "), r"\ É x\00\ ");
    }
}
