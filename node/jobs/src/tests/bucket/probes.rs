//! Tests nodes that reach another bucket than the cluster's, and a bucket that has lost its objects.

use flotilla_runtime::MemoryBucket;
use flotilla_storage::{EvictionGoal, EvictionRequest};

use super::*;

impl Fleet {
    fn error(&self, node: NodeId) -> String {
        self.node(node).transfer.bucket_report().and_then(|report| report.error).unwrap_or_default()
    }

    fn users(&self) -> Vec<NodeId> {
        self.view().bucket().iter().flat_map(|bucket| bucket.nodes.clone()).collect()
    }

    /// Evicts all that the node may evict, and returns the number of blobs.
    pub(super) async fn evict_all(&self, node: NodeId) -> u64 {
        let (goal, time_limit) = (EvictionGoal::Everything, HOUR);
        let request =
            EvictionRequest { goal, selection: None, is_dry_run: false, prefers_used_once: false, time_limit };
        self.node(node).blobs.evict(request).await.unwrap().blobs()
    }
}

fn accept(bucket: &MemoryBucket) {
    bucket.objects().retain(|name, _| !name.starts_with("unconfirmed/"));
}

#[tokio::test(start_paused = true)]
async fn a_region_with_another_server_is_reported_and_keeps_its_own_copies() {
    for (earlier_blobs, is_copy) in [(0, false), (2, false), (2, true)] {
        let mut fleet = Fleet::with_bucket(&[]).await;
        let mut blobs = fleet.add_durable_blobs(N1, earlier_blobs).await;
        fleet.until_uploaded(&blobs).await;
        let home = std::mem::take(&mut fleet.bucket);
        fleet.bucket.objects().extend(home.objects().clone().into_iter().filter(|_| is_copy));
        fleet.join_in(FAR_REGION, N2).await;
        fleet.wait_until("the node is reported", || fleet.error(N2).contains("another bucket than node 'n1'")).await;
        blobs.extend(fleet.add_durable_blobs(N2, 2).await);
        fleet.until_uploaded(&blobs).await;
        sleep(Duration::from_secs(60)).await;
        assert_eq!((fleet.users(), fleet.error(N1)), (vec![N1], String::new()));
        for blob in &blobs {
            assert!(home.objects().contains_key(&fleet.object_name(blob)) && fleet.holders(blob).await.contains(&N2));
        }
        assert!(!fleet.node(N2).may_evict(&blobs).await.contains(&true));
    }
}

