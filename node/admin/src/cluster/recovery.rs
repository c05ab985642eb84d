//! What would be left if the others were lost, and going on without them (`protocols.md` §2.6).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId, Timestamp, causes, store::StoreError};
use flotilla_consensus::{Consent, PromotionError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::document::Recovery;
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{ClusterNode, Promotion, View};
use tokio::time::sleep;

use super::{Cluster, NodeIntegrity, NodeView, nodes::look_up};

/// Records that are read at once.
const PAGE: usize = 1_000;
/// Blobs whose holders are asked for, in a hundred round trips or more: with more it says so.
const BLOBS_MOST: u64 = 100_000;
/// Pages of links that are looked through for names.
const LINK_PAGES: usize = 100;
/// Repositories that are named.
const NAMED_MOST: usize = 20;
/// Copies that outlive the loss of one node of a region.
const COPIES: usize = 2;
/// Who asked for a promotion waits for so long until it is safe; the command line gives an answer two minutes.
const WAITS_MOST: Duration = Duration::from_secs(75);
/// Of the state's format: below it nobody knows of promotions.
const LEVEL: u16 = 5;

/// What is where, as of now.
#[derive(Clone, Debug)]
pub struct RecoveryStatus {
    pub cluster_epoch: u64,
    /// Entries of the log that this node has applied.
    pub applied: u64,
    /// Entries that a node which is not heard any more had applied, and this one lacks.
    pub missing_entries: u64,
    /// A majority agrees.
    pub has_leader: bool,
    /// Since a leader was heard here.
    pub leader_heard: Duration,
    /// Name of the node that has this one's word to go on alone: this one takes no part meanwhile.
    pub promised_to: Option<String>,
    /// How this epoch began, unless it is the first.
    pub promotion: Option<Promotion>,
    /// In the order of their names.
    pub regions: Vec<RegionStatus>,
    /// Pushed or promised ones that were looked for.
    pub blobs: u64,
    /// Of them, those that nobody has who answers.
    pub missing_blobs: u64,
    /// Some of the repositories that they belong to.
    pub repositories: Vec<String>,
    /// `false`: there are more blobs than were looked for.
    pub is_complete: bool,
    /// What is waited for before a change is acknowledged.
    pub recovery: Recovery,
    /// For how long this node acknowledges changes without hearing the regions for disaster recovery; `None`: without end.
    pub lease_left: Option<Duration>,
}

/// What would be left if all nodes elsewhere were lost.
#[derive(Clone, Debug, Default)]
pub struct RegionStatus {
    pub name: String,
    /// For disaster recovery.
    pub dr: bool,
    pub nodes: u64,
    pub answering: u64,
    /// Entries that fewer than two of its nodes have; `None`: too few answer.
    pub entries_behind: Option<u64>,
    /// When one of its nodes was last heard; `None`: this node is there, or none ever was.
    pub last_heard: Option<Timestamp>,
    /// Pushed or promised blobs of which it has fewer copies than two.
    pub blobs_behind: u64,
    /// Their lengths.
    pub bytes_behind: ByteLen,
    /// Since when the oldest image waits that is on its way there; `None`: none is.
    pub oldest_waiting: Option<Timestamp>,
    /// Every copy on its answering nodes has been read or written since then; `None` if one has not finished a scrub.
    pub verified_at: Option<Timestamp>,
    /// All that was acknowledged would be there.
    pub is_safe: bool,
}

/// Who goes on.
#[derive(Clone, Debug, Default)]
pub struct PromotionWish {
    /// Names or ids of those of whom more than half must agree.
    pub nodes: Vec<String>,
    /// All of this region instead; without both, of this node's.
    pub region: Option<String>,
    /// Fewer may agree, and a word that somebody else has does not count.
    pub by_force: bool,
    /// Nobody says that those who do not answer are off: their lease must have ended, which is waited for.
    pub by_lease: bool,
}

/// This node begins anew now, and goes on alone.
#[derive(Clone, Debug)]
pub struct Promoted {
    pub promotion: Promotion,
    /// Names of those that agreed; they come back as new nodes by themselves.
    pub agreed: Vec<String>,
}

/// The blobs that somebody was told are kept.
#[derive(Default)]
struct Survey {
    blobs: u64,
    /// By region: how many it has too few copies of, and their lengths.
    short: BTreeMap<String, (u64, ByteLen)>,
    missing: BTreeSet<Digest>,
    /// Those that told of themselves, and of all blobs.
    answering: BTreeSet<NodeId>,
    is_complete: bool,
}

impl Cluster {
    /// Asks the other nodes for what they have: seconds with many blobs.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub async fn recovery_status(&self, permit: Permit<'_>) -> Result<RecoveryStatus, ServiceError> {
        // A leader that was left with too few is still heard by them. On an isolated node the barrier would only run out.
        let has_leader = !self.consensus.is_isolated() && self.consensus.read_barrier().await.is_ok();
        // Before the others say how far they are: what they have applied by then is not behind.
        let view = self.view.load();
        let (nodes, integrity) = tokio::join!(self.list_nodes(permit, false), self.ask_integrity(false));
        let survey = self.survey_promised(&view, &nodes).await?;
        let raft = self.consensus.status();
        let last = raft.last_log.unwrap_or_default().0;
        let health = self.health.load();
        let heard = health.iter().filter(|(_, peer)| peer.suspect && peer.sample.seen.epoch == view.meta.cluster_epoch);
        let furthest = heard.map(|(_, peer)| peer.sample.seen.index.0).max().unwrap_or_default();
        let names: BTreeSet<&str> = nodes.iter().map(|node| node.record.region.as_str()).collect();
        let regions = names.into_iter().map(|name| self.region_status(name, &nodes, &view, &survey, &integrity));
        let regions = regions.collect::<Result<Vec<_>, StoreError>>()?;
        Ok(RecoveryStatus {
            cluster_epoch: view.meta.cluster_epoch.0,
            applied: view.applied.0,
            missing_entries: furthest.saturating_sub(last),
            has_leader,
            leader_heard: raft.leader_heard,
            promised_to: self.consensus.promised_to().map(|node| name_in(&view, node)),
            promotion: view.tables().promotion()?,
            regions,
            blobs: survey.blobs,
            missing_blobs: survey.missing.len() as u64,
            repositories: repositories_of(&view, &survey.missing)?,
            is_complete: survey.is_complete,
            recovery: view.recovery(),
            lease_left: self.consensus.lease_left(),
        })
    }

    fn region_status(
        &self,
        name: &str,
        nodes: &[NodeView],
        view: &View,
        survey: &Survey,
        integrity: &[NodeIntegrity],
    ) -> Result<RegionStatus, StoreError> {
        let here: Vec<&NodeView> = nodes.iter().filter(|node| node.record.region == name).collect();
        let answering = here.iter().filter(|node| survey.answering.contains(&node.record.id));
        let reports = answering.filter_map(|node| node.report.as_ref()?.as_ref().ok());
        let mut applied: Vec<u64> = reports.map(|report| report.applied.0).collect();
        applied.sort_unstable_by(|a, b| b.cmp(a));
        let copies = here.len().min(COPIES);
        let second = copies.checked_sub(1).and_then(|at| applied.get(at));
        let entries_behind = second.map(|second| view.applied.0.saturating_sub(*second));
        let (blobs_behind, bytes_behind) = survey.short.get(name).copied().unwrap_or_default();
        let oldest = view.tables().waiting_page(name, None, 1)?.pop();
        let has_this = here.iter().any(|node| node.record.id == self.node.node);
        let heard = here.iter().filter_map(|node| node.heard.as_ref()).map(|heard| heard.last_heard);
        let is_here = |id: NodeId| survey.answering.contains(&id) && here.iter().any(|node| node.record.id == id);
        let verified =
            integrity.iter().filter(|node| is_here(node.id)).map(|node| node.report.as_ref().ok()?.verified_at);
        Ok(RegionStatus {
            verified_at: verified.min().flatten(),
            name: name.to_owned(),
            dr: here.iter().any(|node| node.member.as_ref().is_some_and(|member| member.dr)),
            nodes: here.len() as u64,
            answering: applied.len() as u64,
            entries_behind,
            last_heard: heard.max().filter(|heard| !has_this && *heard > Timestamp(0)),
            blobs_behind,
            bytes_behind,
            oldest_waiting: oldest.map(|(image, _)| image.wanted_at),
            is_safe: entries_behind == Some(0) && blobs_behind == 0 && survey.is_complete,
        })
    }

    async fn survey_promised(&self, view: &View, nodes: &[NodeView]) -> Result<Survey, StoreError> {
        let regions: BTreeMap<NodeId, &str> =
            nodes.iter().map(|node| (node.record.id, node.record.region.as_str())).collect();
        let mut wanted: BTreeMap<&str, usize> = BTreeMap::new();
        for region in regions.values() {
            let copies = wanted.entry(*region).or_default();
            *copies = (*copies + 1).min(COPIES);
        }
        // Who has just failed to answer is not waited for again.
        let answering = nodes.iter().filter(|node| node.report.as_ref().is_some_and(Result::is_ok));
        let mut survey = Survey { answering: answering.map(|node| node.record.id).collect(), ..Survey::default() };
        let mut after: Option<Digest> = None;
        while survey.blobs < BLOBS_MOST {
            let page = view.tables().blobs_page(after.as_ref(), PAGE)?;
            after = page.last().map(|(digest, _)| *digest);
            // Of cached ones nobody is asked, and there may be a million.
            tokio::task::yield_now().await;
            let kept = page.iter().filter(|(_, record)| record.is_promised() && !record.condemned);
            let kept: Vec<_> = kept.map(|(digest, record)| (*digest, record.size)).collect();
            survey.blobs += kept.len() as u64;
            let holders = self.transfer.census(&mut survey.answering, &kept).await;
            for ((digest, len), holders) in kept.iter().zip(holders) {
                if holders.is_empty() {
                    survey.missing.insert(*digest);
                }
                for (region, copies) in &wanted {
                    let held = holders.iter().filter(|holder| regions.get(*holder) == Some(region)).count();
                    if held < *copies {
                        let (blobs, bytes) = survey.short.entry((*region).to_owned()).or_default();
                        *blobs += 1;
                        bytes.0 = bytes.0.saturating_add(len.unwrap_or_default().0);
                    }
                }
            }
            if page.len() < PAGE {
                survey.is_complete = true;
                break;
            }
        }
        Ok(survey)
    }

    /// This node goes on without those that are lost. What is decided when this returns is done by the next start of the process,
    /// which begins at once. Goes on when who asked goes away.
    ///
    /// # Errors
    /// `NotNow` says what is in the way, and what to do.
    pub async fn promote(self: &Arc<Self>, permit: Permit<'_>, wish: PromotionWish) -> Result<Promoted, ServiceError> {
        let (cluster, permit) = (self.clone(), permit.into_owned());
        self.to_the_end("promotion", async move {
            let promoted = cluster.go_on(&wish).await?;
            let (epoch, last) = (promoted.promotion.epoch.0, promoted.promotion.last.0);
            let permit = permit.as_permit();
            cluster.proposer.promoted(permit, &promoted.promotion);
            let caller = permit.caller();
            tracing::warn!(principal = %caller.principal, epoch, last, "this node was told to go on without the others");
            Ok(promoted)
        })
        .await
    }

    async fn go_on(&self, wish: &PromotionWish) -> Result<Promoted, ServiceError> {
        let view = self.view.load();
        let cluster = view.meta.cluster.filter(|_| view.meta.cluster_version >= LEVEL);
        let cluster = cluster.ok_or_else(|| {
            ServiceError::NotNow(format!(
                "the cluster is at level {}, and this needs {LEVEL}",
                view.meta.cluster_version
            ))
        })?;
        let among = self.among(&view, wish)?;
        let consent = self.consent(&view, &among, wish).await?;
        let promotion = Promotion {
            cluster,
            epoch: consent.epoch,
            node: self.node.node,
            last: consent.last,
            last_made: consent.last_made,
            at: self.host.clock.now(),
            authority: 0,
            signature: Bytes::new(),
        };
        let decided = match self.authorities.sign(promotion) {
            Ok(promotion) => {
                let done = self.consensus.go_on(promotion.clone()).await;
                done.map(|()| promotion).map_err(|error| refused(&view, &error))
            }
            Err(error) => Err(error),
        };
        match decided {
            Ok(promotion) => {
                let agreed = consent.by.iter().map(|node| name_in(&view, *node)).collect();
                Ok(Promoted { promotion, agreed })
            }
            Err(error) => {
                // Nobody is to wait for what does not come.
                let _ = self.consensus.withdraw().await;
                Err(error)
            }
        }
    }

    /// The word of the others, and nobody can acknowledge anything any more who did not give his. When it fails no word is kept.
    async fn consent(
        &self,
        view: &View,
        among: &BTreeSet<NodeId>,
        wish: &PromotionWish,
    ) -> Result<Consent, ServiceError> {
        let (drain, mut waited) = (self.host.tasks.drain(), Duration::ZERO);
        let mut stood = self.consensus.stand(among, wish.by_force).await;
        loop {
            let consent = stood.map_err(|error| refused(view, &error))?;
            if !wish.by_lease || consent.fenced_in == Some(Duration::ZERO) {
                return Ok(consent);
            }
            let Some(left) = consent.fenced_in.filter(|left| waited.saturating_add(*left) <= WAITS_MOST) else {
                let _ = self.consensus.withdraw().await;
                return Err(ServiceError::NotNow(unfenced(consent.fenced_in)));
            };
            tracing::info!(?left, "the lease of those that are lost has to end before this node goes on without them");
            tokio::select! {
                () = drain.begun() => {
                    // The way to the others is still open.
                    if self.consensus.promised_to() == Some(self.node.node) {
                        let _ = self.consensus.withdraw().await;
                    }
                    return Err(ServiceError::NotNow("this node stops: ask again".to_owned()));
                }
                () = sleep(left) => {}
            }
            waited += left;
            // A word may have been taken back meanwhile, or the others be there again.
            stood = self.consensus.stand_again(among, wish.by_force).await;
        }
    }

    /// Takes back this node's word that it, or another one, may go on alone. The name of who had it.
    ///
    /// # Errors
    /// `NotNow` when nobody has it, or when it is decided.
    pub async fn abort_promotion(&self, _: Permit<'_>) -> Result<String, ServiceError> {
        let view = self.view.load();
        let had = self.consensus.withdraw().await.map_err(|error| refused(&view, &error))?;
        let nobody = || ServiceError::NotNow("no promotion is under way here that could be taken back".to_owned());
        had.map(|node| name_in(&view, node)).ok_or_else(nobody)
    }

    fn among(&self, view: &View, wish: &PromotionWish) -> Result<BTreeSet<NodeId>, ServiceError> {
        let mut among = BTreeSet::new();
        for node in &wish.nodes {
            among.insert(look_up(view, node).ok_or_else(|| ServiceError::NoNode(node.clone()))?.id());
        }
        if wish.nodes.is_empty() {
            let region = wish.region.as_deref().unwrap_or(&self.node.region);
            let here = view.cluster.present().filter(|node| node.record.region == region);
            among = here.map(ClusterNode::id).collect();
        }
        if !among.contains(&self.node.node) {
            let text = format!("'{}' is not one of them: ask the node that should continue", self.node.name);
            return Err(ServiceError::NotNow(text));
        }
        Ok(among)
    }
}

