//! Bounds the name that a client gives its session.

use twox_hash::XxHash3_128;

const MAX_NAME_BYTES: usize = 256;

/// Hashes a name unless it is short printable ASCII, because routers store and display names.
/// Returns `None` for an empty name.
pub(crate) fn normalize_name(name: &[u8]) -> Option<String> {
    let is_printable = |byte: &u8| matches!(byte, b' '..=b'~');
    if name.is_empty() {
        None
    } else if name.len() <= MAX_NAME_BYTES && name.iter().all(is_printable) {
        Some(String::from_utf8_lossy(name).into_owned())
    } else {
        Some(format!("{:032x}", XxHash3_128::oneshot(name)))
    }
}
