//! Queues pushed images for signing, and stores their signatures.
//!
//! Invariants:
//! - A client's push of an image leaves a record for each profile that the rules name when the push is applied.
//! - An image is in the queue exactly while one of its records waits.
//! - Signatures are stored only by the operation that ends their record's wait.
//! - An unreadable signature is deleted only by the operation that stores its replacement, made with the same key.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::{
    Quota, Refusal,
    document::{DocumentId, DocumentType, Signing, SigningProfile},
};

use super::{Applier, OpError, deletion::Reach};
use crate::{
    FinishSigning, Outcome, PushImage, SigningCounts, SigningFailure, SigningPermission, SigningRecord, SigningRequest,
    SigningState,
    format::{KEY_SIGNING_COUNTS, META, SIGNING_QUEUE, SIGNINGS, digest_key, empty_row},
};

impl Applier<'_, '_> {
    /// Stores an image that a client pushed, and queues it for the profiles of the matching rules.
    ///
    /// The push is refused with [`Refusal::Moved`] if its node did not know a rule or a profile, and so has not judged
    /// the pusher's permission. That node has caught up once it has the reply, and proposes the push again.
    pub(super) fn push_and_sign(
        &mut self,
        push: PushImage,
        request: Option<&SigningRequest>,
    ) -> Result<Outcome, OpError> {
        let (name, digest) = (push.repository.clone(), push.digest);
        let rules = if self.meta.signs_images() { self.stored_document::<Signing>("")? } else { None };
        let arns = rules.as_ref().map(|rules| rules.profiles_of(&name)).unwrap_or_default();
        let wanted: Vec<_> = match request {
            None if !arns.is_empty() => return Err(Refusal::Moved.into()),
            None | Some(SigningRequest::Metadata) => Vec::new(),
            Some(SigningRequest::Judged(permissions) | SigningRequest::Renewing { permissions, .. }) => {
                arns.into_iter().map(|arn| self.new_signing(arn, permissions)).collect::<Result<_, _>>()?
            }
        };
        let outcome = self.push_image(push, None)?;
        let unreadable = match request {
            Some(SigningRequest::Renewing { unreadable, .. }) => &unreadable[..],
            _ => &[],
        };
        let mut seen = BTreeSet::new();
        for record in wanted.into_iter().filter(|record| seen.insert(record.profile.clone())) {
            self.begin_signing(&name, &digest, record, unreadable)?;
        }
        Ok(outcome)
    }

    /// Returns the record that a push gives an image which the profile has not signed.
    fn new_signing(&self, arn: &str, permissions: &[SigningPermission]) -> Result<SigningRecord, OpError> {
        let name = SigningProfile::name_in(arn, &self.tables().settings()?.account_id).unwrap_or(arn);
        let profile = self.stored_document::<SigningProfile>(name)?;
        let state = match SigningFailure::unless_active(profile.as_ref()) {
            Err(failure) => SigningState::Failed(failure),
            Ok(profile) => match permissions.iter().find(|it| it.profile == name && it.version == profile.version) {
                None => return Err(Refusal::Moved.into()),
                Some(permission) if permission.is_allowed => SigningState::Waiting,
                Some(_) => SigningState::Failed(SigningFailure::Denied { principal: self.by.0.clone() }),
            },
        };
        Ok(SigningRecord {
            profile_arn: arn.to_owned(),
            profile: name.to_owned(),
            version: profile.map(|profile| profile.version).unwrap_or_default(),
            state,
            signatures: Vec::new(),
            superseded: Vec::new(),
        })
    }

