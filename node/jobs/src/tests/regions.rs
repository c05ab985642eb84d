//! Two regions: each keeps what it promised, and shares what its own clients wanted.

use flotilla_oci::{Digest, Name};
use flotilla_state::{Op, PushBlob};

use super::*;

const N4: NodeId = NodeId(4);

impl Fleet {
    /// A push of what is in `hub/a` already, acknowledged on `on`.
    pub(super) fn push_in(&self, home: &str, digest: Digest, on: NodeId) -> Op {
        let repository: Name = "hub/a".parse().unwrap();
        let incarnation = self.view().tables().repository(&repository).unwrap().unwrap().incarnation;
        let (home, copies) = (home.to_owned(), vec![on]);
        Op::PushBlob(Box::new(PushBlob {
            repository,
            incarnation,
            digest,
            size: ByteLen(LEN),
            home,
            copies,
            from: None,
        }))
    }

    /// Two runs of each node that begin after this call: the first may be under way.
    async fn looked_at_again(&self) {
        for node in [N1, N2, N3, N4] {
            let node = self.node(node);
            let runs = node.job.progress().load().runs;
            node.job.run_now();
            node.ran(runs + 2).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_has_what_it_promised_and_what_its_clients_wanted() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.join(N2).await;
    fleet.settled().await;
    for node in [N3, N4] {
        fleet.join_in("far", node).await;
        fleet.settled().await;
    }
    let (cached, far, pushed) = (fleet.blobs(N1, 8).await, fleet.blobs(N3, 8).await, fleet.blobs(N2, 8).await);
    for digest in &pushed {
        fleet.run(fleet.push_in("r", *digest, N2));
    }
    let may_go = async |node| fleet.node(node).may_evict(&pushed).await;
    assert_eq!(may_go(N3).await, [false; 8], "not all who are to keep them have them");
    fleet.looked_at_again().await;
    fleet.recorded(&pushed, &Placement::Placed).await;
    fleet.looked_at_again().await;
    for digest in cached.iter().chain(&pushed) {
        assert_eq!(fleet.holders(digest).await, [N1, N2]);
    }
    for digest in &far {
        assert_eq!(fleet.holders(digest).await, [N3, N4]);
    }
    assert_eq!(
        (may_go(N1).await, may_go(N3).await),
        (vec![false; 8], vec![true; 8]),
        "an edge copy there is a cached one"
    );

    // Now it is promised there, too.
    for digest in &pushed {
        fleet.run(fleet.push_in("far", *digest, N2));
    }
    fleet.looked_at_again().await;
    for digest in &pushed {
        assert_eq!(fleet.holders(digest).await, [N1, N2, N3, N4]);
    }
    assert_eq!(may_go(N3).await, [false; 8]);
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn what_only_another_region_has_comes_over_a_link_with_a_limit_too() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    // A blob in ten seconds to each of two nodes.
    fleet.limit(ByteLen(LEN / 5));
    fleet.join(N2).await;
    fleet.settled().await;
    for node in [N3, N4] {
        fleet.join_in("far", node).await;
        fleet.settled().await;
    }
    let pushed = fleet.blobs(N2, 8).await;
    for digest in &pushed {
        fleet.run(fleet.push_in("far", *digest, N2));
    }
    // No rule wants it there: it is repair that brings it.
    fleet.recorded(&pushed, &Placement::Placed).await;
    for digest in &pushed {
        let holders = fleet.holders(digest).await;
        assert!(holders.contains(&N3) && holders.contains(&N4), "{holders:?}");
    }
    fleet.assert_no_upstream_was_asked();
}
