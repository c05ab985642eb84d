//! Finds or creates the cluster of a node that has an empty folder and a bootstrap secret. See
//! `docs/protocols.md#bootstrap`.
//!
//! Invariant: a node creates a cluster only if every seed has just said that it is empty, and has named that node as
//! the founder. A node that is a member, was one, or is being admitted never says so.

use std::{collections::BTreeSet, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_admin::{EnrolAnswer, EnrolRequest, SeedStatus};
use flotilla_aws::flotilla::JoinTokenText;
use flotilla_base::{NodeId, causes};
use flotilla_peer::{
    BootstrapSecret, Enrol, EnrolError, Fault, FaultKind, IDENTITY_FOLDER, NodeKey, ProvenIdentity, enrol,
};
use flotilla_registry::Refusal;
use flotilla_runtime::{Backoff, BoxFuture, Host};
use flotilla_storage::data_folder::DataFolder;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    MemberError, MembershipOptions, NodeCredentials, SeedPeer,
    joining::{self, ThrottledLog},
    next_state,
};
use crate::{StartError, config::ClusterConfig};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of addresses that are probed for one name, and of former peers.
pub(super) const MAX_ADDRESSES: usize = 16;
/// The pause between two rounds of probes while no member answers.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The pauses after a member has turned this node down. They grow, because members limit the rate of requests.
const RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(15) };

pub(super) enum Bootstrap {
    Joined(NodeCredentials),
    /// All seeds are empty, and this node is the first of them.
    MustFound,
}

/// What one address answered to a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reply {
    Seed(SeedStatus),
    /// A node answered, but did not prove that it has the secret. It may belong to a cluster.
    Unproven(String),
    Silent,
}

/// The result of one round of probes.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Join { address: SocketAddr, authority: [u8; 32] },
    Found,
    Wait { reason: String, is_refused: bool },
}

/// Probes the seeds until this node has joined their cluster, or has to create it. `former_peers` are the members that
/// the node knew before it was removed. Cancel safe.
///
/// # Errors
/// Fails if the secret cannot be read, the peer port cannot be opened, or the node's files cannot be written.
pub(super) async fn run(
    host: &Host,
    folder: &mut DataFolder,
    options: &MembershipOptions<'_>,
    secret_file: &Path,
    former_peers: &[SeedPeer],
    key: Arc<NodeKey>,
) -> Result<Bootstrap, StartError> {
    let mut cluster = options.config.cluster.clone();
    cluster.join.extend(former_peers.iter().flat_map(|peer| peer.addresses.first()).take(MAX_ADDRESSES).cloned());
    let mut prober = Prober::new(host, cluster, secret_file, folder.record.node);
    let mut was_member = !former_peers.is_empty();
    loop {
        let found = if was_member || prober.cluster.seeds.is_empty() {
            prober.find_member().await
        } else {
            let handler: Arc<dyn Enrol> = Arc::new(EmptyNode {
                host: host.clone(),
                secret_file: secret_file.into(),
                node: prober.node,
                seeds: seeds_hash(&prober.cluster),
                founder: prober.founder.subscribe(),
            });
            let responder = enrol::Responder::start(&options.config.peer.transport(), &key, &handler)?;
            let found = prober.find_member().await;
            responder.close().await;
            found
        };
        let Some((address, authority)) = found? else { return Ok(Bootstrap::MustFound) };
        let secret = BootstrapSecret::read(host, secret_file).await.map_err(MemberError::from)?;
        let token = JoinTokenText::new(authority, secret.join_secret(&key.pin()));
        let reason = match joining::request_admission(host, folder, options, &key, &token, &[address.to_string()]).await
        {
            Ok(EnrolAnswer::Admitted(admitted)) => {
                return Ok(Bootstrap::Joined(joining::finish(host, folder, options, key, *admitted).await?));
            }
            Ok(EnrolAnswer::Refused(Refusal::NodeGone(_))) => {
                // The cluster never accepts the id of a removed or lost node again.
                (was_member, prober.node) = (true, NodeId(host.entropy.u64()));
                folder.set_node_id(host, prober.node).await?;
                "it has left the cluster before, and takes a new id".to_owned()
            }
            Ok(EnrolAnswer::Refused(refusal @ Refusal::NodeNameTaken(_))) => {
                format!(
                    "{refusal}; set another node.name, or this node replaces that one as soon as it stops. A recovery \
                     node for which changes wait needs `flotilla node delete`"
                )
            }
            Ok(EnrolAnswer::Refused(refusal)) => causes(&MemberError::refused(refusal)),
            Ok(_) => MemberError::Unproven.to_string(),
            Err(MemberError::Enrol(EnrolError::Fault { source, .. })) if source.kind == FaultKind::Busy => {
                let cause = &source.message;
                format!("{address} accepts no changes ({cause}); promote a survivor only if most voters are lost")
            }
            Err(error) => causes(&error),
        };
        prober.log.info(&format!("waiting for the cluster to admit this node: {reason}"));
        prober.back_off().await;
    }
}

