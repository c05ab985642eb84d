//! Reads the header with which another cluster marks its requests as replication.

use flotilla_oci::ErrorCode;
use flotilla_service::Caller;
use flotilla_state::Arrival;
use http::{HeaderMap, StatusCode};

use super::OciError;
use crate::AppState;

/// The header's value is the sender's `ACCOUNT/REGION`.
const REPLICA_OF: &str = "flotilla-replica-of";

const MAX_REGION_BYTES: usize = 64;

/// Returns the sender that the request's header names, if it has one.
///
/// # Errors
/// Fails if the header is malformed, or if the caller's key does not stand for that account. An ordinary key would
/// bypass the registry policy, and its images would travel on.
pub(super) fn sender(app: &AppState, caller: &Caller, headers: &HeaderMap) -> Result<Option<Arrival>, OciError> {
    // An anonymous caller gets the usual challenge, because a sender signs in only after that.
    let Some(value) = headers.get(REPLICA_OF).filter(|_| !caller.principal.is_anonymous()) else { return Ok(None) };
    let Some((account, region)) = value.to_str().ok().and_then(parse) else {
        let text = format!("{REPLICA_OF} must be ACCOUNT/REGION, such as 111111111111/eu-west-1");
        return Err(OciError::new(StatusCode::BAD_REQUEST, ErrorCode::Unsupported, text));
    };
    if app.services.access.other_account(caller) == Some(account) {
        return Ok(Some(Arrival::Replica { account_id: account.to_owned(), region: region.to_owned() }));
    }
    let text = match account == app.account_id() {
        true => format!("both clusters have the account {account}; replication needs a different cluster.account_id"),
        false => format!(
            "replication needs a key for the sending account: run `flotilla key create --for-account {account}` on \
             the receiving cluster"
        ),
    };
    Err(OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, text))
}

fn parse(text: &str) -> Option<(&str, &str)> {
    let (account, region) = text.split_once('/')?;
    let is_letter = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
    let is_region = (1..=MAX_REGION_BYTES).contains(&region.len()) && region.bytes().all(is_letter);
    (flotilla_aws::arn::is_account(account) && is_region).then_some((account, region))
}
