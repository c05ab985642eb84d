//! Tests of the leader's work on the queue of a remote. No job sends the images here.

use flotilla_registry::{
    access::PrincipalArn,
    document::{Destination, DocumentId, Login, Remote, Replication, ReplicationRule, Requester},
};
use flotilla_state::{Op, View};

use super::{replication::name, *};

#[tokio::test(start_paused = true)]
async fn a_backfill_fills_the_queue_of_a_remote_and_removing_the_remote_or_its_rule_empties_it() {
    for removed in [DocumentId::of::<Remote>("other"), DocumentId::of::<Replication>("")] {
        let mut fleet = Fleet::founded(RepairConfig::default()).await;
        fleet.run(Op::CreateRepository { name: name(), settings: Box::default() });
        fleet.push().await;
        let destination = Destination { region: "r".into(), account_id: "222222222222".into() };
        let queue = destination.queue_name();
        let rule = ReplicationRule { destinations: vec![destination.clone()], ..ReplicationRule::default() };
        let principal = PrincipalArn::system();
        let by = Requester { principal, session_policy: None, source_ip: None, private: false, region: None };
        let (host, login) = ("other.example.test".into(), Login::Anonymous);
        let remote = Remote { name: "other".into(), host, destination, prefix: None, login, by };
        for document in [remote.into(), Replication { rules: vec![rule] }.into()] {
            fleet.run(Op::PutDocument { expect_revision: 0, document: Box::new(document) });
        }
        fleet.run(Op::StartBackfill { region: queue.clone() });
        let waiting = |view: &View| view.tables().waiting_page(&queue, None, 10).unwrap().len();
        fleet.until(|view| waiting(view) == 1).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(waiting(&fleet.view()), 1, "the leader must leave a wanted image in the queue");

        let expect_revision = fleet.view().documents.record(&removed).unwrap().revision;
        fleet.run(Op::DeleteDocument { id: removed, expect_revision });
        fleet.until(|view| waiting(view) == 0 && view.tables().backfills().unwrap()[0].is_finished()).await;
    }
}