fn unfenced(left: Option<Duration>) -> String {
    match left {
        Some(left) => format!(
            "the lost nodes may acknowledge changes for {} s more: ask again then. --yes says that they are off",
            left.as_secs().saturating_add(1)
        ),
        None => "more than half of the nodes for disaster recovery must agree, and know of the lease. If the lost \
                 nodes are off, confirm that with --yes instead"
            .to_owned(),
    }
}

/// For messages.
fn name_in(view: &View, id: NodeId) -> String {
    view.cluster.get(id).map_or_else(|| id.to_string(), |node| node.record.name.clone())
}

fn refused(view: &View, error: &PromotionError) -> ServiceError {
    let name = |node: &NodeId| name_in(view, *node);
    ServiceError::NotNow(match error {
        PromotionError::HasLeader(node) => {
            format!("'{}' follows a leader that may have a majority, or is one: nothing has to be promoted", name(node))
        }
        PromotionError::Majority { answering, voters } => format!(
            "{answering} of {voters} voters answer: they elect a leader by themselves. If one of them should not \
             count, stop it"
        ),
        PromotionError::Promised { node, to } => format!(
            "'{}' has promised to let '{}' go on: ask there, or take it back there with `flotilla dr abort`. When '{1}' is gone \
             for good, --force does without it",
            name(node),
            name(to)
        ),
        PromotionError::Behind { node, entries } => {
            format!("'{}' has {entries} changes that this node lacks: ask it to go on instead", name(node))
        }
        PromotionError::TooFew { promised, of } => format!(
            "{promised} of {of} nodes agree, and more than half must. If the others are off, use --force; if they are \
             not, you get two clusters that cannot be merged"
        ),
        PromotionError::Later(node) => {
            format!(
                "'{}' is in a later epoch: others have continued already, and this node joins them by itself",
                name(node)
            )
        }
        PromotionError::NotAsked => "the promotion was taken back".to_owned(),
        other => causes(other),
    })
}

/// Some of those that have these blobs.
fn repositories_of(view: &View, blobs: &BTreeSet<Digest>) -> Result<Vec<String>, StoreError> {
    let mut names: BTreeSet<Name> = BTreeSet::new();
    let mut after: Option<(Name, Digest)> = None;
    for _ in 0..LINK_PAGES {
        if blobs.is_empty() || names.len() >= NAMED_MOST {
            break;
        }
        let page = view.tables().links_page(after.as_ref(), PAGE)?;
        let of_them = page.iter().filter(|((_, digest), _)| blobs.contains(digest));
        names.extend(of_them.map(|((name, _), _)| name.clone()));
        after = page.last().map(|(key, _)| key.clone());
        if page.len() < PAGE {
            break;
        }
    }
    Ok(names.iter().take(NAMED_MOST).map(Name::to_string).collect())
}
