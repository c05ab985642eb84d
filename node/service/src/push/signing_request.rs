//! Decides at a push which profiles may sign the image. The permission cannot be judged later, because the pusher's
//! session may have ended by then.

use flotilla_base::store::StoreError;
use flotilla_oci::{MANIFEST_LIMIT, Manifest};
use flotilla_registry::document::{Signing, SigningProfile};
use flotilla_signature::is_metadata;
use flotilla_state::{PushImage, SigningPermission, SigningRequest, SigningState, Tables};

use super::Push;
use crate::Caller;

impl Push {
    /// Judges a client's push by this node's view. Returns `None` if no signing rule matches the repository.
    pub(super) fn signing_request(
        &self,
        caller: &Caller,
        push: &PushImage,
        bytes: &[u8],
    ) -> Result<Option<SigningRequest>, StoreError> {
        let view = self.view.load();
        let rules = view.documents.only::<Signing>().filter(|_| view.meta.signs_images());
        let arns = rules.map(|rules| rules.profiles_of(&push.repository)).unwrap_or_default();
        if arns.is_empty() {
            return Ok(None);
        }
        // A gate exempts nothing under an ordinary tag, so even metadata needs a signature there.
        let has_ordinary_tag = push.tag.as_ref().is_some_and(|tag| tag.subject().is_none());
        if !has_ordinary_tag && (is_metadata(bytes) || is_index_of_attachments(view.tables(), push, bytes)?) {
            return Ok(Some(SigningRequest::Metadata));
        }
        let engine = self.access.policy_engine();
        let (authorizer, mut permissions) = (engine.authorizer(caller)?, Vec::new());
        for name in arns.into_iter().filter_map(|arn| SigningProfile::name_in(arn, &view.settings.account_id)) {
            let Some(profile) = view.documents.get::<SigningProfile>(name) else { continue };
            let is_allowed = authorizer.may_sign_with(profile)?;
            permissions.push(SigningPermission {
                profile: name.to_owned(),
                version: profile.version.clone(),
                is_allowed,
            });
        }
        Ok(Some(SigningRequest::Judged(permissions)))
    }

    /// Logs the failed signings of an image that was just pushed, because the pusher's client does not see them.
    pub(super) fn log_signing_failures(&self, push: &PushImage) {
        let PushImage { repository, digest, .. } = push;
        for record in self.view.load().tables().signing_statuses(repository, digest).unwrap_or_default() {
            if let SigningState::Failed(failure) = record.state {
                tracing::warn!(%repository, %digest, profile = record.profile, ?failure, "an image cannot be signed");
            }
        }
    }
}

/// Returns whether the manifest is an index that lists only metadata, or the referrers of the image that its tag names.
fn is_index_of_attachments(tables: Tables<'_>, push: &PushImage, bytes: &[u8]) -> Result<bool, StoreError> {
    if !push.media_type.is_index() {
        return Ok(false);
    }
    let Ok(index) = Manifest::parse(Some(&push.media_type.0), bytes) else { return Ok(false) };
    let named = push.tag.as_ref().and_then(|tag| tag.subject());
    // An index can list one large child many times, so only this many bytes are parsed in all.
    let mut left = MANIFEST_LIMIT.0;
    for child in &index.children {
        let is_attachment = match tables.image(&push.repository, &child.digest)? {
            Some(image) if named.is_some() && image.subject.map(|it| it.short()) == named => true,
            Some(_) => tables.manifest_bytes(&child.digest)?.is_some_and(|bytes| {
                left = left.saturating_sub(bytes.len() as u64);
                left > 0 && is_metadata(&bytes)
            }),
            // Another node has just stored the child, so only the tag tells what the index is for.
            None => named.is_some(),
        };
        if !is_attachment {
            return Ok(false);
        }
    }
    Ok(true)
}
