//! Signs the images that pushes have queued. The work on one image is implemented in `service`.
//!
//! The leader signs at once. The other nodes step in for a repository whose queue does not move, because the leader's
//! disk may be full or broken. No lease is needed, since the state accepts only the first result for an image.

mod metrics;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{NodeId, causes, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_runtime::{Host, Published};
use flotilla_service::ManagedSigning;
use flotilla_state::{Tables, View};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep, timeout};

use crate::RaftGroup;

/// Maximum number of repositories in which a node signs at once.
const MAX_REPOSITORIES: usize = 8;
/// Maximum number of images that are signed at once in one repository. The next repository then has its turn.
const MAX_IMAGES: usize = 4;
/// Maximum time for one image. It covers the two waits of 40 s for the regions of `dr.sync`.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(100);
/// The pause of a repository after a turn without progress. It doubles with each such turn.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long the first standby watches a queue before it steps in. Each further one watches that much longer.
const STANDBY_DELAY: Duration = Duration::from_secs(5);
/// How long an idle job lets the answer to a push go first. Both need the processors and the disk.
const HEAD_START: Duration = Duration::from_millis(10);
/// Time between two checks of the leadership and of the pauses, while images wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub struct SigningParts {
    pub host: Host,
    pub node: NodeId,
    pub view: Published<View>,
    pub group: Arc<dyn RaftGroup>,
    pub signing: Arc<ManagedSigning>,
}

/// Starts the job, which runs until the node stops.
pub fn spawn_signing_job(parts: SigningParts, registry: &mut Registry) {
    metrics::register(registry, parts.view.clone());
    let tasks = parts.host.tasks.clone();
    tasks.spawn_job("signing", Arc::new(parts), |parts| async move {
        let mut view = parts.view.clone();
        let work = async {
            while view.wait_until(has_waiting_images).await.is_some() {
                sleep(HEAD_START).await;
                parts.empty_queue().await;
            }
        };
        parts.host.tasks.drain().unless_begun(Box::pin(work)).await;
    });
}

fn has_waiting_images(view: &View) -> bool {
    view.meta.signs_images() && view.tables().signing_counts().is_ok_and(|counts| counts.waiting > 0)
}

