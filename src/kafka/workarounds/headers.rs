//! Reads the headers of a record that any producer may have written.
//!
//! A broker accepts a header name that is not UTF-8. The `rdkafka` crate panics on one, hence the `unsafe` code.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::ptr::{null, null_mut};

use rdkafka::bindings;
use rdkafka::message::BorrowedMessage;
use rdkafka::types::RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR;

/// Returns the name and the value of each header. A name that is not UTF-8 becomes U+FFFD.
pub(crate) fn headers_of<'a>(
    message: &'a BorrowedMessage<'_>,
) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> {
    let mut headers = null_mut();
    // SAFETY: the message is valid while it is borrowed, and owns the list that the call returns.
    let count = unsafe {
        match bindings::rd_kafka_message_headers(message.ptr(), &raw mut headers) {
            NO_ERROR => bindings::rd_kafka_header_cnt(headers),
            _ => 0,
        }
    };
    (0..count).map(move |index| {
        let (mut name, mut value, mut length) = (null(), null(), 0);
        // SAFETY: the call fails only for an index past the end. It returns a NUL-terminated name, and either null
        // or a value of that length. Both belong to the message, which is borrowed for `'a`.
        unsafe {
            bindings::rd_kafka_header_get_all(
                headers,
                index,
                &raw mut name,
                &raw mut value,
                &raw mut length,
            );
            (
                CStr::from_ptr(name).to_str().unwrap_or("\u{FFFD}"),
                (!value.is_null()).then(|| std::slice::from_raw_parts(value.cast::<u8>(), length)),
            )
        }
    })
}
