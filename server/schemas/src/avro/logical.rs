//! The text forms of logical types.

use apache_avro::Uuid;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat, Timelike};
use num_bigint::{BigInt, Sign};

use super::graph::Kind;
use crate::tree::Json;

/// Converting a decimal takes quadratic time, so its length is limited.
const MAX_DECIMAL_DIGITS: usize = 1_000;

const NANOS_PER_SECOND: i64 = 1_000_000_000;
const SECONDS_PER_DAY: i64 = 86_400;

#[derive(Clone, Copy, Debug)]
pub(super) enum Logical {
    Decimal {
        precision: usize,
        scale: usize,
    },
    /// A UUID in a `fixed`. A UUID in a `string` needs no conversion.
    Uuid,
    Date,
    Time {
        units_per_second: i64,
    },
    Timestamp {
        units_per_second: i64,
        is_local: bool,
    },
}

impl Logical {
    /// Returns `None` for an unknown or invalid logical type, which the specification says to ignore.
    pub(super) fn of(kind: &Kind, json: &Json) -> Option<Self> {
        let name = json.get("logicalType")?.as_str()?;
        match (name, kind) {
            ("decimal", Kind::Bytes | Kind::Fixed(_)) => {
                let precision = json.get("precision")?.as_number()?;
                let scale = json.get("scale").map_or(Some(0), Json::as_number)?;
                let is_valid = precision > 0 && scale <= precision && scale <= MAX_DECIMAL_DIGITS;
                is_valid.then_some(Self::Decimal { precision, scale })
            }
            ("uuid", Kind::Fixed(16)) => Some(Self::Uuid),
            ("date", Kind::Int) => Some(Self::Date),
            ("time-millis", Kind::Int) => Some(Self::Time { units_per_second: 1_000 }),
            ("time-micros", Kind::Long) => Some(Self::Time { units_per_second: 1_000_000 }),
            (_, Kind::Long) => {
                let units_per_second = match name.strip_prefix("local-").unwrap_or(name) {
                    "timestamp-millis" => 1_000,
                    "timestamp-micros" => 1_000_000,
                    "timestamp-nanos" => NANOS_PER_SECOND,
                    _ => return None,
                };
                Some(Self::Timestamp { units_per_second, is_local: name.starts_with("local-") })
            }
            _ => None,
        }
    }

    /// The expected text, for an error message.
    pub(super) fn describe(self) -> String {
        match self {
            Self::Decimal { precision, scale } => format!("a decimal with precision {precision} and scale {scale}"),
            Self::Uuid => "a UUID".to_owned(),
            Self::Date => "a date such as 2024-01-31".to_owned(),
            Self::Time { units_per_second } => format!("a time such as 13:45:00, in steps of 1/{units_per_second} s"),
            Self::Timestamp { units_per_second, is_local } => {
                let zone = if is_local { "" } else { "Z" };
                format!("a timestamp such as 2024-01-31T13:45:00{zone}, in steps of 1/{units_per_second} s")
            }
        }
    }

    /// Returns ISO 8601, or `None` if the number is outside the calendar or the day.
    pub(super) fn format_integer(self, number: i64) -> Option<String> {
        match self {
            Self::Date => Some(instant(number.checked_mul(SECONDS_PER_DAY)?, 1)?.date().to_string()),
            Self::Time { units_per_second } if (0..SECONDS_PER_DAY * units_per_second).contains(&number) => {
                Some(instant(number, units_per_second)?.time().to_string())
            }
            Self::Timestamp { units_per_second, is_local } => {
                let mut text =
                    instant(number, units_per_second)?.and_utc().to_rfc3339_opts(SecondsFormat::AutoSi, true);
                if is_local {
                    text.pop();
                }
                Some(text)
            }
            _ => None,
        }
    }

