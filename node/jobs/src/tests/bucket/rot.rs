//! Tests objects that have rotted on a server that notices it. MinIO never delivers wrong bytes: it refuses the read
//! or cuts it, while the object's other parts stay readable.

use std::collections::BTreeMap;

use flotilla_runtime::{BoxFuture, Bucket, ByteStream, ListedObject, MemoryBucket, ObjectContent, StreamError};
use futures_util::stream::{self, BoxStream};

use super::*;

/// A bucket whose objects can be read only behind their rotten byte.
struct Rotten {
    bucket: MemoryBucket,
    offsets: BTreeMap<String, u64>,
    /// The starts of the names that it refuses to write.
    refused: Vec<String>,
}

impl Bucket for Rotten {
    fn get<'a>(&'a self, name: &'a str, from: u64) -> BoxFuture<'a, Result<ObjectContent, BucketError>> {
        Box::pin(async move {
            let (content, error) = (self.bucket.get(name, from).await?, BucketError::Unavailable("rotten".into()));
            match self.offsets.get(name).and_then(|offset| offset.checked_sub(from)) {
                None => Ok(content),
                Some(0) => Err(error),
                Some(len) => {
                    let start = self.bucket.objects()[name].slice(from as usize..(from + len) as usize);
                    let body = ByteStream::new(stream::iter([Ok(start), Err(StreamError(error.into()))]));
                    Ok(ObjectContent { body, ..content })
                }
            }
        })
    }

    fn put<'a>(&'a self, name: &'a str, len: u64, body: ByteStream) -> BoxFuture<'a, Result<(), BucketError>> {
        if self.refused.iter().any(|start| name.starts_with(start)) {
            return Box::pin(std::future::ready(Err(BucketError::Unavailable("too large".into()))));
        }
        self.bucket.put(name, len, body)
    }

    fn list_prefix(&self, prefix: &str) -> BoxStream<'static, Result<ListedObject, BucketError>> {
        self.bucket.list_prefix(prefix)
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), BucketError>> {
        self.bucket.delete(name)
    }

    fn abort_uploads(&self, idle: Duration) -> BoxFuture<'_, Result<u64, BucketError>> {
        self.bucket.abort_uploads(idle)
    }
}

/// Returns a node with `count` uploaded blobs, and the one whose object has rotted at `offset`.
async fn with_rotten_object(count: u64, offset: u64) -> (Fleet, Digest) {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let blobs = fleet.add_durable_blobs(N1, count).await;
    fleet.until_uploaded(&blobs).await;
    let offsets = [(fleet.object_name(&blobs[0]), offset)].into();
    fleet.server = Some(Arc::new(Rotten { bucket: fleet.bucket.clone(), offsets, refused: Vec::new() }));
    fleet.node(N1).host.tasks.begin_drain();
    fleet.restart(N1).await;
    sleep(Duration::from_secs(10)).await;
    (fleet, blobs[0])
}

