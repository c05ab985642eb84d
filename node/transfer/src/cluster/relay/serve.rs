//! Answers `Relay` requests, as the source of a rollout or as a parent.

use std::sync::Arc;

use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_peer::{Answer, Fault, Peer, Serve};
use flotilla_placement::{Rank, Rollout, fan_out};
use flotilla_runtime::ByteStream;
use flotilla_storage::BlobLookup;
use flotilla_upstream::Priority;

use super::{
    MAX_SKIPPED, PROBE_LEAD_FACTOR, Place, Relay, RelayOptions, Step,
    children::{Candidate, RolloutKey, Slot},
};
use crate::{
    Transfer,
    cluster::{
        ClusterHandle,
        frames::End,
        protocol::{MAX_ORIGINS, WantMode, WantRequest},
        response::{OpenedBlob, respond},
        serve::{check_source, malformed, open, proof_origin},
    },
    fill::{Fill, Follower, urgency::Urgency},
    reader::feeding::Trickle,
};

/// A guest gets a smaller blob straight from the source. Finding a parent takes round trips between the regions, which
/// would cost more than the second copy.
const MIN_LEN_FOR_GUESTS: ByteLen = ByteLen::mib(4);

impl Serve<Relay> for Transfer {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        (request, options): (WantRequest, RelayOptions),
        _: ByteStream,
    ) -> Result<Answer<()>, Fault> {
        if request.origins.len() > MAX_ORIGINS || options.skipped.len() > MAX_SKIPPED {
            return Err(malformed("too many origins or skipped nodes for one blob"));
        }
        if let Step::Join { rank: Some(rank), .. } | Step::Attach(rank) = options.step
            && rank.node != from.node
        {
            return Err(malformed("the rank belongs to another node"));
        }
        let shutdown_guard = self.core.cluster.shutdown_guard();
        Ok(respond(Box::pin(open_for_relay(self, from, request, options)), Some(shutdown_guard)))
    }
}

async fn open_for_relay(
    transfer: Arc<Transfer>,
    from: Peer,
    request: WantRequest,
    options: RelayOptions,
) -> Result<OpenedBlob, End> {
    let (cluster, offset) = (&transfer.core.cluster, request.from);
    let key: RolloutKey = (request.digest, proof_origin(&request)?.cloned());
    // The requester has given up the region head. Send it back there, unless this node cannot use the head either.
    if request.mode == WantMode::Lead
        && matches!(options.step, Step::Join { .. })
        && !matches!(transfer.core.blobs.peek(&request.digest).await, Ok(BlobLookup::Complete(_)))
        && let Some(head) = cluster.working_head(&request.digest).await
    {
        return Err(End::Redirect(head));
    }
    let mut opened = match options.step {
        Step::Join { .. } => open(transfer.clone(), from, request).await?,
        Step::Attach(_) | Step::Probe { .. } => open_as_parent(&transfer, &key, request).await?,
    };
    if opened.until.is_some() {
        return Err(End::NotHere);
    }
    opened.reader = opened.reader.with_unverified_end();
    let fill = opened.follow.as_ref().map(|follow| follow.fill().clone());
    let fan_out = cluster.fan_out(opened.head.len);
    let candidate = Candidate { key: &key, skipped: &options.skipped, fan_out, fill: fill.as_deref() };
    match options.step {
        Step::Join { rank: Some(rank), .. } if rank.is_guest() && opened.head.len < MIN_LEN_FOR_GUESTS => {}
        Step::Join { rank, is_background } => cluster.place(&mut opened, from.node, rank, is_background, &candidate)?,
        Step::Attach(rank) if rank.is_guest() => opened.slot = Some(cluster.admit_guest(rank, &candidate)?),
        Step::Attach(rank) => opened.slot = Some(cluster.children.admit(rank, &candidate)?),
        Step::Probe { lead } if opened.reader.readable().0 >= offset.saturating_add(lead) => {
            // Without a limit, the transport would read many megabytes into its buffer for a moment's test.
            opened.reader = opened.reader.range(ByteRange { start: offset, end: offset + lead / PROBE_LEAD_FACTOR });
        }
        Step::Probe { .. } => return Err(End::NotHere),
    }
    let rank = match options.step {
        Step::Attach(rank) => Some(rank),
        _ => opened.place.as_ref().map(|place| place.rank),
    };
    if rank.is_some_and(|rank| rank.is_background && !rank.is_guest()) {
        opened.trickle = Some(Trickle::new(transfer.core.feeds.clone()));
    }
    Ok(opened)
}

