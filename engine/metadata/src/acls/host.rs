//! The host of an ACL: every client, one address, or a range of addresses in CIDR notation (KIP-1276).
//!
//! The grammar of a range is that of Kafka 4.4. It is more lenient than that of the `ipnet` crate, and a denial that
//! Kafka enforces must match here too.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{Permission, WILDCARD};
use crate::quotas::address;

/// The parsed host of an ACL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Host {
    /// `*`.
    Any,
    /// One address, in any notation. An IPv4-mapped address counts as IPv4.
    Address(IpAddr),
    /// An IPv6 address with a zone, such as `fe80::1%2`. The zone of a client is unknown, so only a denial matches.
    Zoned(IpAddr),
    /// The addresses of the same family that share this many leading bits with the address.
    Range(IpAddr, u8),
    /// Text with a `/` that is not a range. It matches no client.
    MalformedRange,
    /// Other text, such as a host name. It matches no client.
    Other,
}

impl Host {
    /// Parses the host of an ACL.
    pub fn parse(text: &str) -> Host {
        if let Some((base, bits)) = text.split_once('/') {
            let range = if text.contains(':') { ipv6_range(base, bits) } else { ipv4_range(base, bits) };
            return range.unwrap_or(Host::MalformedRange);
        }
        match text.split_once('%') {
            _ if text == WILDCARD => Host::Any,
            Some((base, _)) => address(base).map_or(Host::Other, Host::Zoned),
            None => address(text).map_or(Host::Other, Host::Address),
        }
    }

    /// Returns true if a rule with this host and `permission` applies to a client at `client`, which is canonical.
    pub(super) fn matches(self, client: Option<IpAddr>, permission: Permission) -> bool {
        match (self, client) {
            (Host::Any, _) => true,
            (Host::Address(address), Some(client)) => address == client,
            (Host::Zoned(address), Some(client)) => address == client && permission == Permission::Deny,
            (Host::Range(IpAddr::V4(base), bits), Some(IpAddr::V4(client))) => {
                (base.to_bits() ^ client.to_bits()).leading_zeros() >= bits.into()
            }
            (Host::Range(IpAddr::V6(base), bits), Some(IpAddr::V6(client))) => {
                (base.to_bits() ^ client.to_bits()).leading_zeros() >= bits.into()
            }
            _ => false,
        }
    }
}

/// Parses up to `max_digits` digits. Leading zeros do not make the number octal.
fn decimal(text: &str, max_digits: usize) -> Option<u8> {
    let is_plain = text.len() <= max_digits && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_plain)
}

fn ipv4(text: &str) -> Option<Ipv4Addr> {
    let mut parts = text.split('.');
    let mut next = || decimal(parts.next()?, 3);
    let address = Ipv4Addr::new(next()?, next()?, next()?, next()?);
    parts.next().is_none().then_some(address)
}

fn ipv4_range(base: &str, bits: &str) -> Option<Host> {
    Some(Host::Range(ipv4(base)?.into(), decimal(bits, 2).filter(|bits| *bits <= 32)?))
}

/// The address may have brackets, a zone, which is ignored, and leading zeros.
fn ipv6_range(base: &str, bits: &str) -> Option<Host> {
    let bits = bits.parse::<i32>().ok().filter(|bits| (0..=128).contains(bits))?;
    let base = base.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(base);
    let is_zone = |zone: &str| !zone.is_empty() && zone.bytes().all(|byte| byte.is_ascii_graphic());
    let base = base.split_once('%').filter(|(_, zone)| is_zone(zone)).map_or(base, |(base, _)| base);
    let normalize = |group: &str| match group.trim_start_matches('0') {
        _ if group.contains('.') => Some(ipv4(group)?.to_string()),
        "" if !group.is_empty() => Some("0".to_owned()),
        digits => Some(digits.to_owned()),
    };
    // An address has at most nine parts, so a longer text is not copied.
    let groups = base.splitn(10, ':').map(normalize).collect::<Option<Vec<_>>>()?;
    let address: Ipv6Addr = groups.join(":").parse().ok()?;
    // Such clients count as IPv4, so the range would match none.
    address.to_ipv4_mapped().is_none().then_some(Host::Range(address.into(), bits as u8))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected results are those of Kafka 4.4.0.
    #[test]
    fn ranges_have_the_grammar_of_kafka() {
        let valid = "10.0.0.0/8 010.0.0.0/08 0.0.0.0/0 127.0.0.9/24 ::/0 ::1/128 [::1]/128 2001:00DB8::/32 ::1/0128 \
                     ::1/+128 ::/-0 fe80::1%2/64 ::010.0.0.0/104";
        let malformed = "10.0.0.0/33 0010.0.0.0/8 10.0.0.0/008 10.0.0.0/+8 10/8 256.0.0.0/8 10.0.0.0/ /8 */8 \
                         10.0.0.0/8/8 10.0.0.0/255.0.0.0 1.2.3.4.5/8 localhost/8 ::1/129 ::1/ ::1/8/8 [::1/128 \
                         ::ffff:10.0.0.0/104 ::ffff:a00:0/104 :::/8 ::1%/8";
        valid.split(' ').for_each(|text| assert!(matches!(Host::parse(text), Host::Range(..)), "{text}"));
        for text in malformed.split(' ').chain([" 10.0.0.0/8", "10.0.0.0/8 ", "::1 /128"]) {
            assert_eq!(Host::parse(text), Host::MalformedRange, "{text}");
        }
    }

    #[test]
    fn a_range_has_its_first_and_last_address_of_one_family() {
        for (host, inside, outside) in [
            ("127.0.0.9/24", ["127.0.0.0", "::ffff:127.0.0.255"], ["126.255.255.255", "127.0.1.0"]),
            ("010.0.0.0/31", ["10.0.0.0", "10.0.0.1"], ["8.0.0.0", "10.0.0.2"]),
            ("0.0.0.0/0", ["0.0.0.0", "255.255.255.255"], ["::", "::1"]),
            ("::/0", ["::", "ffff::1"], ["10.0.0.1", "::ffff:10.0.0.1"]),
            ("2001:db8::5/127", ["2001:db8::4", "2001:db8::5"], ["2001:db8::3", "2001:db8::6"]),
            ("fe80:0:0:0:0:0:0:1%2", ["fe80::1", "FE80::1"], ["fe80::2", "::1"]),
        ] {
            let matches = |client| Host::parse(host).matches(address(client), Permission::Deny);
            assert_eq!([inside.map(matches), outside.map(matches)], [[true; 2], [false; 2]], "{host}");
        }
    }
}
