//! Lists the downloads of all nodes and agents by image, from the nodes' memory.
//!
//! The answering node first asks each node for its [`Activity`], and finds the images of the blobs in it. Then each
//! node sums up its own agents by those images, so that no message grows with the number of agents.

mod images;
mod sums;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use flotilla_aws::{
    flotilla::{ListRolloutsOutput, Rollout, RolloutMachines},
    json,
};
use flotilla_base::NodeId;
use flotilla_fleet::{Fleet, MAX_UNSHARED};
use flotilla_oci::{Digest, Name};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Router, Serve};
use flotilla_runtime::ByteStream;
use flotilla_transfer::Progress;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::images::{Catalog, Image, Subject};
use crate::{
    Access, Parts, Permit, Pull, ServiceError, Warmer,
    pull::{RecentImage, RecentRefusal},
    warming::warm::RecentWarming,
};

/// Maximum number of rollouts in the list.
const MAX_LISTED: usize = 20;
/// Maximum number of rollouts for which one node sums up its agents.
const MAX_SUMS: usize = 100;
/// Maximum number of different blobs that one node names for its agents.
const MAX_AGENT_BLOBS: usize = 1_024;

/// One node's records of recent downloads.
#[derive(Serialize, Deserialize)]
struct Activity {
    /// Each fill, with its repository if a client of this node has asked for the blob.
    fills: Vec<(Option<Name>, Progress)>,
    agent_blobs: HashSet<(Name, Digest)>,
    refusals: Vec<RecentRefusal>,
    images: Vec<RecentImage>,
    warmings: Vec<RecentWarming>,
    is_cut: bool,
}

#[derive(Clone, Serialize, Deserialize)]
struct SumRequest {
    only: Option<Name>,
    images: Vec<Image>,
}

#[derive(Default, Serialize, Deserialize)]
struct AgentSums {
    sums: Vec<(Subject, RolloutMachines)>,
    is_cut: bool,
}

/// Asks a node for its activity. If the request names a repository, the agents' other blobs are left out.
struct GetActivity;

impl Protocol for GetActivity {
    const KIND: Kind = Kind(0x050A);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(2);
    const AFTER_SEEN: bool = false;
    type Request = Option<Name>;
    type Response = Activity;
}

/// Asks a node for its [`AgentSums`]. They are JSON, because the API's shapes may gain members.
struct SumAgents;

impl Protocol for SumAgents {
    const KIND: Kind = Kind(0x050B);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(2);
    const AFTER_SEEN: bool = false;
    type Request = SumRequest;
    type Response = Vec<u8>;
}

pub struct Rollouts {
    parts: Parts,
    access: Arc<Access>,
    pull: Arc<Pull>,
    warm: Arc<Warmer>,
    fleet: Arc<Fleet>,
}

impl Rollouts {
    pub(crate) fn new(
        parts: &Parts,
        access: Arc<Access>,
        pull: Arc<Pull>,
        warm: Arc<Warmer>,
        fleet: Arc<Fleet>,
    ) -> Self {
        Self { parts: parts.clone(), access, pull, warm, fleet }
    }

    pub(crate) fn mount(self: &Arc<Self>, router: Router) -> Router {
        router.mount::<GetActivity>(self).mount::<SumAgents>(self)
    }

    /// Lists the rollouts of `only` one repository or prefix, or of all that the caller is not denied. Cancel safe.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn list(&self, permit: Permit<'_>, only: Option<Name>) -> Result<ListRolloutsOutput, ServiceError> {
        let (view, began) = (self.parts.view.load(), Instant::now());
        let nodes = Vec::from_iter(view.cluster.present().map(|node| node.record.clone()));
        let mut answers = join_all(nodes.iter().map(|node| self.activity_of(node.id, only.clone()))).await;
        share_repositories(&mut answers);
        let (answers, images) = (self.parts.host.blocking)
            .run(move || images::find(&view, answers.iter().flatten()).map(|images| (answers, images)))
            .await?;

        let mut request = SumRequest { only, images: images.clone() };
        request.images.iter_mut().for_each(|it| it.requested.age_ms += began.elapsed().as_millis() as u64);
        let asked = nodes.iter().zip(&answers).map(|(node, answer)| self.sums_of(node.id, answer.as_ref(), &request));
        let agents = join_all(Vec::from_iter(asked)).await;

