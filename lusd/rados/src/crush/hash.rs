//! The hashes of object names and of CRUSH. Both are built on Bob Jenkins' public-domain `lookup2`.

/// The mixing step of `lookup2`, on three of the words in `state`.
#[inline(always)]
fn mix<const N: usize>(state: &mut [u32; N], [i, j, k]: [usize; 3]) {
    let (mut a, mut b, mut c) = (state[i], state[j], state[k]);
    macro_rules! round {
        ($first:literal, $second:literal, $third:literal) => {
            a = a.wrapping_sub(b).wrapping_sub(c) ^ (c >> $first);
            b = b.wrapping_sub(c).wrapping_sub(a) ^ (a << $second);
            c = c.wrapping_sub(a).wrapping_sub(b) ^ (b >> $third);
        };
    }
    round!(13, 8, 13);
    round!(12, 16, 5);
    round!(3, 10, 15);
    (state[i], state[j], state[k]) = (a, b, c);
}

// CRUSH's state consists of the result, two constant words and the inputs. These are their positions.
const OUT: usize = 0;
const X: usize = 1;
const Y: usize = 2;
const A: usize = 3;
const B: usize = 4;
const C: usize = 5;

#[inline(always)]
fn initial_state(a: u32, b: u32, c: u32) -> [u32; 6] {
    [1_315_423_911 ^ a ^ b ^ c, 231_232, 1232, a, b, c]
}

/// CRUSH's hash of two words.
pub(crate) fn hash2(a: u32, b: u32) -> u32 {
    let mut state = initial_state(a, b, 0);
    for [first, second] in [[A, B], [X, A], [B, Y]] {
        mix(&mut state, [first, second, OUT]);
    }
    state[OUT]
}

/// CRUSH's hash of three words.
#[inline]
pub(crate) fn hash3(a: u32, b: u32, c: u32) -> u32 {
    let mut state = initial_state(a, b, c);
    for [first, second] in [[A, B], [C, X], [Y, A], [B, X], [Y, C]] {
        mix(&mut state, [first, second, OUT]);
    }
    state[OUT]
}

/// `lookup2` with the initial value 0, which Ceph calls rjenkins, of the concatenation of `parts`.
pub(crate) fn hash_bytes(parts: &[&[u8]]) -> u32 {
    const GOLDEN_RATIO: u32 = 0x9e37_79b9;
    fn absorb(state: &mut [u32; 3], block: &[u8; 12]) {
        for (word, bytes) in state.iter_mut().zip(block.chunks_exact(4)) {
            *word = word.wrapping_add(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
        }
        mix(state, [0, 1, 2]);
    }

    let mut state = [GOLDEN_RATIO, GOLDEN_RATIO, 0];
    let (mut block, mut filled, mut total) = ([0; 12], 0, 0_u32);
    for mut part in parts.iter().copied() {
        total = total.wrapping_add(part.len() as u32);
        while let Some((head, rest)) = part.split_at_checked(block.len() - filled) {
            block[filled..].copy_from_slice(head);
            absorb(&mut state, &block);
            (part, filled) = (rest, 0);
        }
        block[filled..filled + part.len()].copy_from_slice(part);
        filled += part.len();
    }
    // The last block is padded with zeros. Its third word is shifted by one byte to make room for the length.
    block[filled..].fill(0);
    block[8..].rotate_right(1);
    state[2] = state[2].wrapping_add(total);
    absorb(&mut state, &block);
    state[2]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn hashing_several_parts_equals_hashing_their_concatenation(parts: [Vec<u8>; 3]) {
            prop_assert_eq!(hash_bytes(&[&parts[0], &parts[1], &parts[2]]), hash_bytes(&[&parts.concat()]));
        }
    }
}
