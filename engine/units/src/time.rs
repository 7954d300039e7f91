//! Points in time as people write them. All times are in milliseconds since the Unix epoch.

use jiff::Timestamp;
use jiff::civil::Time;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;

/// The digits of a Unix time in seconds, from 2001 to 2286.
const SECONDS_DIGITS: usize = 10;
const EXPECTED: &str = "expected a time such as -15m, 2026-03-01, 2026-03-01 12:00 or 2026-03-01T12:00:00Z";

/// The time zone of the times that have no offset.
#[derive(Debug, Clone)]
pub struct Zone(TimeZone);

impl Zone {
    /// The zone of the command line, and the default of the HTTP API.
    pub const UTC: Zone = Zone(TimeZone::UTC);

    /// Looks up a name of the IANA database, such as `Europe/Berlin`.
    ///
    /// # Errors
    /// If there is no such zone.
    pub fn named(name: &str) -> Result<Zone, String> {
        TimeZone::get(name.trim()).map(Zone).map_err(|_| "expected a time zone such as Europe/Berlin or UTC".to_owned())
    }
}

/// Returns true if `text` is meant as a time, whether or not it is a valid one.
pub fn looks_like_time(text: &str) -> bool {
    let begins_with_year = text.split_once('-').is_some_and(|(year, _)| year.len() == 4 && year.parse::<u16>().is_ok());
    begins_with_year || text.starts_with('@') || crate::parse_duration(text).is_some()
}

/// Parses `now`, a duration ago such as `-15m`, a date with an optional time and offset, or `@` and milliseconds. A time
/// before 1970 counts as 0.
///
/// # Errors
/// If the text is malformed, names no existing time, or has two meanings.
pub fn parse(text: &str, zone: &Zone, now_ms: i64) -> Result<i64, String> {
    let text = text.trim();
    let ms = if text.eq_ignore_ascii_case("now") {
        now_ms
    } else if let Some(ago) = text.strip_prefix('-') {
        let ago = crate::parse_duration(ago).and_then(|ago| i64::try_from(ago.as_millis()).ok());
        now_ms.saturating_sub(ago.ok_or(EXPECTED)?)
    } else if let Some(digits) = text.strip_prefix('@') {
        parse_milliseconds(digits)?
    } else if !text.starts_with('+') && crate::parse_duration(text).is_some() {
        return Err(format!("{text} is a duration; for that long ago, write -{text}"));
    } else {
        parse_calendar(text, zone)?
    };
    Ok(ms.max(0))
}

fn parse_milliseconds(digits: &str) -> Result<i64, String> {
    let ms: i64 = digits.parse().map_err(|_| "expected @ and milliseconds since the Unix epoch")?;
    if digits.len() == SECONDS_DIGITS && ms > 0 {
        let meant = format(ms * 1_000);
        return Err(format!("@ takes milliseconds, and {ms} looks like seconds; write @{ms}000 or {meant}"));
    }
    Timestamp::from_millisecond(ms).map_err(|_| format!("@ takes milliseconds, and {ms} is beyond the year 9999"))?;
    Ok(ms)
}

fn parse_calendar(text: &str, zone: &Zone) -> Result<i64, String> {
    // Logs and other programs write a space before the offset, or UTC in its place.
    let (text, zone) = text.strip_suffix("UTC").map_or((text, zone.clone()), |rest| (rest.trim_end(), Zone::UTC));
    let joined = text.replace(" +", "+").replace(" -", "-");
    let invalid = |error: jiff::Error| {
        if error.is_range() { format!("{text} is no existing day or time; {EXPECTED}") } else { EXPECTED.to_owned() }
    };
    let pieces = Pieces::parse(&joined).map_err(invalid)?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
    let zone = match pieces.to_numeric_offset() {
        Some(offset) => TimeZone::fixed(offset),
        None => pieces.to_time_zone().map_err(invalid)?.unwrap_or(zone.0),
    };
    let instant = zone.to_ambiguous_timestamp(local);
    // In some zones, a day can begin at 01:00.
    if instant.is_ambiguous() && pieces.time().is_some() {
        return Err(format!("a change of the clocks skips or repeats {text}; add an offset, such as +01:00"));
    }
    Ok(instant.compatible().map_err(invalid)?.as_millisecond())
}

/// Returns a time in UTC, in a form that [`parse`] reads back.
pub fn format(ms: i64) -> String {
    Timestamp::from_millisecond(ms).map_or_else(|_| format!("@{ms}"), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_799_067_600_000;

    fn in_zone(zone: &str, text: &str) -> Result<String, String> {
        parse(text, &Zone::named(zone).unwrap(), NOW_MS).map(format)
    }

    #[test]
    fn ordinary_spellings_name_the_same_time() {
        let spellings = "Now|-0s| @1799067600000 |2027-01-04 13:00|2027-01-04t13:00:00z|2027-01-04T14:00+01:00|\
                         2027-01-04 14:00:00 +0100|2027-01-04 08:00 -05:00|2027-01-04 13:00:00.000 UTC";
        for text in spellings.split('|') {
            assert_eq!(in_zone("UTC", text).as_deref(), Ok("2027-01-04T13:00:00Z"), "{text}");
        }
        assert_eq!(["@17", "-15m", "1969-07-20"].map(|it| parse(it, &Zone::UTC, 900_017)), [17, 17, 0].map(Ok));
    }

    #[test]
    fn only_a_time_without_an_offset_is_in_the_zone() {
        for (text, expected) in [
            ("2027-01-04 14:00", "2027-01-04T13:00:00Z"),
            ("2027-07-04", "2027-07-03T22:00:00Z"),
            ("2027-01-04 14:00Z", "2027-01-04T14:00:00Z"),
            ("2027-01-04 14:00 UTC", "2027-01-04T14:00:00Z"),
        ] {
            assert_eq!(in_zone("Europe/Berlin", text).as_deref(), Ok(expected), "{text}");
        }
        assert!(Zone::named("Europe/Atlantis").is_err());
    }

    #[test]
    fn a_refusal_names_its_cause() {
        for (text, cause) in [
            ("2027-02-30", "day"),
            ("2027-03-28 02:30", "add an offset"),
            ("2027-10-31 02:30", "add an offset"),
            ("@1799067600", "write @1799067600000 or 2027-01-04T13:00:00Z"),
            ("@1799067600000000", "takes milliseconds"),
            ("7d", "write -7d"),
            ("04/01/2027", "expected a time"),
            ("-15", "expected a time"),
            ("-99999999999y", "expected a time"),
            ("1970-01-02T00:00:0\u{e9}", "expected a time"),
            ("", "expected a time"),
        ] {
            assert!(in_zone("Europe/Berlin", text).is_err_and(|it| it.contains(cause)), "{text}");
        }
    }
}
