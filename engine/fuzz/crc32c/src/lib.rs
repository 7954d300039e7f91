//! A stub that replaces the `crc32c` crate during fuzzing. Every checksum is 0, so that mutated inputs can pass
//! checksum validation.

/// Always returns 0.
pub fn crc32c(_bytes: &[u8]) -> u32 {
    0
}

/// Always returns 0.
pub fn crc32c_append(_crc: u32, _bytes: &[u8]) -> u32 {
    0
}
