//! Parses network addresses in the form in which Kafka's configs and the metadata hold them.

/// Parses `HOST:PORT`, removing the brackets of an IPv6 host. The host may be empty, and the port 0.
pub fn parse_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// Parses `HOST:PORT`, removing the brackets of an IPv6 host. Returns `None` if it is malformed, the host is empty or
/// the port is 0.
pub fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = parse_address(address)?;
    (!host.is_empty() && port > 0).then(|| (host.to_owned(), port))
}
