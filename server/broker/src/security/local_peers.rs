//! Identifies the Unix user of a process that has connected from this machine.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

/// The kernel's lists of the TCP sockets in this process's network.
const SOCKET_TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
/// A table that changes while it is read can skip a socket.
const READ_ATTEMPTS: usize = 3;
const ROOT: u32 = 0;

#[expect(unsafe_code, reason = "the standard library cannot read the user id")]
fn own_user() -> u32 {
    // SAFETY: the call has no arguments and cannot fail.
    unsafe { libc::geteuid() }
}

/// Returns the lines of a table one by one, because a busy machine has megabytes of them.
#[expect(clippy::disallowed_methods, reason = "the kernel's tables do not exist in a simulation")]
fn read_table(path: &str) -> Option<impl Iterator<Item = String>> {
    Some(BufReader::new(File::open(path).ok()?).lines().map_while(Result::ok))
}

/// Returns true if [`check_peer`] can work on this machine.
pub(super) fn can_check_peers() -> bool {
    read_table(SOCKET_TABLES[0]).is_some()
}

/// Checks that this process's user or root has opened the local connection from `peer` to `port`. Blocks.
///
/// # Errors
/// The reason why the peer is not trusted.
pub fn check_peer(peer: SocketAddr, port: SocketAddr) -> Result<(), String> {
    let mut tables = SOCKET_TABLES.iter().cycle().take(SOCKET_TABLES.len() * READ_ATTEMPTS);
    match tables.find_map(|table| owner(read_table(table)?, peer, port)) {
        Some(user) if [own_user(), ROOT].contains(&user) => Ok(()),
        Some(user) => Err(format!("the peer runs as the user {user}, but this node runs as {}", own_user())),
        None => Err("the peer is not a running process of this machine".to_owned()),
    }
}

/// Returns the user of the socket from `local` to `remote`. A closed socket has the inode 0, and appears to be root's.
fn owner(mut table: impl Iterator<Item = String>, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let ends = [local, remote].map(|it| Some((it.ip().to_canonical(), it.port())));
    table.find_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [_, from, to, _, _, _, _, user, _, inode, ..] if [from, to].map(parse_address) == ends && inode != "0" => {
            user.parse().ok()
        }
        _ => None,
    })
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<(IpAddr, u16)> {
    let (words, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(words.get(8 * at..8 * at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..words.len() / 8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some((address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_socket_with_both_addresses_has_an_owner() {
        let table = "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode\n\
                     0: 0100007F:0009 0100007F:0001 01 0:0 0:0 0 1000 0 71\n\
                     1: 0100007F:0001 0100007F:0008 01 0:0 0:0 0 1000 0 72\n\
                     2: 0100007F:0001 0100007F:0009 01 0:0 0:0 0 1001 0 73\n\
                     3: 0100007F:0002 0100007F:0009 05 0:0 0:0 0 0 0 0\n\
                     4: 0000000000000000FFFF00000100007F:0003 \
                        0000000000000000FFFF00000100007F:0009 01 0:0 0:0 0 7 0 74";
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let owner = |port| owner(table.lines().map(str::to_owned), address(port), address(9));
        assert_eq!([1, 2, 3, 4].map(owner), [Some(1001), None, Some(7), None]);
    }
}
