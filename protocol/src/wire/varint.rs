//! Unsigned LEB128 numbers, as postcard writes them, for the lists that are too hot to go through serde.

/// Writes a number, a byte at a time. Bytes that were just put on the stack are slow to copy as a block.
#[inline]
pub(super) fn write(mut value: u64, mut put: impl FnMut(u8)) {
    while value >= 0x80 {
        put(value as u8 | 0x80);
        value >>= 7;
    }
    put(value as u8);
}

/// Appends a number that usually has more than 56 bits, such as the id of a call.
#[inline]
pub(super) fn append_long(mut value: u64, bytes: &mut Vec<u8>) {
    if value >> 56 != 0 {
        let continued = split_groups(value) | 0x8080_8080_8080_8080;
        bytes.extend_from_slice(&continued.to_le_bytes());
        value >>= 56;
    }
    write(value, |byte| bytes.push(byte));
}

/// Spreads the lowest 56 bits over eight bytes, and leaves the highest bit of each clear.
#[inline]
fn split_groups(value: u64) -> u64 {
    let halves = value & 0x0fff_ffff | (value & 0x00ff_ffff_f000_0000) << 4;
    let pairs = halves & 0x0000_3fff_0000_3fff | (halves & 0x0fff_c000_0fff_c000) << 2;
    pairs & 0x007f_007f_007f_007f | (pairs & 0x3f80_3f80_3f80_3f80) << 1
}

/// Takes a number off the front; `None` if it is cut short or above 64 bits.
#[inline]
pub(super) fn take(rest: &mut &[u8]) -> Option<u64> {
    match **rest {
        [low @ ..0x80, ref tail @ ..] => {
            *rest = tail;
            Some(u64::from(low))
        }
        [low, high @ ..0x80, ref tail @ ..] => {
            *rest = tail;
            Some(u64::from(low & 0x7f) | u64::from(high) << 7)
        }
        _ => {
            // A call with `rest` itself would keep it out of the registers on the short paths too.
            let mut long = *rest;
            let value = take_long(&mut long);
            *rest = long;
            value
        }
    }
}

#[inline(never)]
fn take_long(rest: &mut &[u8]) -> Option<u64> {
    let Some(word) = rest.first_chunk().copied().map(u64::from_le_bytes) else {
        return take_bytewise(rest, 0, 0);
    };
    // The id of every call is this long, so its first eight bytes are decoded together.
    let last_bytes = !word & 0x8080_8080_8080_8080;
    if last_bytes == 0 {
        return take_bytewise(rest, 8, join_groups(word));
    }
    let last_bit = last_bytes.trailing_zeros();
    *rest = &rest[last_bit as usize / 8 + 1..];
    Some(join_groups(word & u64::MAX >> (63 - last_bit)))
}

/// Removes the highest bit of each byte.
fn join_groups(word: u64) -> u64 {
    let pairs = word & 0x007f_007f_007f_007f | (word & 0x7f00_7f00_7f00_7f00) >> 1;
    let halves = pairs & 0x0000_3fff_0000_3fff | (pairs & 0x3fff_0000_3fff_0000) >> 2;
    halves & 0x0fff_ffff | (halves & 0x0fff_ffff_0000_0000) >> 4
}

/// Continues at the byte `first`, with the `value` of those before it.
#[inline]
fn take_bytewise(rest: &mut &[u8], first: usize, mut value: u64) -> Option<u64> {
    for index in first..=LAST_BYTE {
        let byte = *rest.get(index)?;
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            *rest = &rest[index + 1..];
            return (index < LAST_BYTE || byte <= 1).then_some(value);
        }
    }
    None
}

/// The byte that has the 64th bit.
const LAST_BYTE: usize = 9;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_number_above_64_bits_is_refused() {
        let ending_in = |last: u8| [&[0xff; LAST_BYTE][..], &[last, 0]].concat();
        assert_eq!(take(&mut &ending_in(1)[..]), Some(u64::MAX));
        assert_eq!(take(&mut &ending_in(2)[..]), None);
        assert_eq!(take(&mut &ending_in(0x81)[..]), None);
    }

    proptest! {
        #[test]
        fn a_long_number_is_written_like_any_other(number: u64, shift in 0..12) {
            let mut appended = Vec::new();
            append_long(number >> shift, &mut appended);
            prop_assert_eq!(appended, postcard::to_vec(&(number >> shift))?);
        }

        #[test]
        fn it_agrees_with_postcard(number: u64, shift in 0..64, bytes in vec(any::<u8>(), 0..12)) {
            let number = number >> shift;
            let mut written = Vec::new();
            write(number, |byte| written.push(byte));
            prop_assert_eq!(take(&mut &written[..]), Some(number));
            let followed = [&written[..], &bytes].concat();
            let mut rest = &followed[..];
            prop_assert_eq!((take(&mut rest), rest), (Some(number), &bytes[..]));
            prop_assert_eq!(written, postcard::to_vec(&number)?);
            let mut rest = &bytes[..];
            let taken = take(&mut rest).map(|number| (number, rest));
            prop_assert_eq!(taken, postcard::take_from_bytes(&bytes).ok());
        }
    }
}
