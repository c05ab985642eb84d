//! Identifies rules that have no names. Their positions shift when one is deleted, so a URL names a rule by its
//! content.

use serde::Serialize;

use super::prelude::*;

pub(super) fn fingerprint(rule: &impl Serialize) -> String {
    blake3::hash(&flotilla_aws::json::encode(rule)).to_hex()[..16].to_owned()
}

/// Finds the rule that the URL names.
pub(super) fn position(cx: &Context<'_>, rules: &[impl Serialize]) -> Result<usize, ApiError> {
    let gone = || ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "This rule has been changed or deleted meanwhile.");
    rules.iter().position(|rule| fingerprint(rule) == cx.query.get("rule")).ok_or_else(gone)
}
