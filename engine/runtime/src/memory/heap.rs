//! Upper limits on the heap memory of strings and of the standard library's B-trees.
//!
//! State that clients control is charged with these functions, so that the charge follows the types that hold it.

use std::collections::BTreeMap;

/// The entries that a B-tree node can hold.
const MAX_NODE_ENTRIES: usize = 11;
/// The fewest entries of a B-tree node other than the root.
const MIN_NODE_ENTRIES: usize = 5;
/// Bytes of a B-tree node besides its entries: a header, and its part of the child pointers of the inner nodes.
const NODE_OVERHEAD_BYTES: usize = 56;
/// Bytes of the counters of an `Arc` or `Rc`, or of the header that a cloned `Bytes` allocates.
const SHARED_HEADER_BYTES: usize = 32;

/// Returns the memory of an allocation of `len` bytes, which the allocator rounds up.
pub const fn block_bytes(len: usize) -> usize {
    (len + len / 16).next_multiple_of(16)
}

/// Returns the memory of an `Arc`, `Rc` or `Bytes` whose contents have `len` bytes.
pub const fn shared_bytes(len: usize) -> usize {
    block_bytes(len) + SHARED_HEADER_BYTES
}

/// Returns the memory of an optional string.
pub fn optional_bytes(text: &Option<String>) -> usize {
    text.as_ref().map_or(0, |text| block_bytes(text.capacity()))
}

/// Returns the memory of one node of a `BTreeMap<K, V>`. A set has `V = ()`.
pub const fn node_bytes<K, V>() -> usize {
    MAX_NODE_ENTRIES * (size_of::<K>() + size_of::<V>()) + NODE_OVERHEAD_BYTES
}

/// Returns the memory that each entry adds to a `BTreeMap<K, V>`, besides the map's first node.
pub const fn entry_bytes<K, V>() -> usize {
    node_bytes::<K, V>().div_ceil(MIN_NODE_ENTRIES)
}

/// Returns the memory of the nodes of a `BTreeMap<K, V>` with `len` entries. See also [`release_if_empty`].
pub const fn tree_bytes<K, V>(len: usize) -> usize {
    match len {
        0 => 0,
        1..MAX_NODE_ENTRIES => node_bytes::<K, V>(),
        _ => node_bytes::<K, V>() + len * entry_bytes::<K, V>(),
    }
}

/// Returns the memory of the nodes of `map`, without what its keys and values point to.
pub fn map_bytes<K, V>(map: &BTreeMap<K, V>) -> usize {
    tree_bytes::<K, V>(map.len())
}

/// Returns the memory of the nodes and keys of `map`, plus `value_bytes` for each value.
pub fn named_bytes<V>(map: &BTreeMap<String, V>, value_bytes: impl Fn(&V) -> usize) -> usize {
    map_bytes(map) + map.iter().map(|(name, value)| block_bytes(name.capacity()) + value_bytes(value)).sum::<usize>()
}

/// Frees the node that a map keeps after its last entry is removed.
pub fn release_if_empty<K, V>(map: &mut BTreeMap<K, V>) {
    if map.is_empty() {
        map.clear();
    }
}