        let (mut listed, mut rollouts) = (ListRolloutsOutput::default(), BTreeMap::<Subject, Rollout>::new());
        let (catalog, warmings) = (Catalog::new(&images), latest_warmings(&answers));
        for ((node, activity), agents) in nodes.iter().zip(&answers).zip(agents) {
            listed.silent_nodes.extend(agents.is_none().then(|| node.name.clone()));
            let agents = agents.unwrap_or_default();
            listed.truncated |= agents.is_cut || activity.as_ref().is_some_and(|it| it.is_cut);
            for (subject, sum) in agents.sums {
                sums::merge(&mut rollouts.entry(subject).or_default().agents, sum);
            }
            let fills = activity.iter().flat_map(|it| &it.fills).map(|(name, fill)| (name.as_ref(), *fill));
            let mut tallies = catalog.tally(fills);
            // A silent node is listed only for what it is known to lack.
            for (subject, warming) in &warmings {
                if let Some(warmed) = warming.nodes.iter().find(|it| it.name == node.name)
                    && (activity.is_some() || warmed.stored_bytes < warming.bytes)
                {
                    tallies.entry(subject.clone()).or_default().add_warming(warming, warmed);
                }
            }
            for refusal in activity.iter().flat_map(|it| &it.refusals) {
                for image in images.iter().filter(|it| refusal.stops(&it.requested, &it.children)) {
                    tallies.entry(image.subject()).or_default().add_refusal();
                }
            }
            for (subject, tally) in tallies {
                sums::merge(
                    &mut rollouts.entry(subject).or_default().nodes,
                    tally.of_machine(&node.name, &node.region),
                );
            }
        }

        let visibility = self.access.visibility(permit)?;
        rollouts.retain(|it, _| selects(request.only.as_ref(), it.repository.as_ref()));
        rollouts.retain(|it, _| it.repository.as_ref().is_none_or(|name| visibility.shows(name)));
        listed.rollouts.extend(rollouts.into_iter().map(|(subject, rollout)| Rollout {
            state: rollout.nodes.state().min(rollout.agents.state()),
            image_tag: catalog.tag_of(&subject).map(ToString::to_string),
            repository_name: subject.repository.map(|name| name.to_string()),
            image_digest: subject.image.map(|digest| digest.to_string()),
            ..rollout
        }));
        listed.rollouts.sort_by_key(|it| {
            let age_ms = if it.agents.count > 0 { it.agents.age_ms } else { it.nodes.age_ms };
            (!it.state.is_running(), it.repository_name.is_none(), age_ms)
        });
        listed.omitted = listed.rollouts.len().saturating_sub(MAX_LISTED) as u64;
        listed.rollouts.truncate(MAX_LISTED);
        Ok(listed)
    }

    async fn activity_of(&self, node: NodeId, only: Option<Name>) -> Option<Activity> {
        if node == self.parts.node.node {
            return Some(self.activity(only).await);
        }
        (!self.parts.health.load().is_suspect(node)).then_some(())?;
        Some(self.parts.peers.call::<GetActivity>(node, &only).await.ok()?.head)
    }

    async fn sums_of(&self, node: NodeId, activity: Option<&Activity>, request: &SumRequest) -> Option<AgentSums> {
        if activity?.agent_blobs.is_empty() {
            Some(AgentSums::default())
        } else if node == self.parts.node.node {
            Some(self.sum_agents(request.clone()).await)
        } else {
            json::decode(&self.parts.peers.call::<SumAgents>(node, request).await.ok()?.head).ok()
        }
    }

    async fn activity(&self, only: Option<Name>) -> Activity {
        let (fleet, now, recent) = (self.fleet.clone(), Instant::now(), &self.pull.recent);
        let find_blobs = move || {
            let (agents, mut blobs) = (fleet.downloads().0, HashSet::new());
            for (repository, download) in agents.iter().flat_map(|agent| agent.at(now)) {
                if blobs.len() < MAX_AGENT_BLOBS && selects(only.as_ref(), Some(repository)) {
                    blobs.insert((repository.clone(), download.blob));
                }
            }
            blobs
        };
        let agent_blobs = self.parts.host.blocking.run(find_blobs).await;
        let (fills, is_cut) = self.fills();
        Activity {
            fills,
            // Refusals are read first, so that none seems older than its own request.
            refusals: recent.refusals(),
            images: recent.images(),
            warmings: self.warm.recent(),
            is_cut: is_cut || agent_blobs.len() >= MAX_AGENT_BLOBS,
            agent_blobs,
        }
    }

    /// Returns this node's fills, with its failed requests for other blobs, and whether some are missing.
    fn fills(&self) -> (Vec<(Option<Name>, Progress)>, bool) {
        let ((fills, is_cut), mut listed) = (self.parts.transfer.recent_fills(), self.pull.recent.failures());
        let begun: HashSet<Digest> = fills.iter().filter(|it| !it.is_refused()).map(|it| it.blob).collect();
        listed.retain(|(_, it)| !begun.contains(&it.blob));
        let failed: HashSet<Digest> = listed.iter().map(|(_, it)| it.blob).collect();
        let others = fills.into_iter().filter(|it| !failed.contains(&it.blob));
        listed.extend(others.map(|fill| (self.pull.recent.repository_of(&fill.blob), fill)));
        for (_, fill) in listed.iter_mut().filter(|(_, it)| it.is_refused()) {
            fill.held = self.parts.blobs.available_len(&fill.blob).0;
        }
        (listed, is_cut)
    }

    async fn sum_agents(&self, SumRequest { only, mut images }: SumRequest) -> AgentSums {
        // Agents do not report small blobs, so no retry would clear the refusal of one.
        images.iter_mut().for_each(|image| image.blobs.retain(|_, len| *len > MAX_UNSHARED.0));
        let (fleet, now) = (self.fleet.clone(), Instant::now());
        let sum = move || {
            let ((agents, is_cut), catalog) = (fleet.downloads(), Catalog::new(&images));
            let mut all = BTreeMap::<Subject, RolloutMachines>::new();
            for agent in &agents {
                let downloads = agent.at(now).map(|(name, download)| (Some(name), download));
                let wanted = downloads.filter(|(name, _)| selects(only.as_ref(), *name));
                for (subject, tally) in catalog.tally(wanted) {
                    let machine = tally.of_machine(&agent.address.to_string(), &agent.zone);
                    sums::merge(all.entry(subject).or_default(), machine);
                }
            }
            let (is_cut, mut sums) = (is_cut || all.len() > MAX_SUMS, Vec::from_iter(all));
            sums.sort_by_key(|(_, sum)| (!sum.state().is_running(), sum.age_ms));
            sums.truncate(MAX_SUMS);
            AgentSums { sums, is_cut }
        };
        self.parts.host.blocking.run(sum).await
    }
}

