//! Percent-encoding as AWS has it (RFC 3986): everything but letters, digits and `-._~`, in capitals.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(crate) fn encode(out: &mut String, bytes: &[u8]) {
    out.extend(percent_encode(bytes, ESCAPED));
}

/// What is no encoding stands for itself.
pub(crate) fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}
