//! Encrypted tokens that identify an upload or authorize a layer download. They are valid on every node, and are bound
//! to the principal they were issued to.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_oci::{Digest, Name};

use super::{Access, Scope, SignedIn};
use crate::{
    Caller, Permit, ServiceError,
    iam::token::{Body, Purpose},
};

const UPLOAD_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// Lifetime of a URL for downloading a layer. It is short, because anyone who has the URL can use it without signing
/// in.
const LAYER_TOKEN_TTL: Duration = Duration::from_secs(600);

/// How long an agent may take for one blob, once its caller's own token has expired.
const RESUME_TOKEN_TTL: Duration = Duration::from_secs(12 * 3600);

/// The contents of an upload id.
pub struct UploadClaims {
    pub node: NodeId,
    pub session: u128,
    /// Ties the upload to the repository as it was when the upload began. A repository gets a new incarnation number
    /// when it is deleted and created again, and the upload is then invalid.
    ///
    /// `None` if the upload id was issued below level 6.
    pub incarnation: Option<u64>,
}

impl Access {
    /// Issues the upload id for an upload by `caller` into `repository`.
    ///
    /// # Errors
    /// [`ServiceError::Unavailable`] if the cluster has not been created yet.
    pub fn upload_token(
        &self,
        caller: &Caller,
        repository: &Name,
        UploadClaims { node, session, incarnation }: UploadClaims,
    ) -> Result<String, ServiceError> {
        let repository = repository.clone();
        let body = match incarnation {
            Some(incarnation) => Body::BoundUpload { node, session, repository, incarnation },
            None => Body::Upload { node, session, repository },
        };
        Ok(self.issue(Purpose::Upload, principal_only(caller), UPLOAD_TOKEN_TTL, body)?.token)
    }

    /// Decrypts a token that [`Access::upload_token`] issued, and returns its contents. Returns `None` if the token is
    /// not valid for this caller and repository.
    pub fn open_upload(&self, caller: &Caller, repository: &Name, token: &str) -> Option<UploadClaims> {
        let claims = self.open_token(Purpose::Upload, token).ok()?;
        let (node, session, of, incarnation) = match claims.body {
            Body::Upload { node, session, repository } => (node, session, repository, None),
            Body::BoundUpload { node, session, repository, incarnation } => {
                (node, session, repository, Some(incarnation))
            }
            _ => return None,
        };
        (of == *repository && claims.principal == caller.principal).then_some(UploadClaims {
            node,
            session,
            incarnation,
        })
    }

    /// Issues a token that lets its bearer read one blob of `repository` with the caller's permissions. It expires
    /// after ten minutes, or earlier if the caller's key is revoked.
    ///
    /// # Errors
    /// [`ServiceError::Invalid`] for a caller without an access key.
    pub async fn layer_token(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<String, ServiceError> {
        let body = Body::Layer { repository: repository.clone(), digest: *digest };
        let signer = self.signer(permit.caller()).await?;
        Ok(self.issue(Purpose::Layer, signer, LAYER_TOKEN_TTL, body)?.token)
    }

    /// Returns the identity to which [`Access::layer_token`] issued this token, or `None` if the token is not valid for
    /// this blob. The identity's permissions still have to be checked.
    pub async fn sign_in_for_layer(&self, repository: &Name, digest: &Digest, token: &str) -> Option<SignedIn> {
        self.sign_in_for_blob(Purpose::Layer, repository, digest, token).await
    }

    /// Issues a token for one blob that outlasts the caller's own, as a running download does. Revoking the caller's
    /// key revokes it too. Returns `None` if the caller's credentials do not expire.
    pub fn resume_token(&self, caller: &SignedIn, repository: &Name, digest: &Digest) -> Option<String> {
        let lasting = caller.ends_at.map(|_| SignedIn { ends_at: None, ..caller.clone() })?;
        let body = Body::Layer { repository: repository.clone(), digest: *digest };
        Some(self.issue(Purpose::Resume, lasting, RESUME_TOKEN_TTL, body).ok()?.token)
    }

    /// Like [`Access::sign_in_for_layer`], for a token from [`Access::resume_token`].
    pub async fn sign_in_to_resume(&self, repository: &Name, digest: &Digest, token: &str) -> Option<SignedIn> {
        self.sign_in_for_blob(Purpose::Resume, repository, digest, token).await
    }

    async fn sign_in_for_blob(
        &self,
        purpose: Purpose,
        repository: &Name,
        digest: &Digest,
        token: &str,
    ) -> Option<SignedIn> {
        let claims = self.open_token(purpose, token).ok()?;
        let (session, body) = claims.body.split_session();
        let is_for_this_blob = body == Body::Layer { repository: repository.clone(), digest: *digest };
        let (principal, ends_at) = (claims.principal, Some(claims.expires_at));
        let signed_in = SignedIn { principal, scope: Scope::Everything, key: claims.key, session, ends_at };
        if is_for_this_blob { self.revalidate(signed_in).await.ok()? } else { None }
    }
}

fn principal_only(caller: &Caller) -> SignedIn {
    SignedIn { principal: caller.principal.clone(), ..SignedIn::anonymous(Scope::Everything) }
}
