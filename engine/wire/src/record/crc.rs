//! Computes the CRC-32C of bytes, and that of a concatenation from the CRCs of its parts.
//!
//! A batch is checksummed only once, during validation. The journal and segment checksums over the same bytes are
//! derived from that CRC. Because they are not recomputed from memory, a later read also detects corruption that
//! occurred in memory after validation.
//!
//! Polynomials are bit-reflected, as in the CRC itself: the highest bit is the coefficient of x⁰ (RFC 3720, appendix
//! B.4).

use crate::costs::Cost;

/// Returns the CRC-32C of `bytes`.
#[inline]
pub fn of(bytes: &[u8]) -> u32 {
    extended(0, bytes)
}

/// Returns the CRC-32C of a byte string whose beginning has the CRC `crc` and whose rest is `bytes`.
#[inline]
pub fn extended(crc: u32, bytes: &[u8]) -> u32 {
    Cost::ChecksummedBytes.add(bytes.len());
    crc32c::crc32c_append(crc, bytes)
}

/// The CRC-32C (Castagnoli) generator polynomial in bit-reflected form, with the leading x³² term omitted.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The polynomial 1 (x⁰) in bit-reflected form.
const ONE: u32 = 1 << 31;

/// Precomputed factors for combining the CRCs of two byte strings. Entry `[n][k]` is the polynomial
/// `x^(8 · k · 256^n)`, by which the first string's CRC is multiplied when `k · 256^n` bytes follow it.
static SHIFT_FACTORS: [[u32; 256]; size_of::<usize>()] = {
    let mut factors = [[ONE; 256]; size_of::<usize>()];
    // The first step is x⁸.
    let (mut n, mut step) = (0, ONE >> 8);
    while n < factors.len() {
        let mut k = 1;
        while k < 256 {
            factors[n][k] = product(factors[n][k - 1], step);
            k += 1;
        }
        step = product(factors[n][255], step);
        n += 1;
    }
    factors
};

/// Multiplies two polynomials modulo the CRC-32C polynomial.
const fn product(a: u32, b: u32) -> u32 {
    let (mut sum, mut shifted, mut bit) = (0, b, ONE);
    while bit != 0 {
        if a & bit != 0 {
            sum ^= shifted;
        }
        shifted = if shifted & 1 == 0 { shifted >> 1 } else { (shifted >> 1) ^ POLYNOMIAL };
        bit >>= 1;
    }
    sum
}

/// Returns the CRC-32C of two concatenated byte strings, given their CRCs and the length of the second.
pub fn concatenated(first: u32, second: u32, second_len: usize) -> u32 {
    let digits = second_len.to_le_bytes().into_iter().zip(&SHIFT_FACTORS).filter(|(digit, _)| *digit != 0);
    digits.fold(first, |moved, (digit, factors)| product(factors[usize::from(digit)], moved)) ^ second
}

#[cfg(test)]
mod tests {
    use super::concatenated;
    use crc32c::crc32c;

    #[test]
    fn combined_crc_matches_direct_crc() {
        let bytes: Vec<u8> = (0..200_000u32).map(|n| (n.wrapping_mul(n) >> 7) as u8).collect();
        for end in [0, 1, 21, 61, 4096, 65_536, 65_557, 199_999, 200_000] {
            for split in [0, 1, 20, 21, 4095, 4096, 100_000] {
                let (first, second) = bytes[..end].split_at(split.min(end));
                let crc = concatenated(crc32c(first), crc32c(second), second.len());
                assert_eq!(crc, crc32c(&bytes[..end]), "{end} bytes split at {split}");
            }
        }
    }
}
