//! Encodes the zig-zag varints of the v2 record format, which are the same as in Protocol Buffers.
//!
//! Decoding is in [`super::record`], which can also read them from a decompressing stream.

/// Appends `value` to `out` as a zig-zag varint of 1 to 5 bytes.
pub(super) fn put_varint(out: &mut Vec<u8>, value: i32) {
    put_varlong(out, i64::from(value));
}

/// Appends `value` to `out` as a zig-zag varint of 1 to 10 bytes.
pub(super) fn put_varlong(out: &mut Vec<u8>, value: i64) {
    let mut rest = zigzag(value);
    while rest >= 0x80 {
        out.push((rest as u8) | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Returns the size in bytes of `value` as encoded by [`put_varlong`]. For a value that fits in an `i32`,
/// [`put_varint`] produces the same size.
pub(super) fn varlong_size(value: i64) -> usize {
    let bits = 64 - (zigzag(value) | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}
