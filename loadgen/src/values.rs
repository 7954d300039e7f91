//! Parsers for the values of options and workloads, and lists of indexes.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use units::time::{self, Zone};

/// The longest duration that an option may have.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(30 * 86_400);

/// A larger Unix time is in milliseconds.
const MAX_UNIX_SECONDS: f64 = 1e11;

/// Parses `500ms` or `2m30s`. A plain number is in seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = match text.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => units::parse_duration(text),
    };
    let duration = duration.filter(|&duration| duration <= MAX_DURATION);
    duration.ok_or_else(|| "expected a duration of up to 30 days, such as 500ms, 30s or 5m".into())
}

/// Like [`parse_duration`], in seconds.
pub(crate) fn parse_seconds(text: &str) -> Result<f64, String> {
    Ok(parse_duration(text)?.as_secs_f64())
}

/// Like [`parse_seconds`], but rejects zero.
pub(crate) fn parse_positive_seconds(text: &str) -> Result<f64, String> {
    Some(parse_seconds(text)?).filter(|&seconds| seconds > 0.0).ok_or_else(|| "the duration must be above 0".into())
}

/// Parses a time as `corelog` does, or seconds since the Unix epoch. Returns milliseconds since the epoch.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    let Ok(seconds) = text.trim().parse::<f64>() else {
        #[expect(clippy::disallowed_methods, reason = "the options are parsed before there is an Io")]
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
        return Ok(time::parse(text, &Zone::UTC, now_ms)? as u64);
    };
    if !(0.0..MAX_UNIX_SECONDS).contains(&seconds) {
        return Err("a number is in seconds since the Unix epoch; write @ before milliseconds".into());
    }
    Ok(Duration::from_secs_f64(seconds).as_millis() as u64)
}

/// Parses a size or a count: `100`, `50k`, `64KiB` or `2GB`.
pub(crate) fn parse_size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let size = units::parse_decimal_size(text).ok_or("expected a number, such as 100, 50k, 64KiB or 2GB")?;
    T::try_from(size).map_err(|_| "the number is too large".into())
}

/// Parses a rate per second: `0.5`, `50k` or `1M/s`.
pub(crate) fn parse_rate(text: &str) -> Result<f64, String> {
    let text = text.trim().trim_end_matches("/s");
    let rate = text.parse().ok().or_else(|| Some(parse_size::<u64>(text).ok()? as f64));
    let rate = rate.filter(|rate| rate.is_finite() && *rate >= 0.0 && !text.ends_with(['B', 'b']));
    rate.ok_or_else(|| "expected records per second, such as 5000, 50k or 1M".into())
}

/// A sorted, deduplicated list of indexes, parsed from numbers and ranges such as `0-5,7`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct IndexList(pub(crate) Vec<usize>);

impl FromStr for IndexList {
    type Err = String;

    fn from_str(text: &str) -> Result<IndexList, String> {
        let number = |text: &str| text.trim().parse::<usize>().map_err(|_| format!("{text:?} is not a number"));
        let mut indexes = Vec::new();
        for part in text.split(',') {
            let (first, last) = match part.split_once('-') {
                Some((first, last)) => (number(first)?, number(last)?),
                None => (number(part)?, number(part)?),
            };
            if first > last || last - first > 1 << 20 {
                return Err(format!(
                    "invalid range {part:?}; expected FIRST-LAST, such as 0-5, with LAST between FIRST and FIRST + \
                     1048576"
                ));
            }
            indexes.extend(first..=last);
        }
        indexes.sort_unstable();
        indexes.dedup();
        Ok(IndexList(indexes))
    }
}

/// Formats `CPU 3` or `CPUs 0-3,8`, without repeats.
pub(crate) fn cpu_list(cpus: impl IntoIterator<Item = usize>) -> String {
    let cpus = Vec::from_iter(BTreeSet::from_iter(cpus));
    let ranges = cpus.chunk_by(|a, b| a + 1 == *b).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        _ => range[0].to_string(),
    });
    format!("CPU{} {}", if cpus.len() == 1 { "" } else { "s" }, Vec::from_iter(ranges).join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_numbers_and_ranges() {
        assert_eq!("7,0-2,1".parse(), Ok(IndexList(vec![0, 1, 2, 7])));
        for wrong in ["", "3-1", "a", "1,", "-2"] {
            assert!(wrong.parse::<IndexList>().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn options_take_units() {
        assert_eq!(["0.5", "500ms", "0.5s", "2m30s"].map(parse_seconds), [0.5, 0.5, 0.5, 150.0].map(Ok));
        assert_eq!(["100", "64KiB", "1.5GB"].map(parse_size::<u64>), [100, 65_536, 1_500_000_000].map(Ok));
        assert_eq!(["0.5", "50k", "1M/s"].map(parse_rate), [0.5, 5e4, 1e6].map(Ok));
        assert!(["-1", "nan", "soon", "31days"].iter().all(|text| parse_duration(text).is_err()));
        assert!(["-1", "inf", "10MB/s"].iter().all(|text| parse_rate(text).is_err()));
        assert_eq!(["86400.5", "1970-01-02T00:00:00.5Z"].map(parse_time), [Ok(86_400_500), Ok(86_400_500)]);
        assert_eq!(parse_time("1970-01-02 01:00+01:00"), Ok(86_400_000));
        assert!(parse_size::<i32>("4GB").is_err() && parse_time("1799067600000").is_err());
    }
}