/// Probes on behalf of a seed that is not running. Returns the address of a member, or `None` once all other seeds have
/// said that they are empty. They then stay so, because they create no cluster without this seed. Cancel safe.
///
/// # Errors
/// Fails if the secret cannot be read.
pub(crate) async fn find_member_or_empty_seeds(
    host: &Host,
    cluster: &ClusterConfig,
    secret_file: &Path,
    report_wait: impl Fn(&str),
) -> Result<Option<SocketAddr>, MemberError> {
    let mut prober = Prober::new(host, cluster.clone(), secret_file, NodeId(host.entropy.u64()));
    let mut reported = String::new();
    loop {
        match prober.probe_all().await? {
            Decision::Join { address, .. } => return Ok(Some(address)),
            Decision::Wait { is_refused: false, .. } if prober.empty_seeds + 1 >= cluster.seeds.len() => {
                return Ok(None);
            }
            Decision::Wait { reason, .. } if reason != reported => {
                report_wait(&reason);
                reported = reason;
            }
            _ => {}
        }
        sleep(RETRY.first).await;
    }
}

/// Makes a removed node's folder that of a new node, so that its next start joins with the bootstrap secret. The blobs,
/// the keyring and the `members` file stay; that file keeps the node from ever creating a cluster.
///
/// The key is moved last. After a crash before that, the cluster refuses the node again, and this function runs again.
///
/// # Errors
/// Fails if the data folder cannot be written.
pub(crate) async fn forget_membership(host: &Host, folder: &DataFolder) -> Result<(), MemberError> {
    let (mover, path) = (host.clone(), folder.path().to_owned());
    let move_aside = move || {
        next_state::set_aside(&mover, &path, &next_state::LOG_FOLDERS)?;
        next_state::set_aside(&mover, &path, &[IDENTITY_FOLDER])
    };
    host.blocking.run(move_aside).await?;
    tracing::warn!("this node was removed; it has the bootstrap secret, so its next start joins as a new node");
    Ok(())
}

/// Answers the probes of the other seeds.
struct EmptyNode {
    host: Host,
    secret_file: Box<Path>,
    node: NodeId,
    seeds: [u8; 32],
    founder: watch::Receiver<Option<NodeId>>,
}

impl Enrol for EmptyNode {
    fn enrol(&self, _: SocketAddr, proven: ProvenIdentity, request: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async move {
            let Ok(EnrolRequest::Probe { nonce }) = EnrolRequest::decode(&request) else {
                return Err(Fault::new(FaultKind::Busy, "this node belongs to no cluster yet"));
            };
            let secret = BootstrapSecret::read(&self.host, &self.secret_file).await;
            let status = SeedStatus::Empty { node: self.node, seeds: self.seeds, founder: *self.founder.borrow() };
            let answer = match secret {
                Ok(secret) => EnrolAnswer::to_probe(&secret, &proven.spki, &nonce, status),
                Err(_) => EnrolAnswer::Unproven,
            };
            answer.encode().map_err(|error| Fault::failed(&error))
        })
    }
}

struct Prober<'a> {
    host: &'a Host,
    cluster: ClusterConfig,
    secret_file: &'a Path,
    node: NodeId,
    /// The node that answered at the first seed's name. It changes only between two rounds, so two nodes cannot both
    /// hear themselves named by each other, even if their names resolve differently.
    founder: watch::Sender<Option<NodeId>>,
    /// The members that were asked to admit this node. One may be cut off from the majority, so others come first.
    tried: BTreeSet<SocketAddr>,
    /// The number of seeds that were empty in the last complete round.
    empty_seeds: usize,
    log: ThrottledLog,
    pause: Duration,
}

impl<'a> Prober<'a> {
    fn new(host: &'a Host, cluster: ClusterConfig, secret_file: &'a Path, node: NodeId) -> Self {
        let (founder, tried, log) = (watch::Sender::new(None), BTreeSet::new(), ThrottledLog::new());
        Self { host, cluster, secret_file, node, founder, tried, empty_seeds: 0, log, pause: RETRY.first }
    }

