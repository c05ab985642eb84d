//! Finds the indexes and tags that need an image at a remote. Most registries delete it without regard to them.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Manifest, Reference, Walk};
use flotilla_registry::replica::{InventoryQuery, ReceivedTag};
use flotilla_state::DeletionCause;
use flotilla_upstream::WriteRefusal;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{
    fault::Fault,
    inventory::{MAX_LOOKUPS, patiently, unfit_answer},
    sender::{Attempt, PRESENCE_TTL},
    tags::is_fallback,
};

/// Maximum number of children in all indexes of one repository.
const MAX_CHILDREN: usize = 400_000;

pub(super) struct Holders {
    read_at: Timestamp,
    /// Whether the remote has refused to list its tags.
    are_hidden: bool,
    /// For each manifest, its tags and the indexes that list it.
    of: BTreeMap<Digest, Vec<Reference>>,
}

impl Attempt<'_> {
    /// Fails if an index at the remote lists the image. With `spares_tags`, also fails if somebody else has tagged it.
    /// The answer covers everything that the remote had at the time `since`.
    pub(super) async fn check_unneeded(
        &self,
        image: &Digest,
        since: Timestamp,
        spares_tags: bool,
        cause: DeletionCause,
    ) -> Result<(), Fault> {
        let holders = match self.sender.holders.get(&self.there).filter(|known| known.read_at >= since) {
            Some(known) => known,
            None => {
                let read = Arc::new(self.read_holders().await?);
                self.sender.holders.put(self.there.clone(), read.clone(), PRESENCE_TTL);
                read
            }
        };
        if spares_tags && holders.are_hidden {
            // ECR and older clusters delete an image with its last tag, so the tag's deletion settles the question.
            let (view, to) = (self.sender.job.view.load(), &self.sender.remote.destination);
            let text = format!("{}@{image} may have other tags there, and ecr:ListImages is denied", self.there);
            return Err(match view.tables().awaits_untagging(to, self.here, image)? {
                true => Fault::new(None, text),
                false => Fault::refused(WriteRefusal::Rejected, text),
            });
        }
        for holder in holders.of.get(image).into_iter().flatten() {
            if let Some(tag) = holder.tag() {
                self.check_detached(image, tag.subject().and_then(|it| it.whole()), cause).await?;
            }
            let holds = match holder {
                Reference::Digest(_) => self.digest_there(holder).await?.is_some(),
                Reference::Tag(tag) => {
                    spares_tags
                        && !self.owes_deletion(image, Some(tag))?
                        && self.digest_there(holder).await? == Some(*image)
                }
            };
            if holds {
                return Err(Fault::refused(
                    WriteRefusal::Rejected,
                    format!("{holder} still needs {}@{image} there", self.there),
                ));
            }
        }
        Ok(())
    }

    /// Fails if this cluster has sent the image a tag that it has neither deleted nor moved. A restore or a promotion
    /// may have lost that tag here, so that the lifecycle rules did not see it.
    pub(super) async fn check_tags_are_known(&self, image: &Digest) -> Result<(), Fault> {
        let received: Vec<ReceivedTag> = self.ask(InventoryQuery::TagsOf(image.to_string())).await?;
        for ReceivedTag { tag, tagged_at } in received {
            let tag = tag.parse().map_err(|_| unfit_answer())?;
            let here = self.sender.job.view.load().tables().tag(self.here, &tag)?;
            if here.is_none_or(|record| record.moved_at < tagged_at) && !self.owes_deletion(image, Some(&tag))? {
                let text = format!("{tag} still needs {}@{image} there", self.there);
                return Err(Fault::refused(WriteRefusal::Rejected, text));
            }
        }
        Ok(())
    }

    /// Fails if the remote still has the subject of an expired attachment. An image that stays must stay signed.
    pub(super) async fn check_detached(
        &self,
        attachment: &Digest,
        subject: Option<Digest>,
        cause: DeletionCause,
    ) -> Result<(), Fault> {
        match subject.filter(|subject| cause == DeletionCause::Expiry && subject != attachment) {
            Some(subject) if self.digest_there(&Reference::Digest(subject)).await?.is_some() => Err(Fault::refused(
                WriteRefusal::Rejected,
                format!("{}@{subject} stays there with its attachments", self.there),
            )),
            _ => Ok(()),
        }
    }

    async fn read_holders(&self) -> Result<Holders, Fault> {
        let mut holders = Holders { read_at: self.sender.job.host.clock.now(), are_hidden: false, of: BTreeMap::new() };
        let mut tags = match self.writer.tags(&self.there).await {
            // ECR and older clusters may deny a writer the list. Both protect the children of their indexes.
            Err(error)
                if error.refusal() == Some(WriteRefusal::Denied) && error.to_string().contains("ecr:ListImages") =>
            {
                holders.are_hidden = true;
                Vec::new()
            }
            tags => tags?,
        };
        tags.retain(|tag| !is_fallback(tag));
        let heads = stream::iter(tags).map(|tag| async move {
            let tag = Reference::Tag(tag);
            match patiently(|| self.writer.head(&self.there, &tag)).await {
                // Harbor, which withholds manifests, also protects the children of its indexes.
                Err(fault) if fault.is_withheld() => Ok((tag, None)),
                head => head.map(|head| (tag, head)),
            }
        });
        let (mut heads, mut indexes, mut children) = (heads.buffer_unordered(MAX_LOOKUPS), Walk::default(), 0);
        let mut unnamed = Vec::new();
        while let Some((tag, head)) = heads.try_next().await? {
            let Some(head) = head else { continue };
            let Some(digest) = head.digest else {
                unnamed.push(tag);
                continue;
            };
            indexes.follow(head.media_type.is_none_or(|it| it.is_index()).then_some(digest));
            holders.of.entry(digest).or_default().push(tag);
        }
        for tag in unnamed {
            let Some(digest) = patiently(|| self.digest_there(&tag)).await? else { continue };
            indexes.follow([digest]);
            holders.of.entry(digest).or_default().push(tag);
        }
        while let Some(index) = indexes.next() {
            let Some(manifest) = patiently(|| self.index(index)).await? else { continue };
            children += manifest.children.len();
            if children > MAX_CHILDREN {
                return Err(Fault::refused(
                    WriteRefusal::Rejected,
                    format!("the indexes there have over {MAX_CHILDREN} children"),
                ));
            }
            for child in manifest.children {
                indexes.follow(child.media_type.is_index().then_some(child.digest));
                holders.of.entry(child.digest).or_default().push(Reference::Digest(index));
            }
        }
        Ok(holders)
    }

    /// Reads a manifest from this cluster if it can, because a GET counts as a pull at the remote.
    async fn index(&self, digest: Digest) -> Result<Option<Manifest>, Fault> {
        tokio::task::yield_now().await;
        let mut bytes = self.sender.job.view.load().tables().manifest_bytes(&digest)?;
        if bytes.is_none() {
            bytes = self.writer.manifest(&self.there, &Reference::Digest(digest)).await?.map(|found| found.bytes);
        }
        Ok(bytes.and_then(|bytes| Manifest::parse(None, &bytes).ok()))
    }
}
