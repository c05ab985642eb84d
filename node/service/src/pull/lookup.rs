//! Answers *lookups*: the reads with which a client prepares a push, a signature or a deletion.
//!
//! A lookup finds a stored image even if a gate or a block refuses it. Otherwise the image could be neither replaced
//! nor deleted. A lookup never returns the bytes of a blob.

use std::time::Duration;

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Manifest, Name, Reference};
use flotilla_registry::cache_rule::Target;
use flotilla_transfer::Availability;
use serde_json::Value;
use tokio::time::timeout;

use super::{Freshness, Pull, ServedManifest, alias::is_outage, failure::Failure};
use crate::{Permit, ServiceError};

/// How long the lookup of a push waits for the upstream.
const UPSTREAM_WAIT: Duration = Duration::from_secs(4);

/// The purpose of a lookup. Use it only for a caller who may change the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The client may be about to sign or tag an image, or to list it in an index. It finds no blocked image.
    Publishing,
    /// The client is about to delete an image. A failure of the upstream is an error, as in a pull.
    Subject,
    /// The client asks whether it must upload something. If the upstream fails, what is not stored counts as absent.
    Push,
    /// Like `Push`, but the client may also be pulling, so the upstream is asked for blobs too, and one copy of a blob
    /// is enough.
    PushOrPull,
}

impl Lookup {
    pub fn may_prepare_upload(self) -> bool {
        matches!(self, Self::Push | Self::PushOrPull)
    }
}

impl Pull {
    /// Looks up a manifest.
    ///
    /// # Errors
    /// As [`Pull::manifest`], with the exceptions that [`Lookup`] names. `Apart` or `Unavailable` if a push could not be
    /// acknowledged now.
    pub async fn look_up_manifest(
        &self,
        permit: Permit<'_>,
        target: &Target,
        reference: &Reference,
        lookup: Lookup,
    ) -> Result<ServedManifest, ServiceError> {
        let applied = self.context.view.load().applied;
        let found = self.find_manifest(permit, target, reference, lookup).await?;
        if lookup != Lookup::Push {
            return Ok(found);
        }
        // The client will skip its push and report success. So the answer must be current, and the earlier push must
        // have been acknowledged.
        self.context.proposer.barrier().await?;
        let has_changed = self.context.view.load().applied != applied;
        let found = if has_changed { self.find_manifest(permit, target, reference, lookup).await? } else { found };
        self.context.proposer.confirm_survival().await?;
        Ok(found)
    }

    async fn find_manifest(
        &self,
        permit: Permit<'_>,
        target: &Target,
        reference: &Reference,
        lookup: Lookup,
    ) -> Result<ServedManifest, ServiceError> {
        // An image that only the alias has must still be pushed to this repository.
        let target = &Target { alias: target.alias.clone().filter(|_| !lookup.may_prepare_upload()), ..target.clone() };
        let pulled = self.manifest_within(permit, target, reference, Duration::ZERO);
        let ignores_upstream = lookup.may_prepare_upload() && target.rule().is_some();
        let pulled = if ignores_upstream { timeout(UPSTREAM_WAIT, pulled).await.ok() } else { Some(pulled.await) };
        let refusal = match pulled {
            Some(Err(block @ ServiceError::Blocked { .. })) if lookup == Lookup::Publishing => return Err(block),
            Some(Err(refusal @ (ServiceError::Blocked { .. } | ServiceError::Gated(_)))) => Some(refusal),
            Some(Err(error))
                if ignores_upstream && (is_outage(&error) || matches!(error, ServiceError::Filtered { .. })) =>
            {
                None
            }
            Some(outcome) => return outcome,
            None => None,
        };
        self.context.servable.check_open(&target.repository).await?;
        self.context.check_isolated()?;
        match (self.stored_manifest(&target.repository, reference).await, refusal) {
            (Err(Failure::Absent), Some(refusal)) if !lookup.may_prepare_upload() => Err(refusal),
            (Ok(stored), Some(refusal)) if lookup == Lookup::Publishing && embeds_content(&stored.bytes) => {
                Err(refusal)
            }
            (stored, _) => stored.map_err(|failure| failure.into_manifest_error(&target.repository, reference)),
        }
    }

    async fn stored_manifest(&self, repository: &Name, reference: &Reference) -> Result<ServedManifest, Failure> {
        self.context.barrier().await?;
        let view = self.context.view.load();
        let digest = match reference {
            Reference::Digest(digest) => *digest,
            Reference::Tag(tag) => view.tables().tag(repository, tag)?.ok_or(Failure::Absent)?.digest,
        };
        if view.tables().archive(repository, &digest)?.is_some_and(|record| record.archived) {
            return Err(Failure::Absent);
        }
        self.manifests.stored_manifest(&view, repository, &digest, Freshness::Hit)
    }