    /// Returns the address and certificate authority of a member, or `None` if this node has to create the cluster.
    async fn find_member(&mut self) -> Result<Option<(SocketAddr, [u8; 32])>, MemberError> {
        loop {
            match self.probe_all().await? {
                Decision::Join { address, authority } => return Ok(Some((address, authority))),
                Decision::Found => return Ok(None),
                Decision::Wait { reason, is_refused } => {
                    self.log.info(&format!("waiting to create or join a cluster: {reason}"));
                    if is_refused { self.back_off().await } else { sleep(PROBE_INTERVAL).await }
                }
            }
        }
    }

    async fn back_off(&mut self) {
        sleep(self.pause).await;
        self.pause = RETRY.next(self.pause);
    }

    /// Probes every address of every name at once, and stops at the first member that was not tried yet.
    async fn probe_all(&mut self) -> Result<Decision, MemberError> {
        let secret = Arc::new(BootstrapSecret::read(self.host, self.secret_file).await?);
        let names: BTreeSet<String> = self.cluster.seeds.iter().chain(&self.cluster.join).cloned().collect();
        let lookups = names.into_iter().map(|name| async move { (enrol::resolve(&name).await, name) });
        let resolved = JoinSet::from_iter(lookups).join_all().await;
        let resolved: Vec<(String, Vec<SocketAddr>)> = resolved
            .into_iter()
            .map(|(found, name)| (name, found.into_iter().flatten().take(MAX_ADDRESSES).collect()))
            .collect();
        let addresses: BTreeSet<SocketAddr> = resolved.iter().flat_map(|(_, found)| found).copied().collect();
        let mut probes = JoinSet::new();
        for address in addresses {
            let (secret, nonce) = (secret.clone(), self.host.entropy.bytes());
            probes.spawn(async move { (address, probe(address, &secret, nonce).await) });
        }
        let (mut replies, mut tried_before) = (Vec::new(), None);
        while let Some(Ok((address, reply))) = probes.join_next().await {
            if let Reply::Seed(SeedStatus::Member { authority }) = reply {
                if self.tried.insert(address) {
                    return Ok(Decision::Join { address, authority });
                }
                tried_before = Some((address, authority));
            }
            let names = resolved.iter().filter(|(_, found)| found.contains(&address));
            replies.extend(names.map(|(name, _)| (name.as_str(), reply.clone())));
        }
        if let Some((address, authority)) = tried_before {
            self.tried = BTreeSet::from([address]);
            return Ok(Decision::Join { address, authority });
        }
        replies.sort_by_key(|(name, _)| *name);
        let empty_seeds = replies.iter().filter_map(|(name, reply)| match reply {
            Reply::Seed(SeedStatus::Empty { node, .. }) if self.cluster.seeds.iter().any(|seed| seed == name) => {
                Some(*node)
            }
            _ => None,
        });
        self.empty_seeds = BTreeSet::from_iter(empty_seeds).len();
        let first = self.cluster.seeds.iter().min().map(String::as_str);
        self.founder.send_replace(replies.iter().find_map(|(name, reply)| match reply {
            Reply::Seed(SeedStatus::Empty { node, .. }) if Some(*name) == first => Some(*node),
            _ => None,
        }));
        Ok(decide_without_member(&self.cluster, self.node, &replies))
    }
}

/// Returns the fingerprint of the authority of the cluster whose member answers at `address`.
pub(super) async fn authority_at(host: &Host, address: SocketAddr, secret: &BootstrapSecret) -> Option<[u8; 32]> {
    match probe(address, secret, host.entropy.bytes()).await {
        Reply::Seed(SeedStatus::Member { authority }) => Some(authority),
        _ => None,
    }
}

async fn probe(address: SocketAddr, secret: &BootstrapSecret, nonce: [u8; 16]) -> Reply {
    let request = match (EnrolRequest::Probe { nonce }).encode() {
        Ok(request) => request,
        Err(error) => return Reply::Unproven(causes(&error)),
    };
    match timeout(PROBE_TIMEOUT, enrol::probe(address, secret, request)).await {
        Err(_) | Ok(Err(EnrolError::Unreachable { .. } | EnrolError::Socket(_))) => Reply::Silent,
        Ok(Err(error)) => Reply::Unproven(causes(&error)),
        Ok(Ok(answer)) => match EnrolAnswer::decode(&answer) {
            // The nonce is never used again, so the timing of this comparison reveals nothing of use.
            Ok(EnrolAnswer::Seed { proof, status }) if proof == secret.server_proof(&nonce) => Reply::Seed(status),
            _ => Reply::Unproven("it has another bootstrap secret, or none".to_owned()),
        },
    }
}

