//! Decides at a push which profiles may sign the image. The permission cannot be judged later, because the pusher's
//! session may have ended by then.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Manifest};
use flotilla_registry::document::{Signing, SigningProfile};
use flotilla_state::{PushImage, SigningPermission, SigningRequest, SigningState};

use super::Push;
use crate::{Caller, gates::is_attachment};

impl Push {
    /// Judges a client's push by this node's view. Returns `None` if no signing rule matches the repository.
    pub(super) fn signing_request(
        &self,
        caller: &Caller,
        push: &PushImage,
        bytes: &[u8],
        unreadable_signatures: &[Digest],
    ) -> Result<Option<SigningRequest>, StoreError> {
        let view = self.view.load();
        let rules = view.documents.only::<Signing>().filter(|_| view.meta.signs_images());
        let arns = rules.map(|rules| rules.profiles_of(&push.repository)).unwrap_or_default();
        if arns.is_empty() {
            return Ok(None);
        }
        // A gate exempts nothing under an ordinary tag, so even an attachment needs a signature there.
        if push.tag.iter().all(|tag| tag.subject().is_some())
            && let Ok(manifest) = Manifest::parse(Some(&push.media_type.0), bytes)
            && is_attachment(view.tables(), &push.repository, (&manifest, bytes), push.tag.is_some())?
        {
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
        Ok(Some(match unreadable_signatures.is_empty() || !view.meta.renews_signatures() {
            true => SigningRequest::Judged(permissions),
            false => SigningRequest::Renewing { permissions, unreadable: unreadable_signatures.to_vec() },
        }))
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