    /// Stores a new record, unless the same version of the profile has signed the image or is about to.
    /// Signatures that are `unreadable` count as missing.
    fn begin_signing(
        &mut self,
        name: &Name,
        digest: &Digest,
        mut new: SigningRecord,
        unreadable: &[Digest],
    ) -> Result<(), StoreError> {
        let statuses = self.tables().signing_statuses(name, digest)?;
        if let Some(mut old) = statuses.into_iter().find(|old| old.profile == new.profile) {
            if new.state == SigningState::Waiting && old.signatures.iter().any(|it| unreadable.contains(it)) {
                old.state = SigningState::Failed(SigningFailure::SignatureDeleted);
            }
            let is_same_key = old.version == new.version || new.version.is_empty();
            if is_same_key && (old.state == new.state || !matches!(old.state, SigningState::Failed(_))) {
                return Ok(());
            }
            new.superseded = old.superseded;
            match is_same_key {
                true => (new.signatures, new.version) = (old.signatures, old.version),
                false => self.supersede(name, &mut new, old.signatures)?,
            }
        }
        self.put_signing(name, digest, new)
    }

    /// Ends an image's wait for a profile, with its signatures or with a failure.
    pub(super) fn finish_signing(&mut self, finish: FinishSigning, unreadable: &[Digest]) -> Result<Outcome, OpError> {
        let FinishSigning { repository: name, incarnation, digest, profile, version, result } = finish;
        self.check_incarnation(&name, incarnation)?;
        let is_awaited =
            |it: &SigningRecord| it.profile == profile && it.version == version && it.state == SigningState::Waiting;
        let records = self.tables().signing_records(&name, &digest)?;
        let mut record = records.into_iter().find(is_awaited).ok_or(Refusal::Moved)?;
        record.state = match result {
            Err(failure) => SigningState::Failed(failure),
            Ok(manifests) => {
                let stored = self.stored_document::<SigningProfile>(&profile)?;
                if !SigningFailure::unless_active(stored.as_ref()).is_ok_and(|stored| stored.version == version) {
                    return Err(Refusal::Moved.into());
                }
                self.store_signatures(&name, incarnation, &digest, &mut record, manifests, unreadable)?;
                SigningState::Complete
            }
        };
        self.put_signing(&name, &digest, record)?;
        Ok(Outcome::Done)
    }

    /// Stores the signatures of the formats that the record lacks or has only in `unreadable`: all of them, or none.
    fn store_signatures(
        &mut self,
        name: &Name,
        incarnation: u64,
        image: &Digest,
        record: &mut SigningRecord,
        manifests: Vec<(Digest, Bytes)>,
        unreadable: &[Digest],
    ) -> Result<(), OpError> {
        let present = self.tables().present_signatures(name, image, record)?;
        let (replaced, kept): (Vec<_>, Vec<_>) = present.into_iter().partition(|it| unreadable.contains(it));
        let images = self.tables().pushed_images(name)?.saturating_sub(replaced.len() as u64);
        let mut formats = BTreeSet::new();
        for signature in &kept {
            formats.extend(self.tables().image(name, signature)?.map(|signature| signature.artifact_type));
        }
        let (mut pushes, mut blobs) = (Vec::new(), BTreeSet::new());
        for (digest, bytes) in manifests {
            let len = ByteLen(bytes.len() as u64);
            let bytes = self.resolve_manifest_bytes(&digest, len, Some(&bytes))?;
            let is_of_image = |it: &Manifest| it.subject.as_ref().is_some_and(|subject| subject.digest == *image);
            let manifest = Manifest::parse(None, &bytes).ok().filter(is_of_image);
            let manifest = manifest.ok_or(Refusal::BadManifest(digest))?;
            if !formats.insert(manifest.artifact_type.clone()) {
                continue;
            }
            self.check_content(name, &manifest)?;
            self.check_quota(Quota::PushedImages, images + pushes.len() as u64)?;
            blobs.extend(self.counted_blobs(name, &manifest)?);
            let (repository, media_type, bytes) = (name.clone(), manifest.media_type, Some(bytes));
            pushes.push(PushImage { repository, incarnation, tag: None, digest, media_type, len, bytes });
        }
        self.check_byte_limits(name, || self.with_sizes(blobs.iter().copied()))?;

        // They would fail every copy and backup of the image. A remote can read its own, and needs them until the new
        // ones arrive.
        for signature in &replaced {
            self.delete_by_digest(name, signature, Reach::Here)?;
        }
        let former = std::mem::replace(&mut record.signatures, kept);
        for push in pushes {
            record.signatures.push(push.digest);
            self.push_image(push, None)?;
        }
        self.supersede(name, record, former)?;
        // The leader may be in another region than the image, which must not lose its signatures with that region.
        let homes = self.homes_of_image(name, *image)?;
        for blob in &blobs {
            self.change_blob(blob, |blob| homes.iter().for_each(|home| blob.add_home(home)))?;
        }
        Ok(())
    }

