//! Suggests a name in place of a misspelled one.

/// The longest name for which a similar one is suggested.
const MAX_TYPED_NAME_BYTES: usize = 256;

/// Returns " Did you mean X?" for the candidate that is closest to a misspelled `name`, or an empty string.
pub fn did_you_mean<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    // The distance takes time in proportion to the product of both lengths.
    if name.len() > MAX_TYPED_NAME_BYTES {
        return String::new();
    }
    let (wanted, max_distance) = (name.to_lowercase(), (name.len() / 3).clamp(1, 3));
    let distances = candidates.into_iter().filter(|it| *it != name && it.len().abs_diff(name.len()) <= max_distance);
    let closest = distances.map(|it| (strsim::osa_distance(&wanted, &it.to_lowercase()), it)).min();
    closest
        .filter(|(distance, _)| *distance <= max_distance)
        .map_or(String::new(), |(_, it)| format!(" Did you mean {it}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_close_names_are_suggested() {
        assert_eq!(did_you_mean("Odrers", ["payments", "orders"]), " Did you mean orders?");
        assert_eq!(did_you_mean("users", ["payments", "orders"]), "");
    }
}
