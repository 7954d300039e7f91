//! Computes the CRC-32C of a concatenation from the CRCs of its parts.
//!
//! A batch is checksummed only once, during validation. The journal and segment checksums over the same bytes are
//! derived from that CRC. Because they are not recomputed from memory, a later read also detects corruption that
//! occurred in memory after validation.
//!
//! Polynomials are bit-reflected, as in the CRC itself: the highest bit is the coefficient of x⁰ (RFC 3720, appendix
//! B.4).

/// The CRC-32C (Castagnoli) generator polynomial in bit-reflected form, with the leading x³² term omitted.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The polynomial 1 (x⁰) in bit-reflected form.
const ONE: u32 = 1 << 31;

/// Precomputed factors for combining the CRCs of two byte strings. Entry n is the polynomial `x^(8 · 2^n)`, by which
/// the first string's CRC is multiplied when 2^n bytes follow it.
const SHIFT_FACTORS: [u32; 64] = {
    let mut powers = [0; 64];
    // x⁸.
    powers[0] = ONE >> 8;
    let mut n = 1;
    while n < powers.len() {
        powers[n] = product(powers[n - 1], powers[n - 1]);
        n += 1;
    }
    powers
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
    let mut moved = first;
    let mut rest = second_len;
    while rest != 0 {
        moved = product(SHIFT_FACTORS[rest.trailing_zeros() as usize], moved);
        rest &= rest - 1;
    }
    moved ^ second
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
