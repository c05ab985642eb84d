//! Counts the images that a search is about, and queues the scans of those that it cannot search.

use std::{mem::take, time::Duration};

use flotilla_aws::flotilla::ScanImagesOutput;
use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Prefix,
    access::Action,
    scan::{might_run, unscannable_type},
};
use flotilla_state::{MAX_SCANNED_IMAGES, Op, View};
use tokio::time::Instant;

use super::{
    READ_FINDINGS, Scans, missing_scanner,
    search::{Cursor, SearchPosition},
};
use crate::{Authorizer, Permit, ServiceError, Within};

const START_SCAN: Action = Action("ecr:StartImageScan");

/// Number of repositories or images that are examined before other tasks may run.
const PAGE_SIZE: usize = 256;

/// No images are added to a queue of this length. Scans cannot be cancelled, and this many take hours.
const MAX_QUEUED: u64 = 10_000;

/// One call stops queueing after this time.
const TIME_PER_CALL: Duration = Duration::from_secs(5);

/// A repository, and the last of its images that was examined.
pub type QueuePosition = (Name, Option<Digest>);

/// Returns whether a repository is below the prefix, or has it as its name, in any spelling.
pub(super) fn covers(view: &View, prefix: &Prefix, repository: &Name) -> bool {
    let is_covered = |name: &Name| prefix.rest(name).is_some() || prefix.as_str() == name.as_str();
    is_covered(repository) || view.rules.names_for_search(repository, prefix.as_str()).iter().any(is_covered)
}

pub(super) fn newest_database(view: &View) -> Result<Option<Timestamp>, StoreError> {
    Ok(view.tables().scanners()?.iter().filter_map(|(_, scanner)| scanner.database).max())
}

impl Scans {
    /// Adds up the images of the next repositories whose findings the caller may read, until `deadline`.
    pub(super) async fn count_images(
        &self,
        authorizer: &Authorizer<'_>,
        prefix: &Prefix,
        position: &mut SearchPosition,
        deadline: Instant,
    ) -> Result<(), StoreError> {
        let (view, reach) = (self.view.load(), authorizer.reach(READ_FINDINGS));
        while !position.repositories.has_ended() {
            let (mut candidates, mut visited) = (Vec::new(), 0);
            let last = view.repository_names.visit(position.repositories.after(), PAGE_SIZE, |name, summary| {
                let needed = if summary.policy.is_some() { Within::ByRepositoryPolicy } else { Within::Maybe };
                visited += 1;
                if summary.images > 0 && covers(&view, prefix, name) && reach.of_name(name.as_str()) >= needed {
                    candidates.push((name.clone(), summary.images));
                }
            });
            for (name, images) in candidates {
                if let Some(stored) = view.tables().repository(&name)?
                    && authorizer.is_allowed(READ_FINDINGS, &stored)?
                {
                    position.tally.total += images;
                }
            }
            position.repositories = last.filter(|_| visited == PAGE_SIZE).map_or(Cursor::End, Cursor::After);
            if position.repositories.has_ended() {
                position.tally.unstored = self.count_unstored(authorizer, prefix).await?;
                position.tally.total += position.tally.unstored;
            }
            // Below level 14, the state does not count images.
            position.tally.counted = position.repositories.has_ended() && view.meta.knows_teams();
            if Instant::now() > deadline {
                break;
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Queues the images that lack a successful scan, and with `includes_outdated` also those that were scanned with an
    /// older database. Returns the position at which the next call continues.
    ///
    /// # Errors
    /// `NotNow` if no node can scan, and `Unavailable` without a majority.
    pub async fn scan_unsearched(
        &self,
        permit: Permit<'_>,
        prefix: &Prefix,
        includes_outdated: bool,
        from: Option<QueuePosition>,
    ) -> Result<(ScanImagesOutput, Option<QueuePosition>), ServiceError> {
        self.wait_for_scanner().await;
        self.proposer.barrier().await?;
        let (view, authorizer, start) = (self.view.load(), self.policy.authorizer(permit.caller())?, Instant::now());
        if let Some(why) = missing_scanner(&view)? {
            return Err(ServiceError::NotNow(why));
        }
        let database = newest_database(&view)?.filter(|_| includes_outdated);
        let room = MAX_QUEUED.saturating_sub(view.tables().queued_scans()?);
        let following = |name: Option<&Name>| view.repository_names.page(name, 1).pop().map(|name| (name, None));
        let (mut next, mut done, mut batch) =
            (from.or_else(|| following(None)), ScanImagesOutput::default(), Vec::new());
        while let Some((name, after)) = next.take_if(|_| start.elapsed() < TIME_PER_CALL && !done.queue_full) {
            tokio::task::yield_now().await;
            next = following(Some(&name));
            let stored = if covers(&view, prefix, &name) { view.tables().repository(&name)? } else { None };
            let Some(stored) = stored else { continue };
            if !authorizer.is_allowed(START_SCAN, &stored)? {
                done.denied_repositories += u64::from(authorizer.is_allowed(READ_FINDINGS, &stored)?);
                continue;
            }
            let is_open = self.keys.check_repository(&name).await.is_ok();
            let images = view.tables().images(&name, after.as_ref(), PAGE_SIZE)?;
            if let Some(last) = images.get(PAGE_SIZE - 1) {
                next = Some((name.clone(), Some(last.digest)));
            }
            for image in images {
                if image.media_type.is_index() || !self.lacks_scan(&view, &name, &image.digest, database)? {
                    continue;
                }
                let Some(manifest) = view.tables().parsed_manifest(&image)? else { continue };
                if unscannable_type(&manifest).is_some() {
                    done.unscannable += u64::from(might_run(&manifest));
                } else if !is_open || view.tables().archive(&name, &image.digest)?.is_some_and(|it| it.archived) {
                    done.unscannable += 1;
                } else if done.queued == room {
                    done.queue_full = true;
                } else {
                    done.queued += 1;
                    batch.push((name.clone(), image.digest));
                }
                if batch.len() == MAX_SCANNED_IMAGES {
                    self.proposer.propose_without_key(permit, Op::RescanImages(take(&mut batch))).await?;
                }
            }
        }
        if !batch.is_empty() {
            self.proposer.propose_without_key(permit, Op::RescanImages(batch)).await?;
        }
        let next = next.filter(|_| !done.queue_full);
        Ok((done, next))
    }

    /// Returns whether an image has neither a queued scan, nor a successful one with an SBOM and at least `database`.
    fn lacks_scan(
        &self,
        view: &View,
        repository: &Name,
        digest: &Digest,
        database: Option<Timestamp>,
    ) -> Result<bool, StoreError> {
        let Some(scan) = view.tables().image_scan(repository, digest)? else { return Ok(true) };
        let result = view.tables().scan(digest)?.and_then(|record| record.result);
        let is_usable = result.filter(|_| scan.has_result && scan.failure.is_none()).is_some_and(|result| {
            (result.sbom().is_some() || self.awaits_sbom(&result)) && Some(result.database) >= database
        });
        Ok(scan.pending.is_none() && !is_usable)
    }
}
