//! Parsers for the values of flags and HTTP parameters. Their errors follow clap's "invalid value for FLAG:".

use std::time::{Duration, UNIX_EPOCH};

use crate::admin::TopicPartition;
use crate::admin::clock::wall_clock_ms;
use crate::admin::groups::seek::SeekTarget;
use crate::admin::offsets::Position;

/// Parses a duration with units, such as `500ms`, `15m`, `1h30m` or `7d`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    units::parse_duration(text).ok_or_else(|| "expected a duration such as 500ms, 30s, 15m, 12h or 7d".to_owned())
}

/// Parses a number of bytes, such as `4096`, `1.5GiB` or `10G`. As in the broker's flags, all units are powers of 1024.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    units::parse_size(text).ok_or_else(|| "expected a size such as 512KiB, 100MiB or 10GiB".to_owned())
}

/// Parses bytes per second, such as `200MiB/s` or `200MiB`.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    size(text.strip_suffix("/s").unwrap_or(text)).map_err(|_| "expected a rate such as 200MiB/s".to_owned())
}

/// Parses a point in time into milliseconds since the Unix epoch. The forms are `now`, a duration ago such as `-15m`,
/// an RFC 3339 time, a date, and `@` followed by milliseconds. A time without an offset is in UTC.
///
/// The flag needs `allow_hyphen_values`.
pub(crate) fn time_ms(text: &str) -> Result<i64, String> {
    let parsed = match (text.strip_prefix('-'), text.strip_prefix('@')) {
        _ if text == "now" => Some(wall_clock_ms()),
        (Some(ago), _) => {
            duration(ago).ok().and_then(|ago| wall_clock_ms().checked_sub(ago.as_millis().try_into().ok()?))
        }
        (_, Some(ms)) => ms.parse().ok(),
        _ => rfc3339_ms(text),
    };
    parsed.map(|ms| ms.max(0)).ok_or("expected a time such as -15m, 2026-03-01 or 2026-03-01T12:00:00Z".to_owned())
}

fn rfc3339_ms(text: &str) -> Option<i64> {
    const DATE_LENGTH: usize = "2026-03-01".len();
    if !text.is_ascii() {
        return None;
    }
    // humantime reads only UTC.
    let (local, offset_minutes) = match text.rfind(['+', '-']).filter(|at| *at > DATE_LENGTH) {
        Some(at) => {
            let (hours, minutes) = text[at + 1..].split_once(':')?;
            let minutes = i64::from(hours.parse::<u8>().ok()?) * 60 + i64::from(minutes.parse::<u8>().ok()?);
            (&text[..at], if text[at..].starts_with('-') { -minutes } else { minutes })
        }
        None => (text, 0),
    };
    let midnight = if local.len() == DATE_LENGTH { "T00:00:00" } else { "" };
    let since = humantime::parse_rfc3339_weak(&format!("{local}{midnight}")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(since.as_millis() as i64 - offset_minutes * 60_000)
}

/// Parses a partition, such as `orders-3`.
pub(crate) fn partition(text: &str) -> Result<TopicPartition, String> {
    TopicPartition::parse(text).ok_or("expected a topic and a partition number, such as orders-3".to_owned())
}

/// Parses a position in a partition: `earliest`, `latest`, an offset, `-N` for N offsets before the end, or a time as
/// in [`time_ms`].
pub(crate) fn position(text: &str) -> Result<Position, String> {
    match (text, text.parse::<i64>()) {
        ("earliest", _) => Ok(Position::Earliest),
        ("latest", _) => Ok(Position::Latest),
        (_, Ok(offset)) if text.starts_with('-') => Ok(Position::BeforeEnd(offset.saturating_neg())),
        (_, Ok(offset)) => Ok(Position::Offset(offset)),
        _ => time_ms(text).map(Position::Time).map_err(|_| {
            "expected earliest, latest, an offset, -N, or a time such as -15m or 2026-03-01T12:00:00Z".to_owned()
        }),
    }
}

/// Parses the new position of a group: `earliest`, `latest`, an offset, a signed shift, or a time as in [`time_ms`].
pub(crate) fn seek_target(text: &str) -> Result<SeekTarget, String> {
    let expected = |_| {
        "expected earliest, latest, a time such as -15m or 2026-03-01T12:00:00Z, a shift such as +100 or -100, or an \
         offset"
    };
    Ok(match (text, text.parse::<i64>()) {
        ("earliest", _) => SeekTarget::Earliest,
        ("latest", _) => SeekTarget::Latest,
        (_, Ok(by)) if text.starts_with(['+', '-']) => SeekTarget::Shift(by),
        (_, Ok(offset)) => SeekTarget::Offset(offset),
        (_, Err(_)) => SeekTarget::Time(time_ms(text).map_err(expected)?),
    })
}

/// Parses `KEY=VALUE`. The value may be empty or contain `=`.
pub(crate) fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses a config as `KEY=VALUE`, and converts the value with [`config_value`].
pub(crate) fn config(text: &str) -> Result<(String, String), String> {
    let (key, value) = key_value(text)?;
    let value = config_value(&key, &value)?;
    Ok((key, value))
}

/// Converts a value with a unit to the number that the config `key` takes: `7d` for a name that ends in `.ms`, `10GiB`
/// for a name with `bytes`, and `50MiB/s` for a name that ends in `rate`. Other values are returned as they are.
pub(crate) fn config_value(key: &str, value: &str) -> Result<String, String> {
    let has_unit =
        value.starts_with(|c: char| c.is_ascii_digit()) && value.ends_with(|c: char| c.is_ascii_alphabetic());
    match () {
        () if has_unit && key.ends_with(".ms") => Ok(duration(value)?.as_millis().to_string()),
        () if has_unit && (key.contains("bytes") || key.ends_with("rate")) => {
            Ok(size(value.strip_suffix("/s").unwrap_or(value))?.to_string())
        }
        () => Ok(value.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_parsed_in_every_form() {
        for text in ["1970-01-02", "1970-01-02T00:00:00Z", "1970-01-02 01:30:00+01:30", "1970-01-01T23:00:00-01:00"] {
            assert_eq!(time_ms(text), Ok(86_400_000), "{text}");
        }
        assert_eq!(time_ms("@17"), Ok(17));
        assert!(time_ms("-15m").unwrap() <= wall_clock_ms() - 900_000);
        for text in ["", "15m", "17", "-15", "1970-13-01", "1970-01-02T00:00:00+1", "1970-01-02T00:00:0\u{e9}"] {
            assert!(time_ms(text).is_err(), "{text}");
        }
    }

    #[test]
    fn huge_numbers_are_errors() {
        for text in ["18446744073709551615s1000ms", "184467440 737095516 15s1000ms"] {
            assert!(duration(text).is_err() && position(&format!("-{text}")).is_err(), "{text}");
        }
        assert_eq!(time_ms("-99999999999y").ok(), None);
        assert!(size("184467440737095516155e-1B").is_err());
    }

    #[test]
    fn config_values_take_the_units_of_their_names() {
        let value = |text| config(text).map(|(_, value)| value);
        assert_eq!(value("retention.ms=7d").unwrap(), "604800000");
        assert_eq!(value("retention.bytes=1.5GiB").unwrap(), "1610612736");
        assert_eq!(value("retention.ms=-1").unwrap(), "-1");
        assert_eq!(value("other=7d").unwrap(), "7d");
        assert!(value("retention.ms=10GiB").is_err() && value("retention.bytes=7d").is_err() && value("=1").is_err());
        assert_eq!(rate("2MB/s"), Ok(2 << 20));
    }
}
