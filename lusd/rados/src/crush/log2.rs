//! The fixed-point logarithm of straw2 buckets.
//!
//! Every CRUSH implementation must return the same bits here, including the errors of Ceph's lookup tables. The tables
//! are therefore computed from their formulas, and then adjusted by the differences that a comparison with Ceph's
//! `crush_ln_table.h` shows.

/// The error that most entries of Ceph's fine table have.
const USUAL_ERROR: u64 = 0x1_4770_0000;

/// The entries of the fine table that have no error.
const EXACT: [usize; 21] =
    [0, 1, 203, 216, 222, 233, 237, 238, 239, 243, 244, 245, 246, 248, 249, 250, 251, 252, 253, 254, 255];

/// The entries of the fine table that have an error of their own.
#[rustfmt::skip]
const OTHER_ERRORS: [(usize, u64); 23] = [
    (56, 0x1_3ed9_b9b0), (127, 0x3a4f_4285), (134, 0xd5e8_95a5), (181, 0xeee4_abc5), (184, 0x1_4340_b8bf),
    (188, 0x833e_b34b), (193, 0xe43e_ed13), (198, 0x95ad_3c32), (199, 0x9f2a_5b80), (200, 0xe2f4_5e65),
    (207, 0x1_2cba_cd37), (210, 0x1_144d_0710), (212, 0xdac5_961c), (225, 0xbf46_f5f9), (227, 0x5a42_d14a),
    (228, 0x9eac_5357), (229, 0x217c_fafc), (231, 0xd2d5_723c), (235, 0x1_21cb_06eb), (236, 0x1_3ac6_617a),
    (240, 0x9df6_bfdd), (241, 0xfa8d_3579), (247, 0x1595_5a58),
];

/// Returns 2^48 log2(1 + k / 2^bits), rounded down, for k < 2^bits. Each squaring yields one bit of the result.
const fn exact_log2(k: usize, bits: u32) -> u64 {
    const POINT: u32 = 63;
    let mut value = (1 << POINT) + ((k as u128) << (POINT - bits));
    let (mut result, mut done) = (0, 0);
    while done < 48 {
        value = (value * value) >> POINT;
        let bit = value >> (POINT + 1);
        value >>= bit;
        result = result << 1 | bit as u64;
        done += 1;
    }
    result
}

/// 2^48 log2(1 + k / 128).
static COARSE: [u64; 129] = {
    let mut table = [0; 129];
    let mut k = 0;
    while k < 128 {
        table[k] = exact_log2(k, 7);
        k += 1;
    }
    table[128] = (1 << 48) - (1 << 32);
    table
};

/// 2^48 log2(1 + k / 32768), with Ceph's errors.
static FINE: [u64; 256] = {
    let mut table = [0; 256];
    let mut k = 0;
    while k < table.len() {
        table[k] = exact_log2(k, 15) + USUAL_ERROR;
        k += 1;
    }
    k = 0;
    while k < EXACT.len() {
        table[EXACT[k]] -= USUAL_ERROR;
        k += 1;
    }
    k = 0;
    while k < OTHER_ERRORS.len() {
        let (index, error) = OTHER_ERRORS[k];
        table[index] = exact_log2(index, 15) + error;
        k += 1;
    }
    table
};

/// Approximates -2^44 log2((sample + 1) / 65536), which turns a uniform sample into an exponential one.
pub(super) fn negative_log2(sample: u16) -> u64 {
    // Write sample + 1 as 2^exponent * (1 + coarse / 128) * (1 + fine / 32768), and add the factors' logarithms.
    let value = u32::from(sample) + 1;
    let exponent = value.ilog2().min(15);
    let mantissa = value << (15 - exponent);
    let leading = mantissa >> 8;
    let (coarse, fine) = (leading - 128, (mantissa << 7) / leading - (1 << 15));
    let fraction = (COARSE[coarse as usize] + FINE[fine as usize]) >> 4;
    (u64::from(16 - exponent) << 44) - fraction
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is the CRC-32C of the 65,536 results that the tables of Ceph 20.2.4 give. Random maps cannot
    /// replace this test, because an error in the low bits changes very few placements.
    #[test]
    fn fixed_point_logarithm_for_straw2_matches_ceph_for_every_16_bit_input() {
        let results: Vec<u8> =
            (0..=u16::MAX).flat_map(|sample| negative_log2(sample).to_le_bytes()).collect();
        assert_eq!(crc32c::crc32c(&results), 0x9b03_401f);
    }
}