    /// The inverse of [`Logical::format_integer`]. Refuses a time that is more precise than the type.
    pub(super) fn parse_integer(self, text: &str) -> Option<i64> {
        match self {
            Self::Date => Some(units(text.parse::<NaiveDate>().ok()?.and_time(NaiveTime::MIN), 1)? / SECONDS_PER_DAY),
            Self::Time { units_per_second } => {
                units(DateTime::UNIX_EPOCH.date_naive().and_time(text.parse().ok()?), units_per_second)
            }
            Self::Timestamp { units_per_second, is_local: true } => units(text.parse().ok()?, units_per_second),
            Self::Timestamp { units_per_second, is_local: false } => {
                units(text.parse::<DateTime<chrono::FixedOffset>>().ok()?.naive_utc(), units_per_second)
            }
            _ => None,
        }
    }

    pub(super) fn format_bytes(self, bytes: &[u8]) -> Result<String, String> {
        let Self::Decimal { scale, .. } = self else {
            return Uuid::from_slice(bytes).map(|uuid| uuid.to_string()).map_err(|error| error.to_string());
        };
        let number = BigInt::from_signed_bytes_be(bytes);
        // A digit takes less than four bits.
        let digits = (number.bits() <= 4 * MAX_DECIMAL_DIGITS as u64).then(|| number.magnitude().to_string());
        let Some(digits) = digits.filter(|digits| digits.len() <= MAX_DECIMAL_DIGITS) else {
            return Err(format!("a decimal has more than {MAX_DECIMAL_DIGITS} digits"));
        };
        let digits = format!("{digits:0>width$}", width = scale + 1);
        let (whole, fraction) = digits.split_at(digits.len() - scale);
        let sign = if number.sign() == Sign::Minus { "-" } else { "" };
        Ok(if scale == 0 { format!("{sign}{whole}") } else { format!("{sign}{whole}.{fraction}") })
    }

    /// The inverse of [`Logical::format_bytes`]. `size` is that of a `fixed`. A decimal is never rounded.
    pub(super) fn parse_bytes(self, text: &str, size: Option<usize>) -> Option<Vec<u8>> {
        let Self::Decimal { precision, scale } = self else {
            return Some(Uuid::try_parse(text).ok()?.as_bytes().to_vec());
        };
        let number = unscaled(text, precision.min(MAX_DECIMAL_DIGITS), scale)?;
        let bytes = number.to_signed_bytes_be();
        let padding = size.map_or(Some(0), |size| size.checked_sub(bytes.len()))?;
        let sign_byte = if number.sign() == Sign::Minus { 0xff } else { 0 };
        Some(std::iter::repeat_n(sign_byte, padding).chain(bytes).collect())
    }
}

/// Returns the time that is `number` units after the Unix epoch.
fn instant(number: i64, units_per_second: i64) -> Option<NaiveDateTime> {
    let nanos = number.rem_euclid(units_per_second) * (NANOS_PER_SECOND / units_per_second);
    Some(DateTime::from_timestamp(number.div_euclid(units_per_second), u32::try_from(nanos).ok()?)?.naive_utc())
}

/// The inverse of [`instant`].
fn units(time: NaiveDateTime, units_per_second: i64) -> Option<i64> {
    let nanos = i128::from(time.and_utc().timestamp()) * i128::from(NANOS_PER_SECOND) + i128::from(time.nanosecond());
    let nanos_per_unit = i128::from(NANOS_PER_SECOND / units_per_second);
    i64::try_from(nanos / nanos_per_unit).ok().filter(|_| nanos % nanos_per_unit == 0)
}

/// Returns `text` times 10 to the power of `scale`, if that is an integer of at most `precision` digits.
fn unscaled(text: &str, precision: usize, scale: usize) -> Option<BigInt> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let magnitude = mantissa.strip_prefix('-').unwrap_or(mantissa);
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
    let digits = format!("{whole}{fraction}");
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let exponent = i64::from(exponent.parse::<i32>().ok()?);
    let trimmed = digits.trim_end_matches('0');
    let significant = trimmed.trim_start_matches('0');
    if significant.is_empty() {
        return Some(BigInt::ZERO);
    }
    let zeros = usize::try_from(exponent + (scale + whole.len()) as i64 - trimmed.len() as i64).ok()?;
    if significant.len() + zeros > precision {
        return None;
    }
    let number: BigInt = format!("{significant}{}", "0".repeat(zeros)).parse().ok()?;
    Some(if mantissa.starts_with('-') { -number } else { number })
}
