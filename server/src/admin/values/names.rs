//! Parsers for the users, resources and hosts that an operator types into ACLs, quotas and accounts.
//!
//! Each parser returns the evident meaning, or refuses text that would match nothing. Stored text can come from any
//! Kafka client, so the commands that list and delete select it with [`select`].

use engine_metadata::acls::{GROUP_PREFIX, Host};

const USER_TYPE: &str = "User";
const WILDCARD: &str = "*";
const QUOTES: [char; 4] = ['"', '\'', '“', '”'];
/// The characters of regular expressions and of lists in brackets. A subject's name can have `.` and `$`.
const PATTERN_CHARACTERS: [char; 12] = ['*', '+', '?', '|', '^', '\\', '(', ')', '[', ']', '{', '}'];

/// Parses a user such as `app`, `User:app` or `CN=app,OU=x` into its name. `*` stays as it is.
///
/// After `User:`, a name may also have a form that is refused without it.
pub(crate) fn user(text: &str) -> Result<String, String> {
    let text = trim(text);
    let typed = text.split_once(':');
    let explicit = typed.filter(|(kind, _)| kind.eq_ignore_ascii_case(USER_TYPE)).map(|(_, name)| name.trim_start());
    let name = explicit.unwrap_or(text);
    let is_distinguished = begins_with_attribute(name);
    if name.is_empty() {
        return Err("the user's name is empty".to_owned());
    }
    if name != WILDCARD && (name.starts_with('*') || name.ends_with('*')) && !is_distinguished {
        return Err(format!("the user {name:?} is no pattern; name one user, or * for all users"));
    }
    if let Some((kind, _)) = name.split_once(':').filter(|(kind, _)| is_known_type(kind)) {
        return Err(format!("the user {name:?} begins with the type {kind}, but a client is known only by its name"));
    }
    if name.split([',', ';']).any(has_type) {
        return Err(format!("{text:?} is a list of users; give each separately"));
    }
    if name.strip_prefix('/').is_some_and(begins_with_attribute) {
        return Err(format!("the user {name:?} has OpenSSL's form; write its parts in reverse, as in CN=app,O=x"));
    }
    check_not_quoted(name)?;
    if explicit.is_none() {
        let literally = format!("For a user with exactly this name, write User:{name}");
        if let Some((kind, _)) = typed.filter(|(kind, _)| is_like_type(kind)) {
            return Err(format!("{name:?} has the type {kind}, but a user has the type User. {literally}"));
        }
        if name.contains(',') && !is_distinguished {
            return Err(format!("{name:?} looks like several users; give each separately. {literally}"));
        }
    }
    Ok(if is_distinguished { without_spaces_between_attributes(name) } else { name.to_owned() })
}

/// Also removes the byte order mark with which text from a file can begin.
fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

fn check_not_quoted(name: &str) -> Result<(), String> {
    if name.starts_with(QUOTES) && name.ends_with(QUOTES) {
        return Err(format!("the name {name} has quotes around it"));
    }
    Ok(())
}

/// Parses a [`user`], or a group such as `Group:sales`, into the principal of an ACL.
pub(crate) fn principal(text: &str) -> Result<String, String> {
    match trim(text).split_at_checked(GROUP_PREFIX.len()) {
        Some((kind, name)) if kind.eq_ignore_ascii_case(GROUP_PREFIX) => {
            Ok(format!("{GROUP_PREFIX}{}", group(name.trim_start())?))
        }
        _ => Ok(format!("{USER_TYPE}:{}", user(text)?)),
    }
}

/// Checks the name of a group. The provider chooses it, so it may have spaces, commas, colons and slashes.
fn group(name: &str) -> Result<&str, String> {
    if name.is_empty() {
        return Err("the group's name is empty".to_owned());
    }
    if name.starts_with('*') || name.ends_with('*') {
        return Err(format!("the group {name:?} is no pattern; name one group, or the user * for all users"));
    }
    if name.split([',', ';']).skip(1).any(has_type) {
        return Err(format!("{name:?} is a list of principals; give each separately"));
    }
    check_not_quoted(name).map(|()| name)
}

