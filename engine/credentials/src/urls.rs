//! Removes the parts of a URL that can hold a secret, before the URL is shown.

/// Returns `url` without its user, password, query and fragment.
pub fn bare_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let end = rest.find(['?', '#']).unwrap_or(rest.len());
    match rest.rfind('@') {
        // Either a password has a question mark, or a query has an at sign.
        Some(at) if at > end => format!("{scheme}://"),
        at => format!("{scheme}://{}", &rest[at.map_or(0, |at| at + 1)..end]),
    }
}

/// Applies [`bare_url`] to each URL in `message`.
pub fn without_credentials(message: &str) -> String {
    Vec::from_iter(message.split(' ').map(bare_url)).join(" ")
}
