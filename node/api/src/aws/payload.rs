//! The input of a call, which `protocol` extracts and `dispatch` decodes.

use bytes::Bytes;
use flotilla_aws::query;

/// An operation's input, not yet decoded.
pub(super) enum Payload {
    Json(Bytes),
    Query(query::Request),
}