#[tokio::test(start_paused = true)]
async fn the_oldest_node_yields_while_its_endpoint_leads_to_an_empty_bucket() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    let blobs = fleet.add_durable_blobs(N1, 2).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    for (bucket, users) in [(MemoryBucket::default(), &[N2][..]), (fleet.bucket.clone(), &[N1, N2])] {
        fleet.bucket = bucket;
        fleet.node(N1).host.tasks.begin_drain();
        fleet.restart(N1).await;
        sleep(Duration::from_secs(120)).await;
        assert_eq!(fleet.users(), users);
        assert!(blobs.iter().all(|blob| fleet.view().is_in_bucket(blob)), "no object may count as damaged");
        assert_eq!(fleet.read(N1, &blobs[0]).await, Ok(blobs[0]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_url_without_effect_is_reported() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    fleet.wait_until("the bucket is on", || fleet.view().is_bucket_on()).await;
    fleet.bucket_url = Some("s3://other".into());
    fleet.join_in(FAR_REGION, N2).await;
    fleet.wait_until("the URL is named", || fleet.error(N2).contains("s3://other")).await;
}

#[tokio::test(start_paused = true)]
async fn no_node_evicts_a_copy_once_the_bucket_is_gone() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    fleet.bucket_url = None;
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    let blobs = fleet.add_durable_blobs(N2, 4).await;
    fleet.until_uploaded(&blobs).await;
    let pause = async || {
        fleet.advance_clock(Duration::from_secs(70));
        sleep(Duration::from_secs(70)).await;
    };
    pause().await;
    fleet.bucket.objects().clear();
    fleet.bucket.fail_with(Some(BucketError::Unavailable("it does not exist".into())));
    assert_eq!([fleet.evict_all(N2).await, fleet.evict_all(N1).await], [0, 0], "no regular probe has run yet");

    fleet.bucket.fail_with(None);
    pause().await;
    assert_eq!(fleet.object_names().len(), 4, "an empty bucket must be filled again before the next sweep");
    pause().await;
    assert_eq!(fleet.evict_all(N2).await, 0, "the empty bucket may be another one");
    accept(&fleet.bucket);
    pause().await;
    assert_eq!(fleet.evict_all(N2).await, 4);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_endpoint_on_all_nodes_is_reported_and_takes_no_copy_from_the_disks() {
    for is_copy in [false, true] {
        let mut fleet = Fleet::with_bucket(&[N2]).await;
        let (mut blobs, wrong) = (fleet.add_durable_blobs(N1, 2).await, MemoryBucket::default());
        fleet.until_uploaded(&blobs).await;
        wrong.objects().extend(fleet.bucket.objects().clone().into_iter().filter(|_| is_copy));
        let right = fleet.bucket.clone();
        for bucket in [wrong, right.clone()] {
            fleet.advance_clock(Duration::from_secs(1));
            blobs.extend(fleet.add_durable_blobs(N1, 1).await);
            fleet.until_uploaded(&blobs).await;
            fleet.bucket = bucket;
            for node in [N1, N2] {
                fleet.node(node).host.tasks.begin_drain();
                fleet.restart(node).await;
                fleet.advance_clock(Duration::from_secs(130));
                sleep(Duration::from_secs(130)).await;
            }
            for node in [N1, N2] {
                assert!(fleet.error(node).contains("delete the file s3://test/unconfirmed/"), "{}", fleet.error(node));
                assert_eq!(fleet.evict_all(node).await, 0);
                assert!(!fleet.node(node).transfer.can_objects_replace_copies(&blobs, HOUR).await.contains(&true));
            }
        }
        assert!(blobs.iter().all(|blob| right.objects().contains_key(&fleet.object_name(blob))));
        accept(&right);
        fleet.wait_until("the bucket is accepted", || fleet.error(N1).is_empty() && fleet.error(N2).is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_access_leaves_its_uploads_and_reads_to_the_others() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    fleet.wait_until("both nodes use the bucket", || fleet.users().len() == 2).await;
    fleet.bucket = MemoryBucket::default();
    fleet.bucket.fail_with(Some(BucketError::Denied("the key is unknown".into())));
    fleet.node(N2).host.tasks.begin_drain();
    fleet.restart(N2).await;
    let blobs = fleet.add_durable_blobs(N2, 4).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    assert_eq!(fleet.read(N2, &blobs[0]).await, Ok(blobs[0]));
    assert!(fleet.error(N2).contains("the key is unknown"));
}

#[tokio::test(start_paused = true)]
async fn an_empty_or_outdated_server_does_not_take_over_during_an_outage_of_the_bucket() {
    for (wrong, is_copy) in [(N1, false), (N2, false), (N1, true), (N2, true)] {
        let mut fleet = Fleet::with_bucket(&[N2]).await;
        let mut blobs = fleet.add_durable_blobs(N1, 2).await;
        fleet.until_uploaded(&blobs).await;
        let real = std::mem::take(&mut fleet.bucket);
        fleet.bucket.objects().extend(real.objects().clone().into_iter().filter(|_| is_copy));
        fleet.advance_clock(Duration::from_secs(1));
        blobs.extend(fleet.add_durable_blobs(N1, 1).await);
        fleet.until_uploaded(&blobs).await;
        real.fail_with(Some(BucketError::Unavailable("down".into())));
        fleet.node(wrong).host.tasks.begin_drain();
        fleet.restart(wrong).await;
        blobs.extend(fleet.add_durable_blobs(wrong, 1).await);
        sleep(Duration::from_secs(300)).await;
        real.fail_with(None);
        fleet.until_uploaded(&blobs).await;
        assert!(blobs.iter().all(|blob| real.objects().contains_key(&fleet.object_name(blob))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_access_reports_damage_and_reads_while_the_bucket_is_turned_off() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let real = std::mem::take(&mut fleet.bucket);
    fleet.bucket.fail_with(Some(BucketError::Denied("no access".into())));
    fleet.bucket_url = None;
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    let blobs = fleet.add_durable_blobs(N1, 8).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    for blob in &blobs[..4] {
        real.objects().insert(fleet.object_name(blob), content(999));
        assert!(fleet.read(N2, blob).await.is_err());
        fleet.wait_until("the damage is recorded", || !fleet.view().is_in_bucket(blob)).await;
    }

    fleet.bucket = real;
    fleet.node(N1).host.tasks.begin_drain();
    fleet.set_capacity(N1, ByteLen(LEN / 2));
    fleet.restart(N1).await;
    fleet.wait_until("the bucket is off", || !fleet.view().is_bucket_on()).await;
    for blob in &blobs[4..] {
        assert_eq!(fleet.read(N2, blob).await, Ok(*blob));
    }
}

#[tokio::test(start_paused = true)]
async fn missing_objects_are_replaced_whichever_node_or_region_has_lost_its_access() {
    for (region, refused) in [("r", N1), ("r", N2), (FAR_REGION, N1), (FAR_REGION, N2)] {
        let mut fleet = Fleet::with_bucket(&[]).await;
        fleet.join_in(region, N2).await;
        fleet.wait_until_settled().await;
        let (working, mut blobs) = (if refused == N1 { N2 } else { N1 }, Vec::new());
        for count in [1, 4, 1] {
            fleet.advance_clock(Duration::from_secs(1));
            blobs.extend(fleet.add_durable_blobs(working, count).await);
            fleet.until_uploaded(&blobs).await;
        }
        sleep(Duration::from_secs(60)).await;
        let real = std::mem::take(&mut fleet.bucket);
        fleet.bucket.fail_with(Some(BucketError::Denied("the key is unknown".into())));
        fleet.node(refused).host.tasks.begin_drain();
        blobs[..5].iter().for_each(|blob| drop(real.objects().remove(&fleet.object_name(blob))));
        fleet.restart(refused).await;
        let is_replaced = |blob| real.objects().contains_key(&fleet.object_name(blob));
        fleet.wait_until(&format!("{refused} in {region} is passed over"), || blobs.iter().all(is_replaced)).await;
        fleet.remove_from_disks(&blobs).await;
        assert_eq!(fleet.read(refused, &blobs[0]).await, Ok(blobs[0]));
    }
}

#[tokio::test(start_paused = true)]
async fn the_nodes_at_a_replica_yield_even_if_they_are_the_oldest() {
    let mut fleet = Fleet::with_bucket(&[N2, N3]).await;
    let mut blobs = fleet.add_durable_blobs(N1, 2).await;
    fleet.until_uploaded(&blobs).await;
    let original = std::mem::take(&mut fleet.bucket);
    let (from, to, mut copied) = (original.clone(), fleet.bucket.clone(), std::collections::BTreeMap::new());
    tokio::spawn(async move {
        loop {
            let now = from.objects().clone();
            to.objects().extend(now.clone().into_iter().filter(|(name, bytes)| copied.get(name) != Some(bytes)));
            copied = now;
            sleep(Duration::from_millis(500)).await;
        }
    });
    for node in [N2, N1] {
        fleet.node(node).host.tasks.begin_drain();
    }
    for node in [N2, N1] {
        fleet.restart(node).await;
    }
    sleep(Duration::from_secs(300)).await;
    blobs.extend(fleet.add_durable_blobs(N1, 4).await);
    fleet.until_uploaded(&blobs).await;
    assert_eq!((fleet.users(), fleet.error(N3)), (vec![N3], String::new()));
    assert!([N1, N2].iter().all(|node| fleet.error(*node).contains("another bucket than node 'n3'")));
    assert!(blobs.iter().all(|blob| original.objects().contains_key(&fleet.object_name(blob))));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_the_url_tries_the_bucket_while_its_only_user_is_silent() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    fleet.bucket_url = None;
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.until_uploaded(&blobs).await;
    fleet.remove_from_disks(&blobs).await;
    fleet.suspect(&[N1]);
    fleet.kill(N1);
    assert_eq!(fleet.read(N2, &blobs[0]).await, Ok(blobs[0]));
}

#[tokio::test(start_paused = true)]
async fn an_outdated_copy_is_noticed_without_a_restart_unlike_a_deleted_object() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let (mut blobs, mut copies) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        fleet.advance_clock(Duration::from_secs(1));
        blobs.extend(fleet.add_durable_blobs(N1, 1).await);
        fleet.until_uploaded(&blobs).await;
        sleep(Duration::from_secs(130)).await;
        copies.push(fleet.bucket.objects().clone());
    }
    let newest = fleet.object_name(&blobs[1]);
    fleet.bucket.objects().remove(&newest);
    sleep(Duration::from_secs(130)).await;
    assert_eq!(fleet.error(N1), "");
    *fleet.bucket.objects() = copies.remove(0);
    fleet.wait_until("the copy is reported", || fleet.error(N1).contains("unconfirmed/")).await;
}
