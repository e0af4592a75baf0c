//! The limits that bound the time, memory and stack that any value or schema can take.

/// The maximum size of a JSON text, and of its encoding.
pub const MAX_BYTES: usize = 64 << 20;

/// The maximum nesting of arrays and objects.
pub const MAX_DEPTH: usize = 100;

/// The maximum precision of a decimal, which is also that of a `numeric` column. A decimal's
/// `fixed` may have as many bytes.
pub(super) const MAX_DIGITS: usize = 1000;

/// Returns how many extra steps encoding `bytes` of JSON may take. A step is a byte that is read
/// again for another branch of a union, or a field or byte that a default supplies.
pub(super) fn steps_for(bytes: usize) -> usize {
    (16 << 20) + 64 * bytes
}

/// Returns the maximum size of the JSON for a datum of `bytes`. An array of nulls can claim any
/// length in a few bytes.
pub(super) fn decoded_bytes_for(bytes: usize) -> usize {
    (4 << 20) + bytes.saturating_mul(256).min(4 * MAX_BYTES)
}
