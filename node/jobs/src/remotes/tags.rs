//! Sets an image's tags at a remote, and maintains the *fallback tag* `sha256-<hex>`. Its index lists an image's
//! referrers at a registry without the referrers API (distribution spec 1.1, "Referrers Tag Schema").
//!
//! Invariant: a tag is written only under its lock, after a barrier, and while it has that value here. So an older
//! attempt never overwrites a newer value.

use flotilla_oci::{Digest, MediaType, Reference, Tag};
use flotilla_service::OutboundImage;
use flotilla_upstream::{Stored, WriteRefusal};
use serde_json::{Value, json};

use super::{
    fault::Fault,
    sender::{Attempt, Item},
};

impl Attempt<'_> {
    /// Stores a manifest under each of its tags that the rules let through. Returns `None` if it set no tag.
    pub(super) async fn put_tags(&self, digest: &Digest, image: &OutboundImage) -> Result<Option<Stored>, Fault> {
        let job = &self.sender.job;
        let tags = job.view.load().tables().tags_for(&self.sender.remote.destination, self.here, digest)?;
        // Each new tag queues the image again. Its other tags are then in place, and a write would cause events there.
        let may_be_set = tags.len() > 1 && image.manifest.subject.is_none();
        let (mut stored, mut is_there) = (None, false);
        for tag in tags {
            let _lock = self.sender.lock(&Item::Tag(self.there.clone(), tag.clone())).await?;
            if may_be_set && self.digest_there(&tag).await.is_ok_and(|found| found == Some(*digest)) {
                is_there = true;
                continue;
            }
            let subject = tag.subject().filter(|_| !tag.as_str().contains('.'));
            let listed = if subject.is_some() { self.entries(&tag).await? } else { None };
            job.confirm_leadership().await?;
            if job.view.load().tables().tag(self.here, &tag)?.is_none_or(|record| record.digest != *digest) {
                continue;
            }
            let media_type = &image.manifest.media_type;
            match self.writer.put_tag(&self.there, (&tag, digest), media_type, image.bytes.clone()).await {
                Ok(answer) => stored = Some(answer),
                Err(error) if error.refusal() == Some(WriteRefusal::ImmutableTag) => continue,
                Err(error) => return Err(error.into()),
            }
            // A client's own index has replaced ours, and may lack referrers that other clients have pushed.
            if let Some(mut listed) = listed.filter(|_| media_type.is_index()) {
                let view = job.view.load();
                let stored = |entry: &Value| view.tables().image(self.here, &digest_of(entry)?).ok().flatten();
                listed.retain(|entry| {
                    stored(entry).is_some_and(|referrer| referrer.subject.map(|it| it.short()) == subject)
                });
                self.add_entries(&tag, listed).await?;
            }
        }
        Ok(stored.or(is_there.then_some(Stored { knows_subject: false })))
    }

    /// Returns the digest that a tag names at the remote.
    pub(super) async fn digest_there(&self, tag: &Tag) -> Result<Option<Digest>, Fault> {
        let reference = Reference::Tag(tag.clone());
        match self.writer.head(&self.there, &reference).await?.map(|head| head.digest) {
            Some(None) => Ok(self.writer.manifest(&self.there, &reference).await?.map(|found| found.digest)),
            found => Ok(found.flatten()),
        }
    }

    /// Adds a referrer to the fallback tag of its subject.
    pub(super) async fn list_referrer(
        &self,
        subject: &Digest,
        digest: &Digest,
        image: &OutboundImage,
    ) -> Result<(), Fault> {
        let tag = subject.attachment_tag("");
        let _lock = self.sender.lock(&Item::Tag(self.there.clone(), tag.clone())).await?;
        self.add_entries(&tag, vec![entry_of(digest, image)]).await
    }

    /// Removes a referrer from the fallback tag of its subject.
    pub(super) async fn unlist_referrer(&self, subject: &Digest, digest: &Digest) -> Result<(), Fault> {
        let tag = subject.attachment_tag("");
        let _lock = self.sender.lock(&Item::Tag(self.there.clone(), tag.clone())).await?;
        let mut entries = self.entries(&tag).await?.unwrap_or_default();
        let before = entries.len();
        entries.retain(|entry| digest_of(entry) != Some(*digest));
        if entries.len() == before { Ok(()) } else { self.put_entries(&tag, entries).await }
    }

    async fn add_entries(&self, tag: &Tag, mut new: Vec<Value>) -> Result<(), Fault> {
        let Some(mut entries) = self.entries(tag).await? else {
            return Err(Fault::refused(WriteRefusal::Rejected, format!("the tag '{tag}' is no index there")));
        };
        new.retain(|new| !entries.iter().any(|entry| entry["digest"] == new["digest"]));
        if new.is_empty() {
            return Ok(());
        }
        entries.extend(new);
        self.put_entries(tag, entries).await
    }

    /// Returns the entries of a fallback tag, or `None` if the tag names something else than an index.
    async fn entries(&self, tag: &Tag) -> Result<Option<Vec<Value>>, Fault> {
        let Some(found) = self.writer.manifest(&self.there, &Reference::Tag(tag.clone())).await? else {
            return Ok(Some(Vec::new()));
        };
        let index: Value = serde_json::from_slice(&found.bytes).unwrap_or_default();
        Ok(index["manifests"].as_array().cloned())
    }

    async fn put_entries(&self, tag: &Tag, entries: Vec<Value>) -> Result<(), Fault> {
        self.sender.job.confirm_leadership().await?;
        let index = json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": entries});
        let (reference, media_type) = (Reference::Tag(tag.clone()), MediaType(MediaType::OCI_INDEX.to_owned()));
        self.writer.put_manifest(&self.there, &reference, &media_type, index.to_string().into()).await?;
        Ok(())
    }
}

fn digest_of(entry: &Value) -> Option<Digest> {
    entry["digest"].as_str()?.parse().ok()
}

/// Describes a referrer as the referrers API would.
fn entry_of(digest: &Digest, image: &OutboundImage) -> Value {
    let OutboundImage { bytes, manifest, .. } = image;
    let mut entry = json!({"mediaType": manifest.media_type.0, "digest": digest.to_string(), "size": bytes.len()});
    if let Some(artifact_type) = &manifest.artifact_type {
        entry["artifactType"] = artifact_type.0.as_str().into();
    }
    let parsed: Value = serde_json::from_slice(bytes).unwrap_or_default();
    if parsed["annotations"].is_object() {
        entry["annotations"] = parsed["annotations"].clone();
    }
    entry
}
