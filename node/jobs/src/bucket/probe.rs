//! Checks that this node reaches the cluster's bucket, and that the bucket still has its objects. See
//! `docs/design/bucket.md#one-bucket`.

use std::cmp::Ordering;

use flotilla_base::NodeId;
use flotilla_state::View;
use flotilla_transfer::{BucketStanding, Landmarks, PROBE_PAUSE, Sighting, keep_lists};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    Activity, BucketJob, PROBE_INTERVAL, inherited_objects, keep_list,
    roster::{Roster, names_in},
    unconfirmed::Evidence,
    wait_at_most,
};
use crate::run_error::RunError;

impl BucketJob {
    pub(super) async fn run_probes(&self) -> Option<()> {
        let (mut views, transfer) = (self.replicas.view.clone(), &self.replicas.transfer);
        let number = transfer.roster_number();
        loop {
            views.wait_until(|view| view.bucket().is_some()).await?;
            // The count finds the landmarks.
            while !self.state.lock().report.is_counted {
                self.has_counted.notified().await;
            }
            let view = views.load();
            let is_well = self.judge(&view, number).await;
            let pause = if is_well { PROBE_INTERVAL.min(self.sweep_interval) } else { PROBE_PAUSE };
            let wanted = async {
                sleep(PROBE_PAUSE).await;
                transfer.bucket_probe_wanted().await;
            };
            let subject = |view: &View| {
                let users = view.bucket().map(|bucket| bucket.nodes.clone());
                (keep_list(view), users, view.is_bucket_on(), view.cluster.nodes.len())
            };
            let probed = subject(&view);
            tokio::select! {
                biased;
                waited = wait_at_most(pause, &mut views, |now| subject(now) != probed) => waited?,
                () = wanted => {}
            }
            if keep_list(&views.load()) != keep_list(&view) {
                transfer.set_bucket_standing(BucketStanding::Unknown);
                self.differs_from.send_replace(None);
                self.state.lock().evidence = Evidence::default();
                self.record(Activity::Probe, &Ok(()));
            }
        }
    }

    /// Publishes the bucket's standing, and returns whether nothing is wrong. `number` distinguishes this process in
    /// its roster entry.
    async fn judge(&self, view: &View, number: u64) -> bool {
        let transfer = &self.replicas.transfer;
        let is_configured = view.bucket().is_some_and(|bucket| Some(&bucket.url) == self.url.as_ref());
        let mut outcome = match is_configured || view.talks_to_bucket(self.replicas.node) {
            true => self.probe(view, number).await.map(|()| BucketStanding::Trusted),
            false => Ok(transfer.bucket_standing_elsewhere(false).await),
        };
        let standing = match &outcome {
            Ok(standing) => *standing,
            Err(RunError::ForeignBucket(_) | RunError::UnconfirmedLoss(_) | RunError::NotCaughtUp) => {
                BucketStanding::Foreign
            }
            Err(RunError::ObjectsMissing) => BucketStanding::Incomplete,
            Err(RunError::UnconfirmedBucket { .. }) => BucketStanding::Unconfirmed,
            Err(_) => BucketStanding::Unknown,
        };
        if standing == BucketStanding::Foreign {
            self.update(|state| state.keep_list = None);
        }
        // A single failure may be the start of an outage that the other nodes have yet to notice.
        let fails_again = standing == BucketStanding::Unknown
            && outcome.is_err()
            && self.state.lock().errors.contains_key(&Activity::Probe);
        let lacks_access = fails_again && transfer.bucket_standing_elsewhere(true).await.has_access();
        self.lacks_access.send_if_modified(|known| std::mem::replace(known, lacks_access) != lacks_access);
        // One object that the bucket refuses is reported, but stops neither uploads nor the eviction of other blobs.
        if outcome.is_ok() && view.talks_to_bucket(self.replicas.node) {
            outcome = transfer.retry_failed_bucket_read().await.map(|()| standing).map_err(RunError::from);
        }
        self.record(Activity::Probe, &outcome);
        transfer.set_bucket_standing(standing);
        let lacks_objects =
            matches!(outcome, Err(RunError::ObjectsMissing | RunError::UnconfirmedBucket { lacks_objects: true, .. }));
        if lacks_objects && self.is_sweeper(view) && self.group.barrier().await {
            // The next probe tries again.
            let _may_fail = self.record_missing_objects().await;
        }
        outcome.is_ok_and(|standing| standing == BucketStanding::Trusted)
    }