/// Returns true if `text` begins like `User:`.
fn has_type(text: &str) -> bool {
    text.split_once(':').is_some_and(|(kind, _)| is_known_type(kind.trim()))
}

/// Parses the name of a SCRAM user whose password is set. A user that `exists` keeps its name, whatever its form.
pub(crate) fn account(text: &str, exists: impl FnOnce(&str) -> bool) -> Result<String, String> {
    let meant = user(text);
    if meant.as_deref() != Ok(text) && exists(text) { Ok(text.to_owned()) } else { meant }
}

fn is_known_type(word: &str) -> bool {
    [USER_TYPE, "Group", "Role"].into_iter().any(|kind| kind.eq_ignore_ascii_case(word))
}

/// Returns true for a word such as `Team`, but not for the start of `system:serviceaccount:a` or `spiffe://a`.
fn is_like_type(word: &str) -> bool {
    word.starts_with(char::is_uppercase) && word.chars().all(char::is_alphabetic)
}

/// Returns true if `text` begins like `CN=`.
fn begins_with_attribute(text: &str) -> bool {
    text.split_once('=').is_some_and(|(key, _)| !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric()))
}

/// Turns `CN=app, OU=x`, as certificate tools print it, into `CN=app,OU=x`, as a broker names that client.
fn without_spaces_between_attributes(name: &str) -> String {
    let mut joined = String::new();
    for part in name.split_inclusive(',') {
        let is_attribute = !joined.ends_with("\\,") && begins_with_attribute(part.trim_start());
        joined += if is_attribute { part.trim_start() } else { part };
    }
    joined
}

/// Returns the reason why a stored user name, without its `User:`, is not that of the client that was evidently meant.
pub(crate) fn user_defect(name: &str) -> Option<String> {
    match user(&format!("{USER_TYPE}:{name}")) {
        Err(reason) => Some(reason),
        Ok(meant) if meant != name => Some(format!("the user's name {name:?} has stray spaces")),
        Ok(_) => None,
    }
}

/// Parses the names or prefixes of resources of the type `kind`. Only topics can be a list with commas.
///
/// The characters of a topic's name are not checked, because the ACLs of topics also cover the subjects of schemas.
pub(crate) fn resources(kind: &str, text: &str, is_prefix: bool) -> Result<Vec<String>, String> {
    let is_topic = kind == "topic";
    let parse = |name: &str| match trim(name) {
        "" => Err(format!("a {kind} has an empty name")),
        WILDCARD if is_prefix => Err(format!("no {kind} has the prefix *; for all of them, use * as a literal name")),
        WILDCARD => Ok(WILDCARD.to_owned()),
        name if name.ends_with('*') || is_topic && name.contains(PATTERN_CHARACTERS) => {
            Err(format!("the {kind} {name:?} is no pattern; give the start of the names as a prefix, without *"))
        }
        name if is_topic && name.contains(|c: char| c.is_whitespace() || c == ';') => {
            Err(format!("{name:?} is no topic's name; separate several topics with commas"))
        }
        name => check_not_quoted(name).map(|()| name.to_owned()),
    };
    text.split(|c| is_topic && c == ',').map(parse).collect()
}

/// Returns the reason why a stored name or prefix does not match the resources that were evidently meant.
pub(crate) fn resource_defect(kind: &str, name: &str, is_prefix: bool) -> Option<String> {
    match resources(kind, name, is_prefix).as_deref() {
        Err(reason) => Some(reason.clone()),
        Ok([meant]) if meant == name => None,
        Ok([_]) => Some(format!("the {kind} {name:?} has stray spaces")),
        Ok(_) => Some(format!("{name:?} is one name, not a list")),
    }
}

