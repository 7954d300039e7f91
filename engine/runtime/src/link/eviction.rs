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
pub fn select_eviction_victim(addresses: impl Iterator<Item = IpAddr>) -> Option<usize> {
    let mut networks = BTreeMap::new();
    for (index, address) in addresses.enumerate() {
        networks.entry(network_of(address)).or_insert((0, index)).0 += 1;
    }
    networks.into_values().min_by_key(|(count, oldest)| (std::cmp::Reverse(*count), *oldest)).map(|(_, oldest)| oldest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_connection_of_busiest_network() {
        let victim = |text: &str| {
            select_eviction_victim(text.split_whitespace().map(|it| it.parse().expect("the address must be valid")))
        };
        assert_eq!(victim(""), None);
        assert_eq!(victim("10.0.0.2 10.0.0.1"), Some(0));
        assert_eq!(victim("10.0.0.1 10.0.0.2 ::ffff:10.0.0.2"), Some(1));
        assert_eq!(victim("::ffff:10.0.0.1 ::ffff:10.0.0.2 2001:db8::1 2001:db8::2"), Some(2));
    }
}