    /// Returns the length of a blob that a push need not upload.
    ///
    /// # Errors
    /// `NoBlob` if the client must upload the blob. `Blocked` if the whole repository is blocked.
    pub async fn look_up_blob(
        &self,
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
        lookup: Lookup,
    ) -> Result<ByteLen, ServiceError> {
        let repository = &target.repository;

        self.context.check_isolated()?;
        self.context.servable.check_manifest(repository, None, None).await?;
        // Copies in another region count, because a client may check its upload there. The manifest brings them here.
        let wanted = if lookup == Lookup::Push { Availability::Redundant } else { Availability::Readable };
        let linked = self.context.servable.link(repository, digest)?;
        if let Some(len) = self.context.servable.stored_len(repository, digest, wanted).await? {
            return Ok(len);
        }
        let asks_upstream =
            lookup != Lookup::Push && self.context.servable.check_blob(repository, digest).await.is_ok();
        // The cached lengths are not used. The client will skip its upload, so the upstream must be working now.
        if let Some(origin) = target.origin.as_ref().filter(|_| asks_upstream) {
            let caller = permit.caller();
            if self.context.limits.charge_miss(&self.context.limits.payer(caller), false).is_ok()
                && let Ok(Ok(proof)) =
                    timeout(UPSTREAM_WAIT, self.context.transfer.prove(digest, origin, caller.priority().into())).await
                && let Some(len) = proof.len
            {
                return Ok(len);
            }
        }
        let len = match linked {
            Some(len) if self.context.servable.is_durable(digest)? => {
                let is_back = lookup != Lookup::Push && self.context.servable.wait_for_holder(digest).await?;
                (is_back || self.answers_as_pull(lookup).await?).then_some(len)
            }
            _ => {
                self.context.proposer.barrier().await?;
                self.context.servable.stored_len(repository, digest, wanted).await?
            }
        };
        len.ok_or_else(|| ServiceError::NoBlob { repository: repository.clone(), digest: *digest })
    }

    /// Returns whether a reachable node has every blob of a pushed image. A cached image counts as readable.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn is_readable(&self, _: Permit<'_>, target: &Target, digest: &Digest) -> Result<bool, ServiceError> {
        Ok(self.context.servable.is_readable(&target.repository, digest).await?)
    }

    /// Checks that a client may skip the whole push of an image that its lookup has found.
    ///
    /// # Errors
    /// As for a missing manifest, if a blob of the image cannot be read now. The client then pushes it again.
    pub async fn check_readable(
        &self,
        permit: Permit<'_>,
        target: &Target,
        (reference, digest): (&Reference, &Digest),
        lookup: Lookup,
    ) -> Result<(), ServiceError> {
        if self.is_readable(permit, target, digest).await?
            || lookup != Lookup::Push && self.context.servable.wait_for_holders(&target.repository, digest).await?
            || self.answers_as_pull(lookup).await?
        {
            return Ok(());
        }
        Err(Failure::Absent.into_manifest_error(&target.repository, reference))
    }

    /// Passes on an attachment that a client may be about to extend, which it cannot do without the earlier layers.
    ///
    /// # Errors
    /// As for a missing manifest, if those are all lost for good. The client then begins a new attachment.
    pub async fn unless_lost(
        &self,
        _: Permit<'_>,
        target: &Target,
        reference: &Reference,
        attachment: ServedManifest,
    ) -> Result<ServedManifest, ServiceError> {
        if let Ok(manifest) = Manifest::parse(None, &attachment.bytes)
            && self.context.servable.has_lost_all_layers(target, &manifest).await?
        {
            return Err(Failure::Absent.into_manifest_error(&target.repository, reference));
        }
        Ok(attachment)
    }

    /// Returns whether no layer of an attachment can be read now, and no upstream could send one.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn lacks_all_layers(
        &self,
        _: Permit<'_>,
        target: &Target,
        attachment: &ServedManifest,
    ) -> Result<bool, ServiceError> {
        let Ok(manifest) = Manifest::parse(None, &attachment.bytes) else { return Ok(false) };
        Ok(target.origin.is_none() && self.context.servable.lacks_all_layers(&manifest).await?)
    }

    /// Returns whether content with unreachable blobs still counts as present. That is so for a client that may be
    /// pulling, if this node could not accept their upload anyway.
    async fn answers_as_pull(&self, lookup: Lookup) -> Result<bool, ServiceError> {
        let proposer = &self.context.proposer;
        if lookup == Lookup::Push {
            return proposer.barrier().await.map(|_| false);
        }
        Ok(proposer.is_isolated() || proposer.barrier().await.is_err())
    }
}

/// Returns whether a manifest may hold the bytes of a layer or a child, so that a client would not have to ask for
/// them.
fn embeds_content(manifest: &[u8]) -> bool {
    let manifest: Value = serde_json::from_slice(manifest).unwrap_or_default();
    let parts = manifest.as_object().into_iter().flatten().filter_map(|(_, member)| member.as_array()).flatten();
    // oras embeds `{}` as the layer of an artifact without files. Clients in Go read a member in any case.
    parts.filter_map(Value::as_object).flatten().any(|(key, data)| key.eq_ignore_ascii_case("data") && data != "e30=")
}
