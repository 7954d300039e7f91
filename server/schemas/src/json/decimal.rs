//! Exact JSON numbers. As `f64`, the bounds 9223372036854775806 and 9223372036854775807 would be equal.

use std::cmp::Ordering;
use std::fmt;

/// The number `digits` × 10^`exponent`. Equal numbers have equal fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Decimal {
    is_negative: bool,
    /// Has no leading or trailing zeros. Empty for zero.
    digits: String,
    exponent: i64,
}

impl Decimal {
    /// Parses a well-formed JSON number. Returns `None` if its exponent needs more than 32 bits.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let exponent = i64::from(exponent.parse::<i32>().ok()?) - fraction.len() as i64;
        Some(Self::new(text.starts_with('-'), &[whole.trim_start_matches('-'), fraction].concat(), exponent))
    }

    /// Converts an integer.
    pub(super) fn from_integer(value: i128) -> Self {
        Self::new(value < 0, &value.unsigned_abs().to_string(), 0)
    }

    fn new(is_negative: bool, digits: &str, exponent: i64) -> Self {
        let trimmed = digits.trim_end_matches('0');
        if trimmed.is_empty() {
            return Self::default();
        }
        let exponent = exponent + (digits.len() - trimmed.len()) as i64;
        Self { is_negative, digits: trimmed.trim_start_matches('0').to_owned(), exponent }
    }

    /// True if the number has no fraction, however it was written: `1.0` is an integer.
    pub(super) fn is_integer(&self) -> bool {
        self.exponent >= 0
    }

    /// The number of digits before the decimal point. It is negative for a number such as 0.01.
    fn magnitude(&self) -> i64 {
        self.digits.len() as i64 + self.exponent
    }

    /// The greatest integer that is not above the number, unless it has more than 30 digits.
    pub(super) fn floor(&self) -> Option<i128> {
        if self.magnitude() > 30 {
            return None;
        }
        let digits = self.digits.bytes().chain(std::iter::repeat(b'0')).take(self.magnitude().max(0) as usize);
        let whole = digits.fold(0, |sum, digit| sum * 10 + i128::from(digit - b'0'));
        Some(if self.is_negative { -whole - i128::from(!self.is_integer()) } else { whole })
    }

    /// Whether the number is a multiple of the positive `divisor`. `None` if the divisor has too many digits.
    pub(super) fn is_multiple_of(&self, divisor: &Self) -> Option<bool> {
        if self.digits.is_empty() || self.exponent < divisor.exponent {
            return Some(self.digits.is_empty());
        }
        let modulus = u128::from(divisor.digits.parse::<u64>().ok()?);
        // A `u64` has fewer than 64 factors of two or five, so further zeros do not change the result.
        let zeros = std::iter::repeat_n(b'0', (self.exponent - divisor.exponent).min(64) as usize);
        let digits = self.digits.bytes().chain(zeros);
        Some(digits.fold(0, |remainder, digit| (remainder * 10 + u128::from(digit - b'0')) % modulus) == 0)
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        let sign = |it: &Self| if it.is_negative { -1 } else { i8::from(!it.digits.is_empty()) };
        let absolute = (self.magnitude(), &self.digits).cmp(&(other.magnitude(), &other.digits));
        sign(self).cmp(&sign(other)).then(if self.is_negative { absolute.reverse() } else { absolute })
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Prints one JSON spelling for each number.
impl fmt::Display for Decimal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.is_negative { "-" } else { "" };
        let digits = &self.digits;
        match self.exponent {
            _ if digits.is_empty() => out.write_str("0"),
            0..=20 => write!(out, "{sign}{digits}{}", "0".repeat(self.exponent as usize)),
            -20..0 => {
                let places = self.exponent.unsigned_abs() as usize;
                let padded = "0".repeat((places + 1).saturating_sub(digits.len())) + digits;
                let (whole, fraction) = padded.split_at(padded.len() - places);
                write!(out, "{sign}{whole}.{fraction}")
            }
            exponent => write!(out, "{sign}{digits}e{exponent}"),
        }
    }
}