/// Returns whether a repository is the `only` one that is wanted, or lies below it.
fn selects(only: Option<&Name>, repository: Option<&Name>) -> bool {
    let Some(only) = only else { return true };
    let rest = repository.and_then(|name| name.as_str().strip_prefix(only.as_str()));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Gives a fill that runs for another node the repository that this other node knows.
fn share_repositories(answers: &mut [Option<Activity>]) {
    let fills = answers.iter().flatten().flat_map(|it| &it.fills);
    let known: HashMap<Digest, Name> = fills.filter_map(|(name, fill)| Some((fill.blob, name.clone()?))).collect();
    for (name, fill) in answers.iter_mut().flatten().flat_map(|it| &mut it.fills) {
        *name = name.take().or_else(|| known.get(&fill.blob).cloned());
    }
}

/// Returns the last step of each image's warming. Its steps may have run on different nodes.
fn latest_warmings(answers: &[Option<Activity>]) -> BTreeMap<Subject, &RecentWarming> {
    let mut latest = BTreeMap::new();
    for warming in answers.iter().flatten().flat_map(|it| &it.warmings) {
        let known = latest.entry(Subject::image(&warming.repository, warming.digest)).or_insert(warming);
        if warming.idle_ms < known.idle_ms {
            *known = warming;
        }
    }
    latest
}

impl Serve<GetActivity> for Rollouts {
    async fn serve(self: Arc<Self>, _: Peer, only: Option<Name>, _: ByteStream) -> Result<Answer<Activity>, Fault> {
        Ok(Answer::head(self.activity(only).await))
    }
}

impl Serve<SumAgents> for Rollouts {
    async fn serve(self: Arc<Self>, _: Peer, request: SumRequest, _: ByteStream) -> Result<Answer<Vec<u8>>, Fault> {
        Ok(Answer::head(json::encode(&self.sum_agents(request).await)))
    }
}
