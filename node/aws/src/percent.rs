//! Percent-encoding as AWS uses it (RFC 3986). Every byte except letters, digits and `-._~` is encoded, with upper-case
//! hex digits.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(crate) fn encode(out: &mut String, bytes: &[u8]) {
    out.extend(percent_encode(bytes, ESCAPED));
}

/// Decodes percent escapes. A `%` that does not start a valid escape is kept as it is.
pub(crate) fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}