/// Opens a blob that this node has or is receiving, without starting a fill.
async fn open_as_parent(transfer: &Transfer, key: &RolloutKey, request: WantRequest) -> Result<OpenedBlob, End> {
    let core = &transfer.core;
    if core.host.tasks.drain().is_begun() {
        return Err(End::Declined);
    }
    // A throttled copy would slow down the child. A fill with another proof origin has the wrong bytes.
    let is_suitable = |fill: &Arc<Fill>| fill.proof_origin == key.1 && fill.rate().is_none();
    let running = core.fills.follow(&request.digest).zip(core.fill_of(&request.digest).filter(is_suitable));
    let mut follow = None;
    if let Some((flight, fill)) = running {
        // The child's origins are not added, because this node does not fetch the blob for the child.
        follow = Follower::attach(fill.clone(), &[], Priority::Background, core.orphans.clone());
        // The source may name this node as a parent before this node has received its own answer. The wait cannot form
        // a cycle, because a fill is undecided only while it waits for a source or an upstream.
        fill.wait_until_decided(flight).await;
    }
    match core.blobs.peek(&request.digest).await.map_err(|_| End::Declined)? {
        BlobLookup::Complete(reader) => {
            check_source(transfer, &request).await?;
            Ok(OpenedBlob::new(reader, request))
        }
        // If the fill has ended, the partial blob belongs to a later one, whose source is unknown.
        BlobLookup::Partial(reader) if follow.as_ref().is_some_and(|follow| follow.fill().is_streaming()) => {
            Ok(OpenedBlob { follow, ..OpenedBlob::new(reader, request) })
        }
        BlobLookup::Partial(_) | BlobLookup::Absent => Err(End::NotHere),
    }
}

impl ClusterHandle {
    fn fan_out(&self, len: ByteLen) -> usize {
        let nodes = self.nodes();
        let region = self.region(&nodes.map);
        fan_out(len.0, nodes.map.nodes().iter().filter(|node| node.region == region).count())
    }

    /// Makes the guest `rank` a child of this node.
    fn admit_guest(&self, rank: Rank, candidate: &Candidate<'_>) -> Result<Slot, End> {
        // This node may be waiting for a head of its own region.
        if self.is_in_region(rank.node) {
            return Err(End::NotHere);
        }
        let slot = self.children.admit(rank, candidate).map_err(|end| match end {
            // A source knows the end of its chain, which saves the guest a round trip for each node.
            End::Redirect(child) if candidate.skipped.is_empty() => {
                let last = self.children.predecessor(candidate.key, rank, |node| !self.is_suspect(node));
                End::Redirect(last.filter(|last| *last != self.node).unwrap_or(child))
            }
            end => end,
        })?;
        // A whole region now waits for this fill, so it must not make way.
        candidate.fill.inspect(|fill| fill.raise_urgency(Urgency::Cluster));
        Ok(slot)
    }

    /// Places `node` in a rollout of which this node is the source, and records the result in `opened`.
    fn place(
        &self,
        opened: &mut OpenedBlob,
        node: NodeId,
        rank: Option<Rank>,
        is_background: bool,
        candidate: &Candidate<'_>,
    ) -> Result<(), End> {
        let nodes = self.nodes();
        let zone = |node| nodes.map.zone_of(node).unwrap_or_default();
        let is_usable = |node| !candidate.skipped.contains(&node) && !self.is_suspect(node);
        let start = || Rollout::new(self.node, zone(self.node));
        self.children.with_rollout(candidate.key, start, |rollout, now_ms| {
            let (rank, mut parents) = match rank {
                Some(rank) => {
                    rollout.insert(rank, zone(node));
                    (rank, rollout.predecessors(rank, is_usable))
                }
                None => {
                    let rank = rollout.join(node, zone(node), is_background, now_ms);
                    (rank, rollout.parents(rank, candidate.fan_out, self.children.is_idle(), is_usable))
                }
            };
            if parents.first() == Some(&self.node) {
                match self.children.admit(rank, candidate) {
                    Ok(slot) => opened.slot = Some(slot),
                    Err(End::Redirect(child)) => parents.insert(0, child),
                    Err(end) => return Err(end),
                }
                // The other owners can replace this node if it fails or is slow.
                let owners = self.owners(&candidate.key.0);
                parents.extend(owners.into_iter().filter(|owner| ![self.node, node].contains(owner)));
            }
            opened.place = Some(Place { rank, parents });
            Ok(())
        })
    }
}
