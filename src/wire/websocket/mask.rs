//! Unmasks client frames in place (RFC 6455 §5.3).

/// The block size in bytes, which is wide enough for the compiler to vectorize.
const BLOCK: usize = 32;

/// Unmasks, or masks, a piece that begins `offset` bytes into its frame's payload.
pub fn unmask(payload: &mut [u8], mask: [u8; 4], offset: usize) {
    // Rotating an integer is one instruction, whereas rotating the array calls a general routine.
    let key = u32::from_be_bytes(mask).rotate_left(8 * (offset % mask.len()) as u32).to_be_bytes();
    let wide: [u8; BLOCK] = std::array::from_fn(|i| key[i % key.len()]);
    let (blocks, rest) = payload.as_chunks_mut::<BLOCK>();
    for block in blocks {
        for (byte, key) in block.iter_mut().zip(wide) {
            *byte ^= key;
        }
    }
    for (byte, key) in rest.iter_mut().zip(wide) {
        *byte ^= key;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unmasking_matches_the_rfc_example() {
        let mut payload = *b"\x7f\x9f\x4d\x51\x58";
        unmask(&mut payload, [0x37, 0xfa, 0x21, 0x3d], 0);
        assert_eq!(&payload, b"Hello");
    }

    proptest! {
        #[test]
        fn unmasking_in_pieces_matches_the_rfc_definition(
            payload in prop::collection::vec(any::<u8>(), 0..300), mask: [u8; 4], splits in prop::collection::vec(0_usize..300, 0..6)
        ) {
            let expected: Vec<u8> = payload.iter().enumerate().map(|(i, byte)| byte ^ mask[i % 4]).collect();
            let mut pieces = payload.clone();
            let mut splits: Vec<usize> = splits.into_iter().map(|split| split.min(payload.len())).collect();
            splits.extend([0, payload.len()]);
            splits.sort_unstable();
            for split in splits.windows(2) {
                unmask(&mut pieces[split[0]..split[1]], mask, split[0]);
            }
            prop_assert_eq!(pieces, expected);
        }
    }
}
