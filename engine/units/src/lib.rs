//! Sizes, durations, times and numbers as people write and read them, for the broker's flags, its tools and loadgen.
//!
//! The broker and its tools count sizes in powers of 1024, whatever the unit's spelling. loadgen counts `k` and `MB` in
//! powers of 1000, because it also reads numbers of records with them. A caller adds its own range and error message.

pub mod time;

use std::fmt::Display;
use std::time::Duration;

/// The most digits in a size. With more, the arithmetic of parse-size could wrap.
const MAX_SIZE_DIGITS: usize = 19;
/// The most digits in one number of a duration, and in all its numbers. With more, it could reach 2^64 seconds, at
/// which humantime panics.
const MAX_NUMBER_DIGITS: usize = 11;
const MAX_DURATION_DIGITS: usize = 21;

fn digits(text: &str) -> usize {
    text.bytes().filter(u8::is_ascii_digit).count()
}

/// Parses a size such as `4096`, `512MiB`, `1.5GiB` or `2g` into bytes. All units are powers of 1024. Returns `None` if
/// the text is malformed or the size overflows.
pub fn parse_size(text: &str) -> Option<u64> {
    parse_size_with(parse_size::Config::new().with_binary(), text)
}

/// Like [`parse_size()`], but a unit without an `i`, as in `50k` or `2GB`, is a power of 1000.
pub fn parse_decimal_size(text: &str) -> Option<u64> {
    parse_size_with(parse_size::Config::new(), text)
}

fn parse_size_with(config: parse_size::Config, text: &str) -> Option<u64> {
    let text = text.trim();
    // `10.000` is ten thousand in many countries.
    let is_fraction_of_byte = text.contains('.') && !text.contains(char::is_alphabetic);
    if digits(text) > MAX_SIZE_DIGITS || is_fraction_of_byte {
        return None;
    }
    config.parse_size(text).ok()
}

/// Returns the size in a rate of bytes, such as `200MiB` in `200MiB/s`.
///
/// # Errors
/// If the unit is one of bits, such as `Mb`, `Mbit` or `Mbps`. `mb` and `MB` are bytes.
pub fn size_in_rate(text: &str) -> Result<&str, String> {
    let text = text.trim();
    let size = text.strip_suffix("/s").unwrap_or(text);
    let unit = size.trim_start_matches(|c: char| !c.is_alphabetic());
    let is_bits = unit.starts_with(char::is_uppercase) && unit.ends_with('b') || unit.contains("bit");
    if is_bits || unit.ends_with("bps") {
        return Err(format!("{unit} counts bits, but the rate must be in bytes, such as 12MiB/s for 100 Mbit/s"));
    }
    Ok(size)
}

/// Parses a whole number, which may have thousands separators as [`number`] writes them.
pub fn parse_integer(text: &str) -> Option<i64> {
    let text = text.trim();
    let value = text.replace(',', "").parse().ok()?;
    (!text.contains(',') || number(value) == text.trim_start_matches('+')).then_some(value)
}

/// Parses a duration with units, such as `500ms`, `15m`, `1h30m` or `7d`, in either case. Returns `None` if the text
/// is malformed or the duration overflows. A lone `M` is refused, because it can mean minutes, months or millions.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let has_long_number = text.split(char::is_alphabetic).any(|number| digits(number) > MAX_NUMBER_DIGITS);
    let is_ambiguous = text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M");
    if has_long_number || digits(text) > MAX_DURATION_DIGITS || is_ambiguous {
        return None;
    }
    humantime::parse_duration(&text.trim().to_lowercase()).ok()
}

/// Returns an integer with thousands separators, such as `48,210`.
pub fn number(value: impl Display) -> String {
    let text = value.to_string();
    let (sign, digits) = text.split_at(usize::from(text.starts_with('-')));
    let groups: Vec<_> = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy).collect();
    format!("{sign}{}", groups.join(","))
}

/// Returns a count with its noun, such as `1 partition` or `1,200 partitions`.
pub fn count(value: impl Display, noun: &str) -> String {
    let value = number(value);
    format!("{value} {noun}{}", if value == "1" { "" } else { "s" })
}

/// Returns a size in binary units, such as `512 B`, `1.5 MiB` or `212 GiB`. A negative size counts as 0.
pub fn size(bytes: impl TryInto<u64>) -> String {
    let (mut value, mut unit) = (bytes.try_into().unwrap_or(0) as f64, "B");
    for larger in ["KiB", "MiB", "GiB", "TiB", "PiB"] {
        if value >= 1024.0 {
            (value, unit) = (value / 1024.0, larger);
        }
    }
    let digits = if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.1}") };
    format!("{} {unit}", digits.trim_end_matches(".0"))
}

