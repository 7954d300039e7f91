//! Parsers for the values of flags and HTTP parameters. Their errors follow clap's "invalid value for FLAG:".

pub(crate) mod names;

use std::time::Duration;

use engine_metadata::configs::{list, topic_policy};
use units::time::{self, Zone};

use crate::admin::TopicPartition;
use crate::admin::clock::wall_clock_ms;
use crate::admin::groups::seek::SeekTarget;
use crate::admin::offsets::Position;

/// A smaller rate without a unit was hardly meant in bytes per second.
const MIN_UNITLESS_RATE: u64 = 1 << 10;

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
    let size = units::size_in_rate(text)?;
    let bytes = units::parse_size(size).ok_or("expected a rate such as 200MiB/s")?;
    if (1..MIN_UNITLESS_RATE).contains(&bytes) && !size.contains(char::is_alphabetic) {
        return Err(format!("{size} has no unit; write {size}MiB/s, or {size}B/s for bytes"));
    }
    Ok(bytes)
}

/// Parses a partition, such as `orders-3`.
pub(crate) fn partition(text: &str) -> Result<TopicPartition, String> {
    TopicPartition::parse(text.trim()).ok_or("expected a topic and a partition number, such as orders-3".to_owned())
}

/// Parses a position in a partition: `earliest`, `latest`, an offset, `-N` for N offsets before the end, or a time as
/// in [`time::parse`]. The flag needs `allow_hyphen_values`.
pub(crate) fn position_in(text: &str, zone: &Zone) -> Result<Position, String> {
    let text = text.trim();
    match (text.to_lowercase().as_str(), units::parse_integer(text)) {
        ("earliest", _) => Ok(Position::Earliest),
        ("latest", _) => Ok(Position::Latest),
        (_, Some(offset)) if text.starts_with('-') => Ok(Position::BeforeEnd(offset.saturating_neg())),
        (_, Some(offset)) => Ok(Position::Offset(offset)),
        _ => time::parse(text, zone, wall_clock_ms()).map(Position::Time).map_err(|reason| {
            let expected = "expected earliest, latest, an offset, -N, or a time such as -15m or 2026-03-01T12:00:00Z";
            if time::looks_like_time(text) { reason } else { expected.to_owned() }
        }),
    }
}

/// Like [`position_in`], in UTC.
pub(crate) fn position(text: &str) -> Result<Position, String> {
    position_in(text, &Zone::UTC)
}

/// Like [`position`], but refuses the positions that would delete more records than an operator can have meant.
pub(crate) fn trim_position(text: &str) -> Result<Position, String> {
    match position(text)? {
        Position::BeforeEnd(number) => {
            Err(format!("-{number} has no unit; write -{number}d for days or -{number}h for hours, or give an offset"))
        }
        Position::Time(ms) if ms > wall_clock_ms() => {
            Err(format!("{} is in the future; to delete all records, trim to latest", time::format(ms)))
        }
        position => Ok(position),
    }
}

/// Parses the new position of a group. It is like [`position_in`], but a number with a sign is a shift.
pub(crate) fn seek_target(text: &str, zone: &Zone) -> Result<SeekTarget, String> {
    Ok(match position_in(text, zone)? {
        Position::Earliest => SeekTarget::Earliest,
        Position::Latest => SeekTarget::Latest,
        Position::Time(ms) => SeekTarget::Time(ms),
        Position::BeforeEnd(by) => SeekTarget::Shift(-by),
        Position::Offset(by) if text.trim().starts_with('+') => SeekTarget::Shift(by),
        Position::Offset(offset) => SeekTarget::Offset(offset),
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
    let key = key.trim().to_owned();
    let value = config_value(&key, &value)?;
    Ok((key, value))
}

/// Converts a value with a unit to the number that the config `key` takes: `7d` for a name that ends in `.ms`, `10GiB`
/// for a name with `bytes`, and `50MiB/s` for a name that ends in `rate`. Other values are returned as they are.
pub(crate) fn config_value(key: &str, value: &str) -> Result<String, String> {
    let text = value.trim();
    let has_unit = text.starts_with(|c: char| c.is_ascii_digit()) && text.ends_with(|c: char| c.is_ascii_alphabetic());
    let is_rate = key.ends_with("rate") || key.contains("bytes") && (key.ends_with("second") || text.ends_with("/s"));
    match () {
        () if key == topic_policy::RANGES || key == topic_policy::FORBIDDEN => config_rules(value),
        () if has_unit && key.ends_with(".ms") => Ok(duration(text)?.as_millis().to_string()),
        () if has_unit && is_rate => Ok(rate(text)?.to_string()),
        () if has_unit && key.contains("bytes") => Ok(size(text)?.to_string()),
        () => Ok(value.to_owned()),
    }
}

/// Converts the units in a list of `KEY=VALUE` or `KEY=MIN..MAX`. The controller reports any other fault.
fn config_rules(text: &str) -> Result<String, String> {
    let convert = |element: &str| {
        let Some((key, values)) = element.split_once('=').filter(|(key, _)| !key.contains(topic_policy::PREFIX)) else {
            return Ok(element.to_owned());
        };
        let values = values.split("..").map(|value| config_value(key.trim(), value.trim()));
        let values = values.collect::<Result<Vec<_>, _>>().map_err(|reason| format!("in {element}, {reason}"))?;
        Ok(format!("{}={}", key.trim(), values.join("..")))
    };
    Ok(list(text).map(convert).collect::<Result<Vec<_>, String>>()?.join(","))
}

/// Returns the duration, size or rate for which the number `value` of the config `key` stands.
pub(crate) fn config_meaning(key: &str, value: &str) -> Option<String> {
    // The largest value stands for no limit.
    let number = value.trim().parse::<u64>().ok().filter(|number| (1..i64::MAX as u64).contains(number))?;
    match () {
        () if key.ends_with(".ms") => Some(units::duration(Duration::from_millis(number))),
        () if key.ends_with("throttled.rate") || key.ends_with("bytes.per.second") => {
            Some(format!("{}/s", units::size(number)))
        }
        () if key.contains("bytes") => Some(units::size(number)),
        () => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_counts_from_the_end_or_from_the_committed_offset() {
        let texts = [" Earliest", "10,252", "-7", "+7", "@17"];
        let positions = [Position::Earliest, Position::Offset(10_252), Position::BeforeEnd(7), Position::Offset(7)];
        assert_eq!(texts.map(|it| position(it).unwrap())[..4], positions);
        let targets = texts.map(|it| seek_target(it, &Zone::UTC).unwrap());
        assert_eq!(targets[2..], [SeekTarget::Shift(-7), SeekTarget::Shift(7), SeekTarget::Time(17)]);
        assert!(position("first").is_err_and(|it| it.starts_with("expected earliest")));
    }

    #[test]
    fn huge_numbers_are_errors() {
        for text in ["18446744073709551615s1000ms", "184467440 737095516 15s1000ms"] {
            assert!(duration(text).is_err() && position(&format!("-{text}")).is_err(), "{text}");
        }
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
        assert_eq!(config("retention.ms = 7d "), Ok(("retention.ms".to_owned(), "604800000".to_owned())));
        assert_eq!(["2MB/s", "50B", "0"].map(rate), [2 << 20, 50, 0].map(Ok));
        assert!(rate("50").is_err() && value("leader.replication.throttled.rate=100Mb").is_err());
    }
}
