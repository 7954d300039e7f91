//! The values that requests carry as an operator has typed them. The parsers are those of the command line.

use serde::Deserialize;
use units::time::Zone;

use crate::admin::values;
use crate::http::problem::{ApiResult, Problem};

/// Returns a function that turns a parser's error into the problem of the parameter `name`.
pub(super) fn invalid(name: &str) -> impl Fn(String) -> Problem {
    move |reason| Problem::invalid(format!("{name} is invalid: {reason}"))
}

/// Parses the parameter `zone`. The default is UTC.
pub(super) fn zone(name: Option<&str>) -> ApiResult<Zone> {
    name.map_or(Ok(Zone::UTC), Zone::named).map_err(invalid("zone"))
}

/// Bytes per second, as a number or as text with a unit, such as `200MiB/s`.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected bytes per second, as a whole number or as text such as 200MiB/s")]
pub(super) enum Rate {
    Number(u64),
    Text(String),
}

impl Rate {
    pub(super) fn bytes_per_second(self) -> Result<u64, String> {
        match self {
            Rate::Number(bytes) => Ok(bytes),
            Rate::Text(text) => values::rate(&text),
        }
    }
}