impl SigningParts {
    /// Gives the repositories their turns until no image waits.
    async fn empty_queue(&self) {
        let (mut view, mut turns, mut running) = (self.view.clone(), Turns::default(), FuturesUnordered::new());
        while !running.is_empty() || has_waiting_images(&view.load()) {
            let (leads, current) = (self.group.is_leader(), view.load());
            let rank = current.cluster.present().take_while(|node| node.record.id != self.node).count();
            let delay = (!leads).then(|| STANDBY_DELAY * u32::try_from(rank + 1).unwrap_or(u32::MAX));
            match turns.begin(|| queue_heads(current.tables()), delay, Instant::now()) {
                Ok(begun) => running.extend(begun.into_iter().map(|repository| self.take_turn(repository))),
                Err(error) => tracing::warn!(error = causes(&error), "failed to read the queue of images to sign"),
            }
            drop(current);
            tokio::select! {
                Some((repository, has_moved)) = running.next() => turns.end(repository, has_moved, Instant::now()),
                Some(_) = view.changed(), if leads => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Signs the first images of a repository. Returns it with whether its queue has moved.
    async fn take_turn(&self, repository: Name) -> (Name, bool) {
        let Ok(images) = self.view.load().tables().images_to_sign(&repository, MAX_IMAGES) else {
            return (repository, false);
        };
        let ended = join_all(images.iter().map(|digest| self.sign(&repository, digest))).await;
        (repository, ended.is_empty() || ended.contains(&true))
    }

    /// Signs one image, and returns whether its wait has ended.
    async fn sign(&self, repository: &Name, digest: &Digest) -> bool {
        let error = match timeout(IMAGE_TIMEOUT, Box::pin(self.signing.sign(repository, digest))).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(causes(&error)),
            Err(_) => Some("timed out".to_owned()),
        };
        if let Some(error) = error {
            tracing::warn!(%repository, %digest, error, "failed to sign an image; it will be tried again");
        }
        self.view.load().tables().is_being_signed(repository, digest).is_ok_and(|waits| !waits)
    }
}

/// Returns each repository in which images wait, with the first of them.
fn queue_heads(tables: Tables<'_>) -> Result<Heads, StoreError> {
    let (mut heads, mut last) = (Heads::new(), None);
    while let Some(repository) = tables.next_signing_repository(last.as_ref())? {
        heads.extend(tables.images_to_sign(&repository, 1)?.pop().map(|first| (repository.clone(), first)));
        last = Some(repository);
    }
    Ok(heads)
}

type Heads = BTreeMap<Name, Digest>;

/// Decides, without I/O, which repositories this node works on next.
#[derive(Default)]
struct Turns {
    /// The repositories that have not had their turn in this round.
    round: VecDeque<Name>,
    running: BTreeSet<Name>,
    /// The end and the length of each repository's last pause.
    pauses: BTreeMap<Name, (Instant, Duration)>,
    /// The time and the result of a standby's last look at the queue.
    watched: Option<(Instant, Heads)>,
    /// The repositories whose first image did not change between a standby's last two looks.
    stalled: BTreeSet<Name>,
}

impl Turns {
    /// Returns the repositories whose turns begin now. A standby passes its delay, and the leader none.
    fn begin<E>(
        &mut self,
        read_heads: impl FnOnce() -> Result<Heads, E>,
        standby_delay: Option<Duration>,
        now: Instant,
    ) -> Result<Vec<Name>, E> {
        if self.round.is_empty() && self.running.len() < MAX_REPOSITORIES {
            let heads = read_heads()?;
            self.pauses.retain(|repository, _| heads.contains_key(repository));
            self.round.extend(heads.keys().cloned());
            if let Some(delay) = standby_delay {
                self.watch(heads, delay, now);
            }
        }
        let mut begun = Vec::new();
        while self.running.len() < MAX_REPOSITORIES
            && let Some(repository) = self.round.pop_front()
        {
            let is_own = standby_delay.is_none() || self.stalled.contains(&repository);
            let is_paused = self.pauses.get(&repository).is_some_and(|(until, _)| now < *until);
            if is_own && !is_paused && self.running.insert(repository.clone()) {
                begun.push(repository);
            }
        }
        Ok(begun)
    }

    fn watch(&mut self, heads: Heads, delay: Duration, now: Instant) {
        match &self.watched {
            Some((at, _)) if now < *at + delay => return,
            Some((_, before)) => {
                let unchanged = heads.iter().filter(|(repository, first)| before.get(*repository) == Some(*first));
                self.stalled = unchanged.map(|(repository, _)| repository.clone()).collect();
            }
            None => {}
        }
        self.watched = Some((now, heads));
    }

    fn end(&mut self, repository: Name, has_progress: bool, now: Instant) {
        self.running.remove(&repository);
        let last_pause = self.pauses.remove(&repository);
        if !has_progress {
            let pause = last_pause.map_or(FIRST_PAUSE, |(_, pause)| (pause * 2).min(LONGEST_PAUSE));
            self.pauses.insert(repository, (now + pause, pause));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> Name {
        format!("r{number:02}").parse().unwrap()
    }

    /// Begins turns for a queue in which repository `n` has the first image `firsts[n]`.
    fn begin(turns: &mut Turns, firsts: &[u8], delay: Option<Duration>, now: Instant) -> Vec<Name> {
        let heads = firsts.iter().enumerate().map(|(at, first)| (name(at), Digest::Sha256([*first; 32])));
        turns.begin(|| Ok::<_, ()>(heads.collect()), delay, now).unwrap()
    }

    #[test]
    fn every_repository_has_a_turn_before_any_has_a_second() {
        let (mut turns, now, firsts) = (Turns::default(), Instant::now(), [0; MAX_REPOSITORIES + 1]);
        assert_eq!(begin(&mut turns, &firsts, None, now), Vec::from_iter((0..MAX_REPOSITORIES).map(name)));
        assert_eq!(begin(&mut turns, &firsts, None, now), []);
        turns.end(name(0), true, now);
        assert_eq!(begin(&mut turns, &firsts, None, now), [name(MAX_REPOSITORIES)]);
        turns.end(name(1), true, now);
        assert_eq!(begin(&mut turns, &firsts, None, now), [name(0)]);
    }

    #[test]
    fn a_stuck_repository_pauses_ever_longer_and_holds_up_no_other() {
        let (mut turns, mut now) = (Turns::default(), Instant::now());
        for pause in [1, 2, 4, 8, 16, 30, 30].map(Duration::from_secs) {
            assert_eq!(begin(&mut turns, &[0, 0], None, now), [name(0), name(1)]);
            turns.end(name(0), false, now);
            turns.end(name(1), true, now);
            now += pause;
            assert_eq!(begin(&mut turns, &[0, 0], None, now - Duration::from_millis(1)), [name(1)]);
            turns.end(name(1), true, now);
        }
    }

    #[test]
    fn a_standby_steps_in_only_where_the_queue_does_not_move() {
        let (mut turns, now, delay) = (Turns::default(), Instant::now(), STANDBY_DELAY);
        assert_eq!(begin(&mut turns, &[0, 0], Some(delay), now), []);
        assert_eq!(begin(&mut turns, &[0, 1], Some(delay), now + delay / 2), []);
        assert_eq!(begin(&mut turns, &[0, 1], Some(delay), now + delay), [name(0)]);
        turns.end(name(0), true, now + delay);
        assert_eq!(begin(&mut turns, &[1, 2], Some(delay), now + delay), [name(0)], "it goes on until its next look");
        turns.end(name(0), true, now + delay);
        assert_eq!(begin(&mut turns, &[2, 3], Some(delay), now + delay * 2), []);
    }
}