/// Parses the host of an ACL that allows or denies.
pub(crate) fn host(text: &str, is_denial: bool) -> Result<String, String> {
    let text = text.trim();
    match Host::parse(text) {
        Host::MalformedRange | Host::Other => {
            Err(format!("the host {text:?} must be an IP address such as 127.0.0.1, a range such as 10.0.0.0/8, or *"))
        }
        Host::Address(address) if address.is_unspecified() => {
            Err(format!("no client has the address {text}; for all hosts, write *"))
        }
        Host::Zoned(address) if !is_denial => Err(format!("a client's address has no zone; write {address}")),
        _ => Ok(text.to_owned()),
    }
}

/// Returns the stored texts that a typed one selects: the `exact` forms for which `is_stored` holds, and otherwise the
/// `meant` ones. Deleting the mistyped rule for `a,b` thus keeps the rules for `a` and `b`.
pub(crate) fn select(
    exact: impl IntoIterator<Item = String>,
    meant: impl IntoIterator<Item = String>,
    is_stored: impl Fn(&str) -> bool,
) -> Vec<String> {
    let found = Vec::from_iter(exact.into_iter().filter(|it| is_stored(it)));
    if found.is_empty() { meant.into_iter().collect() } else { found }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_has_its_evident_name() {
        for (text, name) in [
            ("\u{feff}app ", "app"),
            ("user:app", "app"),
            (" USER: app", "app"),
            ("User:*", "*"),
            ("User:Team:x", "Team:x"),
            ("CN=app,OU=x", "CN=app,OU=x"),
            ("CN=*.a, OU=b\\, c=d, O=e f", "CN=*.a,OU=b\\, c=d,O=e f"),
            ("system:serviceaccount:a", "system:serviceaccount:a"),
            ("spiffe://a/b", "spiffe://a/b"),
        ] {
            assert_eq!(user(text).as_deref(), Ok(name), "{text}");
        }
        for text in ["", "User: ", "User:Group:x", "Team:x", "role:x", "a,b", "app-*", "*app"] {
            assert!(user(text).is_err(), "{text}");
        }
        for text in ["User:a,User:b", "User:CN=a; User:CN=b", "/O=x/CN=app", "\"app\""] {
            assert!(user(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_group_keeps_its_name() {
        for (text, name) in [("group: Sales ", "Sales"), ("Group:/a/b c", "/a/b c"), ("Group:CN=a, O=b", "CN=a, O=b")] {
            assert_eq!(principal(text), Ok(format!("Group:{name}")));
        }
        for text in ["Group:", "Group:*", "Group:a*", "Group:a,Group:b", "Group:\"a\"", "Role:a"] {
            assert!(principal(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_topics_split_at_commas() {
        assert_eq!(resources("topic", "a, common/b.proto", false).unwrap(), ["a", "common/b.proto"]);
        assert_eq!(resources("group", " a,b c", true).unwrap(), ["a,b c"]);
        for (text, is_prefix) in
            [("*", true), ("a*", false), ("a.*", true), ("*-a", false), ("a b", false), ("a,", true)]
        {
            assert!(resources("topic", text, is_prefix).is_err(), "{text}");
        }
    }

    #[test]
    fn a_topic_is_no_regular_expression() {
        for text in ["[a,b]", "{a,b}", "a|b", "orders.+", "^orders", "'a'"] {
            assert!(resources("topic", text, false).is_err(), "{text}");
        }
    }

    #[test]
    fn stored_text_has_a_defect_only_if_it_differs_from_its_meaning() {
        assert!(["user:a", "Group:x", "a ", "CN=a, O=b"].into_iter().all(|it| user_defect(it).is_some()));
        assert!(["a", "*", "a,b", "CN=a,O=b"].into_iter().all(|it| user_defect(it).is_none()));
        let has_defect = |name| resource_defect("topic", name, false).is_some();
        assert_eq!(["a,b", "a ", "a*", "a", "*"].map(has_defect), [true, true, true, false, false]);
    }
}
