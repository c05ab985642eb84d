//! Simulates links between blobs and repositories: a pull creates a link, another node looks it up, and deleting the
//! repository removes it.

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, Name};
use flotilla_registry::cache_rule::Origin;
use flotilla_state::{LinkBlob, Op, Outcome};
use tokio::{task::JoinHandle, time::sleep};

use crate::{flaw::Flaw, oracle::RepositoryChange, world::World};

/// The number of repositories that pulls create links in.
pub const REPOSITORIES: usize = 4;

/// The result of asking a node whether a blob is linked to a repository.
#[derive(Clone, Debug)]
pub struct Lookup {
    pub node: NodeId,
    pub repository: Name,
    pub digest: Digest,
    /// Whether the link must exist, according to the acknowledged changes. `None` if that is uncertain or changed
    /// during the lookup.
    pub expected: Option<bool>,
    pub found: Option<bool>,
}

pub fn repositories() -> impl Iterator<Item = Name> {
    (0..REPOSITORIES).map(|number| format!("hub/r{number}").parse().expect("a name"))
}

impl World {
    /// Links a blob to a random repository through `node`, as a pull does, and then looks the link up on `other`.
    pub fn link_and_look_up(&self, node: NodeId, other: NodeId, blob: usize) -> Option<JoinHandle<Lookup>> {
        let (digest, bytes) = self.blobs[blob].clone();
        let size = ByteLen(bytes.len() as u64);
        let repository = repositories().nth(self.rng.below(REPOSITORIES)).expect("one of them");
        // The simulated duration of the fill, between reading the repository and proposing the link.
        let fill = self.rng.millis(0, 4_000);
        let (oracle, flaw) = (self.oracle.clone(), self.flaw);
        let (proposer, asked) = (self.process(node)?.consensus.clone(), self.process(other)?.consensus.clone());
        // Spawn outside the node's tasks, so that the client keeps running when the node is frozen.
        Some(tokio::spawn(async move {
            let known = proposer.replica.view.load().tables().repository(&repository).expect("a store in memory");
            let read = known.map(|repository| repository.incarnation);
            sleep(fill).await;
            let link = LinkBlob {
                repository: repository.clone(),
                expect_incarnation: read.filter(|_| flaw != Some(Flaw::ForgetsIncarnation)),
                origin: Some(Origin { rule: "hub".parse().expect("a prefix"), name: repository.clone() }),
                digest,
                size,
                copies: Vec::new(),
            };
            let change_id = oracle.record_request(&repository, RepositoryChange::Link { digest, read });
            let mut answer = proposer.propose(Op::LinkBlob(link)).await;
            if flaw == Some(Flaw::AnswersEarly) && answer.is_err() {
                let incarnation = read.unwrap_or_default();
                answer = Ok((proposer.raft.len(), Ok(Outcome::Linked { incarnation })));
            }
            oracle.record_reply(change_id, &answer);

            let known = oracle.expected_link(&repository, &digest);
            let holds =
                || asked.replica.view.load().tables().link(&repository, &digest).is_ok_and(|link| link.is_some());
            let found = match (holds(), flaw) {
                (true, _) => Some(true),
                (false, Some(Flaw::SkipsBarrier)) => Some(false),
                // If the barrier fails, the result is unknown (`None`), not absent.
                (false, _) => asked.raft.barrier(&asked.replica).await.ok().map(|()| holds()),
            };
            let expected = known.is_there.filter(|_| oracle.expected_link(&repository, &digest) == known);
            Lookup { node: other, repository, digest, expected, found }
        }))
    }

    /// Deletes a repository and its contents through `node`, as a user would.
    pub fn delete_repository(&self, node: NodeId, name: Name) -> Option<JoinHandle<()>> {
        let (consensus, oracle) = (self.process(node)?.consensus.clone(), self.oracle.clone());
        self.trace.note(format_args!("{name} is deleted through {node}"));
        Some(tokio::spawn(async move {
            let change_id = oracle.record_request(&name, RepositoryChange::Delete);
            let answer = consensus.propose(Op::DeleteRepository { name, force: true }).await;
            oracle.record_reply(change_id, &answer);
        }))
    }

    /// Advances state time and all clocks beyond the grace period of garbage collection.
    pub async fn skip_grace_period(&self, node: NodeId) {
        // Use steps of less than an hour, because a longer step needs confirmation from a majority's clocks.
        for _ in 0..3 {
            self.env.advance_time(Duration::from_secs(50 * 60));
            self.must_propose(node, Op::Tick).await;
        }
    }
}
