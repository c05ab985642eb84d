//! The additions to the distribution API with which another cluster replicates (`docs/design/remotes.md`).

use flotilla_oci::{ErrorCode, Name, Reference};
use flotilla_registry::replica::{InventoryQuery, MAX_INVENTORY_NAMES};
use flotilla_service::{Caller, Permit};
use flotilla_state::{Arrival, ImageDeletion, Spared};
use flotilla_upstream::{INVENTORY_HEADER, NOTE_HEADER, REPLICA_HEADER};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

use super::{OciError, json, pushes::WriteRequest};
use crate::{AppState, http::Body};

const MAX_REGION_BYTES: usize = 64;

/// Returns the sender that the request's header names, if it has one.
///
/// # Errors
/// Fails if the header is malformed, or if the caller's key does not stand for that account. An ordinary key would
/// bypass the registry policy, and its images would travel on.
pub(super) fn sender(app: &AppState, caller: &Caller, headers: &HeaderMap) -> Result<Option<Arrival>, OciError> {
    // An anonymous caller gets the usual challenge, because a sender signs in only after that.
    let Some(value) = headers.get(REPLICA_HEADER).filter(|_| !caller.principal.is_anonymous()) else { return Ok(None) };
    let Some((account, region)) = value.to_str().ok().and_then(parse) else {
        let text = format!("{REPLICA_HEADER} must be ACCOUNT/REGION, such as 111111111111/eu-west-1");
        return Err(bad_request(text));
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

pub(super) fn ping(app: &AppState) -> Response<Body> {
    let mut response = json(&serde_json::json!({}));
    if app.services.images.has_inventories() {
        response.headers_mut().insert(INVENTORY_HEADER, HeaderValue::from_static("1"));
    }
    response
}

impl WriteRequest<'_> {
    pub(super) fn note<T: DeserializeOwned>(&self) -> Result<Option<T>, OciError> {
        let note = self.head.headers.get(NOTE_HEADER).map(|note| serde_json::from_slice(note.as_bytes())).transpose();
        note.map_err(|error| bad_request(format!("{NOTE_HEADER} is invalid: {error}")))
    }

    pub(super) async fn inventory(
        &self,
        permit: Permit<'_>,
        name: &Name,
        body: Incoming,
    ) -> Result<Response<Body>, OciError> {
        let Some(Arrival::Replica { account_id, .. }) = &self.sender else {
            return Err(bad_request(
                "only a cluster that replicates into this one can ask for an inventory".to_owned(),
            ));
        };
        let bytes = self.read_json(body).await?;
        let invalid = || bad_request(format!("the body must ask about at most {MAX_INVENTORY_NAMES} valid names"));
        let images = &self.app.services.images;
        let answer = match serde_json::from_slice(&bytes) {
            Ok(InventoryQuery::Names(names)) if names.len() <= MAX_INVENTORY_NAMES => {
                let names: Vec<Reference> =
                    names.iter().map(|name| name.parse()).collect::<Result<_, _>>().map_err(|_| invalid())?;
                images.inventory(permit, name, account_id, &names).await.map(|it| serde_json::json!(it))
            }
            Ok(InventoryQuery::ReceivedAfter(after)) => {
                let after = after.map(|digest| digest.parse()).transpose().map_err(|_| invalid())?;
                images.received(permit, name, account_id, after).await.map(|it| serde_json::json!(it))
            }
            Ok(InventoryQuery::TagsOf(digest)) => {
                let digest = digest.parse().map_err(|_| invalid())?;
                images.received_tags(permit, name, account_id, &digest).await.map(|it| serde_json::json!(it))
            }
            _ => return Err(invalid()),
        };
        Ok(json(&answer.map_err(|error| self.service_error(&error))?))
    }

    /// Deletes an image or a tag. Returns `None` if a later push has made another cluster's deletion void, and fails if
    /// that cluster should try again later.
    pub(super) async fn delete_unless_spared(
        &self,
        permit: Permit<'_>,
        name: &Name,
        reference: &Reference,
    ) -> Result<Option<ImageDeletion>, OciError> {
        let (images, failed) = (&self.app.services.images, |error| self.service_error(&error));
        let (Some(Arrival::Replica { account_id, .. }), Some(removal)) = (&self.sender, self.note()?) else {
            return images.delete_reference(permit, name, reference).await.map(Some).map_err(failed);
        };
        match images.spares(permit, (name, reference), account_id, removal).await.map_err(failed)? {
            Some(Spared::Needed) => {
                let text = "this cluster runs or has tagged the image, or keeps its subject";
                Err(OciError::new(StatusCode::CONFLICT, ErrorCode::Denied, text))
            }
            Some(Spared::PushedSince) => Ok(None),
            None => {
                images.follow_deletion(permit, (name, reference), account_id, removal).await.map(Some).map_err(failed)
            }
        }
    }
}

fn bad_request(text: String) -> OciError {
    OciError::new(StatusCode::BAD_REQUEST, ErrorCode::Unsupported, text)
}
