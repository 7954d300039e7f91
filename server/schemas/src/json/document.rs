//! Reads the JSON of schemas and values. It is nested at most [`MAX_DEPTH`] deep, and each number is a [`Decimal`].

use super::decimal::Decimal;
use crate::tree::{Json, SyntaxError, Tokens};
use crate::{Error, MAX_DEPTH};

/// Checks that `text` is well-formed and not nested too deep, and splits it. An error begins with `description`.
pub(super) fn tokens<'a>(text: &'a str, description: &str) -> Result<Tokens<'a>, Error> {
    Tokens::new(text, MAX_DEPTH).map_err(|error| describe(error, description))
}

/// Parses `text`. An error begins with `description`.
pub(super) fn parse(text: &str, description: &str) -> Result<Json, Error> {
    let tokens = tokens(text, description)?;
    let mut numbers = tokens.clone().filter(|token| token.starts_with(|c: char| c == '-' || c.is_ascii_digit()));
    if numbers.any(|number| Decimal::parse(number).is_none()) {
        return Err(describe(SyntaxError::Malformed("a number is out of range".to_owned()), description));
    }
    tokens.into_tree().map_err(|error| describe(error, description))
}

/// Returns the value of a number in a tree from [`parse`].
pub(super) fn decimal(digits: &str) -> Decimal {
    Decimal::parse(digits).expect("parsing has checked each number")
}

fn describe(error: SyntaxError, description: &str) -> Error {
    Error(match error {
        SyntaxError::Malformed(reason) => format!("{description} is not valid JSON: {reason}"),
        SyntaxError::TooDeep => format!("{description} is nested deeper than {MAX_DEPTH} levels"),
    })
}