    /// Returns the regions that keep the image's config. An index has those of its first image.
    fn homes_of_image(&self, name: &Name, mut digest: Digest) -> Result<Vec<String>, StoreError> {
        while let Some(image) = self.tables().image(name, &digest)? {
            let manifest = self.stored_manifest(&image)?;
            if let Some(config) = manifest.blobs.first() {
                return Ok(self.tables().blob(&config.digest)?.map(|blob| blob.homes).unwrap_or_default());
            }
            let Some(child) = manifest.children.first() else { break };
            digest = child.digest;
        }
        Ok(Vec::new())
    }

    /// Adds `former` to the record's superseded signatures, and drops those that are gone for good.
    fn supersede(&self, name: &Name, record: &mut SigningRecord, former: Vec<Digest>) -> Result<(), StoreError> {
        for signature in [std::mem::take(&mut record.superseded), former].concat() {
            if !record.signatures.contains(&signature) && self.is_stored_or_restorable(name, &signature)? {
                record.superseded.push(signature);
            }
        }
        Ok(())
    }

    /// Takes a deleted image out of the queue. Its records stay for as long as it can be restored.
    pub(super) fn forget_signings(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        if !self.meta.signs_images() || self.tables().image(name, digest)?.is_some() {
            return Ok(());
        }
        let mut records = match self.is_stored_or_restorable(name, digest)? {
            true => self.tables().signing_records(name, digest)?,
            false => Vec::new(),
        };
        for record in records.iter_mut().filter(|record| record.state == SigningState::Waiting) {
            record.state = SigningState::Failed(SigningFailure::ImageDeleted);
        }
        self.put_signings(name, digest, &records)
    }

    fn is_stored_or_restorable(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.tables().image(name, digest)?.is_some() || self.tables().deleted_image(name, digest)?.is_some())
    }

    /// Adds or replaces the image's record for one profile, and counts its result.
    fn put_signing(&mut self, name: &Name, digest: &Digest, record: SigningRecord) -> Result<(), StoreError> {
        self.count_signing(|counts| match record.state {
            SigningState::Waiting => {}
            SigningState::Complete => counts.signed += 1,
            SigningState::Failed(_) => counts.failed += 1,
        })?;
        let mut records = self.tables().signing_records(name, digest)?;
        records.retain(|other| other.profile != record.profile);
        records.insert(records.partition_point(|other| other.profile < record.profile), record);
        self.put_signings(name, digest, &records)
    }

    /// Writes an image's records. All writes must go through here, to keep the queue and its length consistent.
    fn put_signings(&mut self, name: &Name, digest: &Digest, records: &[SigningRecord]) -> Result<(), StoreError> {
        let (key, waits) = (digest_key(name, digest), records.iter().any(|it| it.state == SigningState::Waiting));
        if waits != self.tables().is_being_signed(name, digest)? {
            self.overlay.write(SIGNING_QUEUE, key.clone(), waits.then(empty_row))?;
            let change = if waits { 1 } else { -1 };
            self.count_signing(|counts| counts.waiting = counts.waiting.saturating_add_signed(change))?;
        }
        if records.is_empty() { self.remove(SIGNINGS, key) } else { self.put(SIGNINGS, key, &records) }
    }

    fn count_signing(&mut self, change: impl FnOnce(&mut SigningCounts)) -> Result<(), StoreError> {
        let mut counts = self.tables().signing_counts()?;
        change(&mut counts);
        self.put(META, KEY_SIGNING_COUNTS.to_vec(), &counts)
    }

    fn stored_document<T: DocumentType + Clone>(&self, name: &str) -> Result<Option<T>, StoreError> {
        let record = self.tables().document(&DocumentId::of::<T>(name))?;
        Ok(record.and_then(|record| T::of(&record.document).cloned()))
    }
}
