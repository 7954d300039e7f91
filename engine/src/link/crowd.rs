//! The eviction policy for unauthenticated connections. When a listener has too many, it closes the oldest connection
//! of the network that has the most. A flood from another network therefore leaves a legitimate peer enough time to
//! authenticate.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Returns the network that `address` counts towards: the address itself for IPv4, or its /64 prefix for IPv6, since
/// one party typically controls a whole /64.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << 64)).into()),
        v4 => v4,
    }
}

/// Returns the index of the connection to evict: the oldest from the network with the most connections. `addresses`
/// must be ordered oldest first. Returns `None` if it is empty.
pub fn who_gives_way(addresses: impl Iterator<Item = IpAddr>) -> Option<usize> {
    let mut networks = BTreeMap::new();
    for (place, address) in addresses.enumerate() {
        networks.entry(network_of(address)).or_insert((0, place)).0 += 1;
    }
    networks.into_values().min_by_key(|(held, oldest)| (std::cmp::Reverse(*held), *oldest)).map(|(_, oldest)| oldest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_of_the_network_with_most_gives_way() {
        let of = |text: &str| who_gives_way(text.split_whitespace().map(|it| it.parse().expect("the address must be valid")));
        assert_eq!(of(""), None);
        assert_eq!(of("10.0.0.2 10.0.0.1"), Some(0));
        assert_eq!(of("10.0.0.1 10.0.0.2 ::ffff:10.0.0.2"), Some(1));
        assert_eq!(of("::ffff:10.0.0.1 ::ffff:10.0.0.2 2001:db8::1 2001:db8::2"), Some(2));
    }
}
