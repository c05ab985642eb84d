//! Tests that an object stays until every holder has released it, and its grace period has passed.

use flotilla_base::Timestamp;

use super::*;

/// The hours in which an object that nothing needs is certainly deleted.
const LONG: u32 = OBJECT_GRACE_HOURS + 2;

impl Fleet {
    /// Puts an object of a cluster into the bucket that no state names, and returns its name.
    fn add_orphan(&self, cluster: u64, nonce: u64) -> String {
        let id = ObjectId { cluster: ClusterId(cluster), epoch: Epoch(1), began_at: Timestamp(1), nonce };
        let name = id.name(&digest_of(b"orphan"));
        self.bucket.objects().insert(name.clone(), Bytes::from_static(b"orphan"));
        name
    }

    /// Returns the holders that the newest sweep of these nodes has reported, each with its bytes.
    fn held(&self, nodes: &[NodeId]) -> Vec<String> {
        let reports = nodes.iter().filter_map(|node| self.node(*node).transfer.bucket_report()?.held);
        let newest = reports.max_by_key(|held| held.swept_at).unwrap();
        newest.by_holder.iter().map(|(holder, held)| format!("{holder}: {}", held.bytes)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_holds_every_object_until_it_is_removed() {
    let fleet = Fleet::with_bucket(&[N2]).await;
    fleet.kill(N2);
    fleet.set_state(N2, NodeState::Lost);
    fleet.add_orphan(7, 1);
    fleet.add_orphan(50, 2);
    let own_list = keep_lists::of_cluster(ClusterId(7), Epoch(1));
    keep_lists::write(&fleet.bucket, &own_list, [2]).await.unwrap();
    fleet.pass_hours(LONG).await;
    assert_eq!(fleet.object_names().len(), 2);
    assert_eq!(fleet.held(&[N1]), ["node 'n2': 12"]);
    assert_eq!(keep_lists::read(&fleet.bucket, &own_list).await, Ok(vec![2]), "other clusters must keep it too");

    fleet.set_state(N2, NodeState::Removed);
    fleet.pass_hours(OBJECT_GRACE_HOURS).await;
    assert_eq!(fleet.held(&[N1]), ["the grace period: 12"], "the removal may have been a mistake");
    assert_eq!(keep_lists::read(&fleet.bucket, &own_list).await, Ok(Vec::new()));
    fleet.pass_hours(2).await;
    assert_eq!(fleet.object_names(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_a_rolled_back_state_does_not_know_holds_every_object() {
    let mut later = Fleet::with_bucket(&[]).await;
    later.bucket_url = None;
    later.join_in(FAR_REGION, N2).await;
    let blobs = later.add_durable_blobs(N1, 1).await;
    later.until_uploaded(&blobs).await;
    [N1, N2].into_iter().for_each(|node| later.kill(node));

    let earlier = Fleet::with_bucket(&[]).await;
    earlier.bucket.objects().extend(later.bucket.objects().clone());
    earlier.pass_hours(LONG).await;
    let entry = format!("nodes/{}-1/{}-{N2}", ClusterId(7), NodeId(0));
    assert_eq!(earlier.object_names(), [later.object_name(&blobs[0])]);
    assert_eq!(earlier.held(&[N1]), [format!("{entry}: {LEN}")]);
    earlier.bucket.objects().remove(&entry);
    earlier.pass_hours(LONG).await;
    assert_eq!(earlier.object_names(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_grace_period_outlasts_the_sweeping_node_and_restarts_for_a_late_holder() {
    let mut fleet = Fleet::with_bucket(&[]).await;
    let [_, claimed] = [1, 2].map(|nonce| fleet.add_orphan(7, nonce));
    fleet.pass_hours(OBJECT_GRACE_HOURS - 1).await;
    assert_eq!(fleet.object_names().len(), 2);
    keep_lists::write(&fleet.bucket, "keep/backup-1", [2]).await.unwrap();
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    fleet.kill(N1);
    fleet.set_state(N1, NodeState::Removed);
    fleet.pass_hours(2).await;
    assert_eq!(fleet.object_names(), [&*claimed]);
    assert_eq!(fleet.held(&[N2]), ["backups: 6"]);
    fleet.bucket.objects().remove("keep/backup-1");
    fleet.pass_hours(OBJECT_GRACE_HOURS - 1).await;
    assert_eq!(fleet.object_names(), [claimed]);
}

#[tokio::test(start_paused = true)]
async fn a_node_needs_what_its_state_names_or_can_still_name() {
    let mut fleet = Fleet::with_bucket(&[N2]).await;
    let blobs = fleet.add_durable_blobs(N1, 1).await;
    fleet.until_uploaded(&blobs).await;
    let (digest, named) = ObjectId::parse(&fleet.object_name(&blobs[0])).unwrap();
    let (uploading, refused) = (ObjectId { nonce: 1, ..named }, ObjectId { nonce: 2, began_at: Timestamp(1), ..named });
    let objects = [named, uploading, refused].map(|id| (digest, id));
    assert_eq!(fleet.node(N1).transfer.objects_needed_by(N2, &objects).await, Some([1, named.nonce].into()));
    fleet.disconnect(N2);
    assert_eq!(fleet.node(N1).transfer.objects_needed_by(N2, &objects).await, None);
}
