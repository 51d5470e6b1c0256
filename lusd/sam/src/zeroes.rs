//! A fast test for data that consists of zeroes.

static ZEROES: [u8; 4096] = [0; 4096];

/// Returns true if all bytes of `data` are zero. Comparing slices is 20 times as fast as testing each byte.
#[must_use]
pub fn is_zero(data: &[u8]) -> bool {
    data.chunks(ZEROES.len()).all(|chunk| *chunk == ZEROES[..chunk.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_bit_is_found_at_any_offset() {
        let mut data = vec![0; 2 * ZEROES.len() + 512];
        assert!(is_zero(&data) && is_zero(&[]));
        for at in 0..data.len() {
            data[at] = 0x80;
            assert!(!is_zero(&data), "{at}");
            data[at] = 0;
        }
    }
}