    async fn probe(&self, view: &View, number: u64) -> Result<(), RunError> {
        let (transfer, Some((url, own))) = (&self.replicas.transfer, keep_list(view)) else { return Ok(()) };
        let (bucket, roster) = (transfer.bucket()?, Roster::of(view)?);
        let mut lists = names_in(&*bucket, keep_lists::FOLDER).await?;
        let objects = self.state.lock().report.landmarks.filter(|_| view.is_bucket_on());
        let landmarks = Landmarks { objects, entry: roster.entry(self.replicas.node) };
        let mut sighting = transfer.find_landmarks(&landmarks).await?;
        // Returning the blobs to the disks needs no right to write.
        if view.is_bucket_on() && sighting.number != Some(number) {
            self.note_first_sighting(&landmarks, sighting);
            match bucket.put_bytes(&landmarks.entry, format!("{number}\n").into()).await {
                Ok(()) => sighting.number = Some(number),
                // A full bucket refuses writes until a sweep has run, so an earlier process's entry must do.
                Err(_) if sighting.number.is_some() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let differs_from = match self.compare(view, &landmarks, sighting).await? {
            None if view.is_bucket_on() => self.find_original(view, &landmarks, sighting).await?,
            differs_from => differs_from,
        };
        self.differs_from.send_if_modified(|known| std::mem::replace(known, differs_from.clone()) != differs_from);
        if let Some(other) = differs_from {
            return Err(RunError::ForeignBucket(other));
        }
        if !lists.remove(&own) {
            keep_lists::write(&*bucket, &own, inherited_objects(view).await?).await?;
        }
        if self.is_sweeper(view) {
            roster.complete(&*bucket, view).await?;
        }
        let lists = lists.into_iter().filter(|name| name.starts_with(keep_lists::CLUSTER_PREFIX)).collect();
        self.update(|state| (state.report.other_clusters, state.keep_list) = (lists, Some((url.clone(), own))));
        self.has_queued.notify_one();
        // This comes last, so that the sweep can make room for the mark in a full bucket.
        let mark = if view.is_bucket_on() { self.find_mark(view, &landmarks).await? } else { None };
        let mark = mark.map(|name| format!("{}/{name}", url.trim_end_matches('/')));
        match (mark, sighting.is_missing.contains(&true)) {
            (Some(mark), lacks_objects) => Err(RunError::UnconfirmedBucket { mark, lacks_objects }),
            (None, true) => Err(RunError::ObjectsMissing),
            (None, false) => Ok(()),
        }
    }

    /// Returns the name of a node that reaches the cluster's bucket, if this node reaches another. An earlier result
    /// stands while no node answers.
    ///
    /// # Errors
    /// Fails if another node cannot look, and this one finds neither object, or is alone in missing the newest. A wrong
    /// endpoint would otherwise become the cluster's bucket, as soon as it had received the first new objects.
    async fn compare(&self, view: &View, landmarks: &Landmarks, own: Sighting) -> Result<Option<String>, RunError> {
        let (transfer, node) = (&self.replicas.transfer, self.replicas.node);
        let earlier = self.differs_from.borrow().clone();
        let rank = |id: NodeId| seniority(view, id);
        let is_senior = |other: NodeId| earlier.is_some() || rank(other) < rank(node);
        let is_whole = !own.is_missing.contains(&true);
        let mut others = Vec::from_iter(view.bucket().map(|bucket| bucket.nodes.clone()).unwrap_or_default());
        others.retain(|other| *other != node && view.cluster.admits(*other) && (!is_whole || is_senior(*other)));
        others.sort_by_key(|other| rank(*other));
        // A region's nodes share their settings, so only a lost region may be able to tell that they are all wrong.
        let is_gone = |region: &str| view.cluster.present().all(|it| it.record.region != region);
        let lost = view.cluster.missing().find(|lost| others.is_empty() || is_gone(&lost.record.region));
        let (mut is_confirmed, mut silent) = (others.is_empty(), lost.map(|lost| lost.record.name.clone()));
        let name = |id| view.cluster.get(id).map(|known| known.record.name.clone());
        for other in others {
            let Some(theirs) = transfer.find_landmarks_on(other, landmarks).await else {
                silent = name(other);
                continue;
            };
            let must_yield = match own.is_missing.cmp(&theirs.is_missing) {
                Ordering::Equal => own.number != theirs.number && is_senior(other),
                order => order.is_gt(),
            };
            // The bucket may have changed between the two looks.
            if must_yield && transfer.find_landmarks(landmarks).await? == own {
                return Ok(name(other));
            }
            is_confirmed |= !must_yield;
            if is_confirmed && is_whole {
                break;
            }
        }
        let [lacks_oldest, lacks_newest] = own.is_missing;
        match (earlier.filter(|_| !is_confirmed), silent) {
            (None, Some(silent)) if lacks_newest && (lacks_oldest || !is_confirmed) => {
                Err(RunError::UnconfirmedLoss(silent))
            }
            (differs_from, _) => Ok(differs_from),
        }
    }

    /// Returns the name of a node whose bucket is replicated to this node's: its roster entry shows here, but not the
    /// other way round. The later nodes compare themselves with the oldest, so that one must ask them all.
    async fn find_original(
        &self,
        view: &View,
        landmarks: &Landmarks,
        own: Sighting,
    ) -> Result<Option<String>, RunError> {
        let (transfer, node) = (&self.replicas.transfer, self.replicas.node);
        let mut others = Vec::from_iter(view.bucket().map(|bucket| bucket.nodes.clone()).unwrap_or_default());
        others.retain(|other| *other != node && view.cluster.admits(*other));
        let has_senior = others.iter().any(|other| seniority(view, *other) < seniority(view, node));
        if has_senior && self.differs_from.borrow().is_none() {
            return Ok(None);
        }
        let own_entry = Landmarks { objects: None, entry: landmarks.entry.clone() };
        let misses_own_entry = async |other: NodeId| {
            let report = transfer.probe_report_of(other).await.filter(|report| report.standing.has_access())?;
            let there = transfer.find_landmarks_on(other, &own_entry).await?;
            (there.number != own.number).then_some((other, report.roster_number))
        };
        let asked = Vec::from_iter(others.into_iter().map(misses_own_entry));
        for (other, number) in join_all(asked).await.into_iter().flatten() {
            let theirs = Landmarks { objects: landmarks.objects, entry: Roster::of(view)?.entry(other) };
            let here = transfer.find_landmarks(&theirs).await?;
            // The entry of an earlier process also shows in a copy that was made just once.
            if here.number == Some(number) && transfer.find_landmarks_on(other, &theirs).await == Some(here) {
                return Ok(view.cluster.get(other).map(|known| known.record.name.clone()));
            }
        }
        Ok(None)
    }

    /// Marks the missing objects as damaged, and chooses other landmarks.
    async fn record_missing_objects(&self) -> Result<(), RunError> {
        self.compare_with_listing(&self.replicas.view.load(), |_, _, _| {}).await?;
        // A listing spares objects that seem newer than itself, which a wrong clock can make permanent.
        let landmarks = self.state.lock().report.landmarks;
        for (digest, _) in landmarks.into_iter().flatten() {
            self.replicas.check_object(&digest, None).await?;
        }
        self.count(&self.replicas.view.load()).await.map(drop)
    }
}

/// Orders the nodes by the time of their joining.
fn seniority(view: &View, node: NodeId) -> impl Ord + use<> {
    (view.cluster.get(node).map(|known| known.record.joined_at), node)
}