/// Decides whether `node` creates the cluster, given the `replies` from each name, none of which came from a member.
fn decide_without_member(cluster: &ClusterConfig, node: NodeId, replies: &[(&str, Reply)]) -> Decision {
    let wait = |reason: String| Decision::Wait { reason, is_refused: false };
    for (name, reply) in replies {
        if let Reply::Unproven(why) = reply {
            return Decision::Wait { reason: format!("{name} did not accept this node: {why}"), is_refused: true };
        }
    }
    let names: BTreeSet<&str> = cluster.seeds.iter().map(String::as_str).collect();
    let (mut nodes, mut silent, mut is_named_by_all) = (Vec::new(), Vec::new(), true);
    for &name in &names {
        let mut answering = BTreeSet::new();
        for (_, reply) in replies.iter().filter(|(from, _)| *from == name) {
            if let Reply::Seed(SeedStatus::Empty { node: other, seeds, founder }) = reply {
                if *seeds != seeds_hash(cluster) {
                    return wait(format!("{name} has another list in cluster.seeds"));
                }
                answering.insert(*other);
                is_named_by_all &= *founder == Some(node);
            }
        }
        match answering.pop_first() {
            None => silent.push(name),
            Some(one) if answering.is_empty() && !nodes.contains(&one) => nodes.push(one),
            Some(_) => return wait(format!("{name} does not name one node of its own, as each seed must")),
        }
    }
    match names.first() {
        None => wait(format!("no member answers at {}", cluster.join.join(", "))),
        Some(_) if !silent.is_empty() => wait(format!("no member answers, and no answer from {}", silent.join(", "))),
        Some(_) if nodes.first() == Some(&node) && is_named_by_all => Decision::Found,
        Some(first) => wait(format!("all seeds are empty; {first} creates the cluster once all have reached it")),
    }
}

/// Returns a hash of the seeds that does not depend on their order.
fn seeds_hash(cluster: &ClusterConfig) -> [u8; 32] {
    let names: BTreeSet<&str> = cluster.seeds.iter().map(String::as_str).collect();
    flotilla_peer::fingerprint(Vec::from_iter(names).join(",").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(seeds: &[&str]) -> ClusterConfig {
        let seeds = seeds.iter().map(ToString::to_string).collect();
        ClusterConfig { seeds, join: vec!["all:1".to_owned()], ..ClusterConfig::default() }
    }

    fn empty(node: u64, seeds: &[&str]) -> Reply {
        naming(Some(1), node, seeds)
    }

    fn naming(founder: Option<u64>, node: u64, seeds: &[&str]) -> Reply {
        let (node, founder) = (NodeId(node), founder.map(NodeId));
        Reply::Seed(SeedStatus::Empty { node, seeds: seeds_hash(&cluster(seeds)), founder })
    }

    const SEEDS: &[&str] = &["b:1", "a:1"];

    #[test]
    fn only_the_first_seed_founds_when_all_are_empty() {
        // One address of a name may be silent, as when a node listens on IPv4 only.
        let replies = [("a:1", empty(1, SEEDS)), ("b:1", Reply::Silent), ("b:1", empty(0, &["a:1", "b:1"]))];
        let founds = |node| decide_without_member(&cluster(SEEDS), NodeId(node), &replies) == Decision::Found;
        assert_eq!([1, 0, 3].map(founds), [true, false, false]);
    }

    #[test]
    fn any_doubt_about_another_node_prevents_founding() {
        let b = ("b:1", empty(2, SEEDS));
        for (others, named) in [
            (vec![], "no answer from b:1"),
            (vec![("b:1", Reply::Silent)], "no answer from b:1"),
            (vec![("b:1", naming(None, 2, SEEDS))], "once all have reached it"),
            // The other seed has an outdated answer from DNS, and takes itself for the first.
            (vec![("b:1", naming(Some(2), 2, SEEDS))], "once all have reached it"),
            (vec![("b:1", empty(2, &["b:1"]))], "b:1 has another list"),
            (vec![("b:1", empty(1, SEEDS))], "b:1 does not name one node"),
            (vec![b.clone(), ("a:1", empty(3, SEEDS))], "a:1 does not name one node"),
            (vec![b, ("all:1", Reply::Unproven("why".to_owned()))], "all:1 did not accept this node: why"),
        ] {
            let replies = [vec![("a:1", empty(1, SEEDS))], others].concat();
            let decision = decide_without_member(&cluster(SEEDS), NodeId(1), &replies);
            assert!(matches!(&decision, Decision::Wait { reason, .. } if reason.contains(named)), "{decision:?}");
        }
        assert_ne!(decide_without_member(&cluster(&[]), NodeId(1), &[("all:1", empty(1, &[]))]), Decision::Found);
    }
}
