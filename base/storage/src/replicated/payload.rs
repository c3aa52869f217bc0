//! Lets guest data pass through a [frame](super::frame) without a copy. Use it as `#[serde(with = "payload")]` on a field of [`Bytes`];
//! the encoding stays that of `Bytes`. Not part of the API.
//!
//! Serde hands no context to a field, so the memory that may be shared lies in a thread-local for the length of one call.

use std::cell::RefCell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer};

/// Shorter data is copied. Sharing it would keep a much larger buffer alive.
pub(super) const SHARED_BYTES_MIN: usize = 32 << 10;

thread_local! {
    static WHOLE: RefCell<Option<Bytes>> = const { RefCell::new(None) };
}

/// Runs `call`, during which [`shared`] recognises the parts of `whole`.
pub(super) fn sharing<T>(whole: &Bytes, call: impl FnOnce() -> T) -> T {
    if whole.len() < SHARED_BYTES_MIN {
        return call();
    }
    let before = WHOLE.replace(Some(whole.clone()));
    let result = call();
    WHOLE.set(before);
    result
}

/// `part` without a copy, if it is long and lies in the memory that is being shared.
pub(super) fn shared(part: &[u8]) -> Option<Bytes> {
    if part.len() < SHARED_BYTES_MIN {
        return None;
    }
    WHOLE.with_borrow(|whole| {
        let whole = whole.as_ref().filter(|whole| whole.as_ptr_range().contains(&part.as_ptr()))?;
        Some(whole.slice_ref(part))
    })
}

/// # Errors
/// The serializer's.
pub fn serialize<S: Serializer>(data: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    sharing(data, || serializer.serialize_bytes(data))
}

/// # Errors
/// The deserializer's.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    if WHOLE.with_borrow(Option::is_none) {
        return Bytes::deserialize(deserializer);
    }
    let data = <&[u8]>::deserialize(deserializer)?;
    Ok(shared(data).unwrap_or_else(|| Bytes::copy_from_slice(data)))
}