/// Returns a duration in at most two units, such as `250 ms`, `41 s`, `7 min`, `3 h 20 min` or `7 d`.
pub fn duration(duration: Duration) -> String {
    let two = |large: u64, unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{large} {unit}"),
        _ => format!("{large} {unit} {small} {small_unit}"),
    };
    match duration.as_secs() {
        0 if duration.as_millis() > 0 => format!("{} ms", duration.as_millis()),
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..3_600 => format!("{} min", seconds / 60),
        seconds @ 3_600..86_400 => two(seconds / 3_600, "h", seconds / 60 % 60, "min"),
        seconds => two(seconds / 86_400, "d", seconds / 3_600 % 24, "h"),
    }
}

/// Formats a number with at least three significant digits, and at most three decimals.
pub fn significant(value: f64) -> String {
    match value.abs() {
        0.0 | 99.95.. => whole(value),
        9.995.. => format!("{value:.1}"),
        0.9995.. => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// Like [`significant`], with a dash for a value that was not measured.
pub fn optional(value: Option<f64>) -> String {
    value.map_or_else(|| "-".into(), significant)
}

/// Rounds to a whole number, and formats it with thousands separators.
pub fn whole(value: f64) -> String {
    number(value.round() as u64)
}

/// Formats a number for an axis: `0.5`, `20k`, `1.5M`.
pub fn short(value: f64) -> String {
    let (scale, suffix) =
        [(1e9, "G"), (1e6, "M"), (1e3, "k")].into_iter().find(|(scale, _)| value >= *scale).unwrap_or((1.0, ""));
    format!("{}{suffix}", (value / scale * 1e3).round() / 1e3)
}

/// Formats milliseconds for an axis: `200 µs`, `5 ms`, `1 s`.
pub fn short_ms(ms: f64) -> String {
    match ms {
        999.5.. => format!("{} s", short(ms / 1e3)),
        0.9995.. => format!("{} ms", short(ms)),
        _ => format!("{} µs", short(ms * 1e3)),
    }
}

/// Formats a size in decimal units.
pub fn decimal_size(value: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB")];
    let (scale, unit) = units.into_iter().find(|(scale, _)| value as f64 >= *scale).unwrap_or((1e3, "kB"));
    format!("{} {unit}", significant(value as f64 / scale))
}

/// Formats a share from 0 to 1, such as `85%`.
pub fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_units_without_an_i_depend_on_the_parser() {
        for (text, binary, decimal) in [
            ("512", 512, 512),
            ("4k", 4_096, 4_000),
            ("1.5GB", 3 << 29, 1_500_000_000),
            ("1T", 1 << 40, 1_000_000_000_000),
            ("512MiB", 512 << 20, 512 << 20),
            ("8 GiB", 8 << 30, 8 << 30),
        ] {
            assert_eq!([parse_size(text), parse_decimal_size(text)], [Some(binary), Some(decimal)], "{text}");
        }
        for text in ["", "GiB", "1,5GiB", "-1", "99999999999T", "1x", "184467440737095516155e-1B"] {
            assert_eq!([parse_size(text), parse_decimal_size(text)], [None, None], "{text}");
        }
    }

    #[test]
    fn spaces_and_case_change_nothing_but_bits_and_months_are_refused() {
        assert_eq!(["7d ", " 7 D", "1Week"].map(parse_duration), [Some(Duration::from_secs(7 * 86_400)); 3]);
        assert_eq!((parse_duration("15M"), parse_size(" 2 gb "), parse_size("10.000")), (None, Some(2 << 30), None));
        assert_eq!(["100MB/s ", "100mb/s", "100 MiB"].map(size_in_rate), ["100MB", "100mb", "100 MiB"].map(Ok));
        assert!(["100Mb/s", "1 Gib", "100mbit/s", "100Mbps"].into_iter().all(|it| size_in_rate(it).is_err()));
        let integers = ["10,252", "-1,000", "+1,000", "1,5", "10,25,2"].map(parse_integer);
        assert_eq!(integers, [Some(10_252), Some(-1_000), Some(1_000), None, None]);
    }

    /// A saved result of loadgen has its durations in this form.
    #[test]
    fn a_duration_with_every_unit_is_parsed() {
        let duration = Duration::from_secs(30 * 86_400) - Duration::from_nanos(1);
        assert_eq!(parse_duration(&humantime::format_duration(duration).to_string()), Some(duration));
    }

    #[test]
    fn a_duration_of_2_to_the_64_seconds_is_an_error() {
        let in_parts = format!("{}84542046095y19767615s1000ms", "99999999999y".repeat(5));
        for text in ["18446744073709551615s1000ms", "184467440 737095516 15s1000ms", &in_parts] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn values_are_formatted_with_their_units() {
        assert_eq!([number(-48_210), count(1, "topic"), count(1_200, "topic")], ["-48,210", "1 topic", "1,200 topics"]);
        assert_eq!([size(512), size(3 << 19), decimal_size(1_500_000)], ["512 B", "1.5 MiB", "1.50 MB"]);
        assert_eq!(
            [250, 41_000, 12_000_000].map(Duration::from_millis).map(duration),
            ["250 ms", "41 s", "3 h 20 min"]
        );
        assert_eq!([0.1234, 12.34, 1234.5].map(significant), ["0.123", "12.3", "1,235"]);
    }
}