#[tokio::test(start_paused = true)]
async fn the_scrub_replaces_an_object_that_the_bucket_cannot_deliver_whole() {
    for (count, offset) in [(1, 0), (1, LEN / 2), (2, LEN - 1)] {
        let (fleet, blob) = with_rotten_object(count, offset).await;
        let rotten = fleet.object_name(&blob);
        let scrub = Scrub::start(fleet.node(N1).job.clone(), "/scrub.json".into()).await;
        fleet.wait_until("the object is replaced", || fleet.object_name(&blob) != rotten).await;
        fleet.remove_from_disks(&[blob]).await;
        assert_eq!((fleet.read(N1, &blob).await, scrub.report().skipped), (Ok(blob), 0));
        assert_eq!(fleet.node(N1).transfer.bucket_report().unwrap().error, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_pull_makes_the_next_push_upload_the_blob_and_holds_up_no_other() {
    for offset in [0, LEN / 2] {
        let (mut fleet, blob) = with_rotten_object(2, offset).await;
        fleet.remove_from_disks(&[blob]).await;
        assert!(fleet.read(N1, &blob).await.is_err());
        sleep(Duration::from_secs(100)).await;
        assert!(fleet.view().is_in_bucket(&blob), "throttling looks the same, and ends");
        fleet.wait_until("the damage is recorded", || !fleet.view().is_in_bucket(&blob)).await;
        let found = fleet.node(N1).transfer.availability(&[blob], Availability::Readable).await;
        assert_eq!(found, [Availability::Unreadable]);
        let later = fleet.add_durable_blobs(N1, 1).await;
        fleet.until_uploaded(&later).await;
        sleep(Duration::from_secs(60)).await;
        let report = fleet.node(N1).transfer.bucket_report().unwrap();
        assert_eq!((report.damaged, report.error), (1, None), "one object must not count as an outage");
    }
}

#[tokio::test(start_paused = true)]
async fn a_scrub_that_finds_the_only_copy_damaged_does_not_end_well() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    let blobs = fleet.add_durable_blobs(N1, 3).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    let name = fleet.object_name(&blobs[1]);
    fleet.bucket.objects().insert(name, content(999));
    let start = |node| Scrub::start(fleet.node(node).job.clone(), "/scrub.json".into());
    let scrubs = [start(N1).await, start(N2).await];
    scrubs.iter().for_each(|scrub| scrub.start_scrub());
    let reports = || scrubs.iter().map(|scrub| scrub.report());
    fleet.wait_until("the scrubs have ended", || reports().all(|it| it.scrub.is_none() && !it.is_repairing)).await;
    assert!(reports().any(|report| report.unrecoverable == 1));
}

#[tokio::test(start_paused = true)]
async fn uploads_that_keep_failing_hold_up_no_others_and_leave_few_objects() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    fleet.bucket.fail_with(Some(BucketError::Unavailable("down".into())));
    let mut refused = fleet.add_durable_blobs(N1, 12).await;
    refused.sort_unstable();
    let accepted = refused.split_off(10);
    let refused = refused.iter().map(ObjectId::folder).collect();
    fleet.server = Some(Arc::new(Rotten { bucket: fleet.bucket.clone(), offsets: BTreeMap::new(), refused }));
    fleet.node(N1).host.tasks.begin_drain();
    fleet.restart(N1).await;
    fleet.bucket.fail_with(None);
    fleet.until_uploaded(&accepted).await;

    let mut fleet = Fleet::with_bucket(&[]).await;
    fleet.wait_until("the bucket is on", || fleet.view().is_bucket_on()).await;
    fleet.bucket.fail_with(Some(BucketError::Unavailable("down".into())));
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.set_quorum(false);
    fleet.bucket.fail_with(None);
    sleep(Duration::from_secs(120)).await;
    assert_eq!(fleet.object_names().len(), 1, "a node without a majority must not upload again and again");
    fleet.set_quorum(true);
    fleet.until_uploaded(&blobs).await;
}

#[tokio::test(start_paused = true)]
async fn no_loss_is_recorded_while_an_unknown_bucket_refuses_its_mark() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.until_uploaded(&blobs).await;
    let name = fleet.object_name(&blobs[0]);
    for refused in [vec![String::new()], Vec::new()] {
        let (is_writable, bucket) = (refused.is_empty(), fleet.bucket.clone());
        fleet.server = Some(Arc::new(Rotten { bucket, offsets: BTreeMap::new(), refused }));
        fleet.node(N1).host.tasks.begin_drain();
        fleet.bucket.objects().remove(&name);
        fleet.restart(N1).await;
        sleep(Duration::from_secs(130)).await;
        assert_eq!(fleet.bucket.objects().keys().any(|name| name.starts_with("unconfirmed/")), is_writable);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scrub_vouches_for_no_object_while_its_node_cannot_use_the_bucket() {
    // The last user of the bucket keeps its share, and any other leaves it.
    for others in [&[][..], &[N2]] {
        let mut fleet = Fleet::with_bucket(others).await;
        let blobs = fleet.add_durable_blobs(N1, 1).await;
        fleet.until_uploaded(&blobs).await;
        let name = fleet.object_name(&blobs[0]);
        let mut copy = fleet.bucket.objects().clone();
        copy.insert(name.clone(), content(999));
        fleet.bucket = MemoryBucket::default();
        fleet.bucket.objects().extend(copy);
        fleet.bucket.deny_reads(Some("nodes/"));
        fleet.node(N1).host.tasks.begin_drain();
        fleet.restart(N1).await;
        sleep(Duration::from_secs(60)).await;
        let scrub = Scrub::start(fleet.node(N1).job.clone(), "/scrub.json".into()).await;
        sleep(Duration::from_secs(200)).await;
        assert_eq!((scrub.report().skipped, scrub.report().verified_at), (1, None));
        if others.is_empty() {
            fleet.bucket.deny_reads(None);
            fleet.wait_until("the object is replaced", || fleet.object_name(&blobs[0]) != name).await;
        }
    }
}
