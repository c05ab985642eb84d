//! Handles the other members' requests.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use flotilla_base::{Epoch, LogIndex, NodeId, causes};
use flotilla_peer::{Answer, Fault, FaultKind, Peer, Router, Serve};
use flotilla_runtime::ByteStream;
use flotilla_state::Command;
use openraft::async_runtime::WatchReceiver;
use openraft::{
    errors::{Fatal, RaftError},
    raft::{AppendEntriesRequest, VoteRequest, VoteResponse},
};

use crate::{
    CatchUpProgress, Consensus,
    catch_up::progress::IncomingSnapshot,
    log_check::LogReport,
    membership::reached_by,
    network::protocol::{
        Append, AppendResponse, AskProgress, AskPromise, Ballot, CaughtUp, CompareLogs, FetchState, FollowedLeader,
        HasLeaderContact, HasRejoined, HashAt, Install, ListReached, NeedsPromise, Obey, PreVote, PromiseRequest,
        PromiseResponse, Propose, ProposeResponse, ReadIndex, ReadIndexResponse, RenewLease, ReturnPromise,
        SnapshotHeader, StateDiffers, TakeOver, Vote,
    },
    promotion::promise::Promise,
    proposal::writer::WriteError,
    snapshot::receive,
    state_machine::{hash_history::HashPoint, state_hash_check::Diverged},
    types::{LogId, Snapshot, TypeConfig, Vote as RaftVote},
};

impl Consensus {
    /// Registers the handlers for the other members' requests.
    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        router
            .mount::<Append>(self)
            .mount::<Vote>(self)
            .mount::<Install>(self)
            .mount::<FetchState>(self)
            .mount::<Propose>(self)
            .mount::<ReadIndex>(self)
            .mount::<CaughtUp>(self)
            .mount::<Obey>(self)
            .mount::<AskProgress>(self)
            .mount::<ListReached>(self)
            .mount::<TakeOver>(self)
            .mount::<HashAt>(self)
            .mount::<StateDiffers>(self)
            .mount::<HasLeaderContact>(self)
            .mount::<PreVote>(self)
            .mount::<CompareLogs>(self)
            .mount::<FollowedLeader>(self)
            .mount::<AskPromise>(self)
            .mount::<ReturnPromise>(self)
            .mount::<NeedsPromise>(self)
            .mount::<HasRejoined>(self)
            .mount::<RenewLease>(self)
    }

    /// Refuses a Raft request if this node has promised to support a takeover of the cluster in a disaster recovery.
    /// While that promise stands, this node must take no part in the old Raft group.
    fn check_promise(&self) -> Result<(), Fault> {
        if self.promises.is_given() {
            return Err(Fault::new(
                FaultKind::Busy,
                "this node has promised to support a promotion and takes no part in Raft",
            ));
        }
        Ok(())
    }

    /// Refuses a Raft request from a node whose log has other committed entries.
    fn check_history(&self, from: Peer) -> Result<(), Fault> {
        if self.log_check.is_forked() || self.log_check.is_in_dispute_with(from.node) {
            return Err(other_log());
        }
        Ok(())
    }

    /// Returns where the log will end once the entries and the snapshot that Raft has accepted are written.
    pub(crate) async fn accepted_log_end(&self) -> Result<Option<LogId>, Fatal<TypeConfig>> {
        self.raft.with_raft_state(|state| state.log_ids.last().copied()).await
    }

    pub(crate) fn hears_leader(&self) -> bool {
        let writer = &self.leader_client.writer;
        writer.check_leadership(&self.raft.metrics().borrow_watched()).is_ok()
            || self.leader_contact.elapsed() < writer.quorum_timeout
    }

    fn raft_fault(&self, error: &RaftError<TypeConfig>) -> Fault {
        let why = self.halt.reason().map_or_else(|| causes(error), str::to_owned);
        Fault::new(FaultKind::Failed, why)
    }
}

fn other_log() -> Fault {
    Fault::new(FaultKind::Failed, "the sender's log lacks committed entries")
}

/// Prevents a node from acting for another one in Raft. Checks that the leader or candidate named in `vote` is `from`,
/// the authenticated sender.
fn check_vote_sender(from: Peer, vote: &RaftVote) -> Result<(), Fault> {
    if vote.leader_id.node_id == from.node {
        return Ok(());
    }
    Err(Fault::new(FaultKind::Malformed, "the vote belongs to another node"))
}

impl Serve<Append> for Consensus {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        request: AppendEntriesRequest<TypeConfig>,
        _: ByteStream,
    ) -> Result<Answer<AppendResponse>, Fault> {
        check_vote_sender(from, &request.vote)?;
        if !request.entries.is_empty()
            && let Some(committed) = request.leader_commit.min(self.log.last())
        {
            self.pace_replay(committed.index).await;
        }
        self.key_check.before_entries(from.node, &request.entries).await?;
        self.check_promise()?;
        self.check_history(from)?;
        // openraft would take any entry at a committed index for the one that it has. A replaced leader may have other
        // entries there, and must be told that it was replaced.
        let is_replaced = self.raft.metrics().borrow_watched().vote > request.vote;
        if !is_replaced && self.state.history.contradicts_append(request.prev_log_id, &request.entries) {
            return Err(other_log());
        }
        self.rollback_checker.record_vote(from.node, request.vote);
        let appended = self.raft.append_entries(request).await;
        let response = AppendResponse::from(appended.map_err(|error| self.raft_fault(&error))?);
        // Check again, because during the append this node may have promised to let another node take over the cluster.
        // That node may lack these entries, and its takeover would discard them. So do not acknowledge them to the old
        // leader.
        self.check_promise()?;
        if !matches!(response, AppendResponse::HigherVote(_)) {
            self.notice_return();
            self.leader_contact.record();
        }
        Ok(Answer::head(response))
    }
}

impl Serve<Vote> for Consensus {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        request: Ballot,
        _: ByteStream,
    ) -> Result<Answer<VoteResponse<TypeConfig>>, Fault> {
        check_vote_sender(from, &request.vote)?;
        self.check_promise()?;
        self.check_history(from)?;
        if !self.log_check.is_complete(request.last_log_id) && request.last_log_id >= self.log.last() {
            return Err(other_log());
        }
        self.rollback_checker.record_vote(from.node, request.vote);
        // A leader refuses to vote while a majority follows it, unless it has asked for the election.
        let is_handing_over = self.leader_client.writer.is_handing_over.load(Ordering::Relaxed);
        let own = Some(self.raft.metrics().borrow_watched().vote).filter(|own| own.leader_id.node_id == self.node);
        let leadership_transfer_from = own.filter(|_| is_handing_over);
        let request = VoteRequest { vote: request.vote, last_log_id: request.last_log_id, leadership_transfer_from };
        self.raft.vote(request).await.map(Answer::head).map_err(|error| self.raft_fault(&error))
    }
}

impl Serve<Install> for Consensus {
    /// Receives and installs a snapshot. Only one is received at a time, because each takes as much disk space as the
    /// state.
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        SnapshotHeader { vote, meta, len }: SnapshotHeader,
        body: ByteStream,
    ) -> Result<Answer<RaftVote>, Fault> {
        check_vote_sender(from, &vote)?;
        self.check_promise()?;
        self.check_history(from)?;
        let busy = |_| Fault::new(FaultKind::Busy, "another snapshot is being received");
        let _permit = self.snapshot_permits.try_acquire().map_err(busy)?;
        let own = self.raft.metrics().borrow_watched().vote;
        if own > vote {
            return Ok(Answer::head(own));
        }
        self.key_check.before_snapshot(from.node).await?;
        self.notice_return();
        let _election_pause = self.candidacy.pause_elections();
        let inner = self.state.clone();
        let file = self.blocking.run(move || inner.snapshots.create_receive_file()).await;
        let file = IncomingSnapshot::new(file.map_err(|error| Fault::failed(&error))?, len);
        self.catch_up.follow(&file);
        let install = async {
            let on_chunk = || self.leader_contact.record();
            receive::receive(self.blocking, &file.for_receiving(), body, len, on_chunk).await.map_err(|error| {
                tracing::warn!(from = %from.node, error = causes(&error), "failed to receive a snapshot");
                Fault::failed(&error)
            })?;
            self.check_promise()?;
            let snapshot = Snapshot { meta, snapshot: file.for_installing() };
            match self.raft.install_full_snapshot(vote, snapshot).await {
                Ok(response) => self.check_promise().map(|()| Answer::head(response.vote)),
                Err(fatal) => Err(self.raft_fault(&RaftError::Fatal(fatal))),
            }
        };
        tokio::select! {
            biased;
            never = self.keep_leader_contact() => match never {},
            installed = install => installed,
        }
    }
}

impl Serve<Propose> for Consensus {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        commands: Vec<Command>,
        _: ByteStream,
    ) -> Result<Answer<ProposeResponse>, Fault> {
        if commands.iter().any(|command| command.id.node != from.node) {
            return Err(Fault::new(FaultKind::Malformed, "an operation's id belongs to another node"));
        }
        let busy = |_| Fault::new(FaultKind::Busy, "too many operations are queued");
        let _permit = self.forward_permits.try_acquire().map_err(busy)?;
        let own = self.node;
        let stopped = || Fault::new(FaultKind::Failed, "this node no longer accepts changes");
        Ok(Answer::head(match self.leader_client.writer.write(commands).await {
            Ok(_) if self.halt.reason().is_some() => return Err(stopped()),
            Ok((index, replies)) => {
                let body = replies.to_body().map_err(|error| Fault::failed(&error))?;
                return Ok(Answer { head: ProposeResponse::Committed { index }, body });
            }
            Err(WriteError::NotLeader(leader)) => ProposeResponse::NotLeader(leader.filter(|leader| *leader != own)),
            Err(WriteError::NoQuorum) => ProposeResponse::NoQuorum,
            Err(WriteError::Unknown) => ProposeResponse::Unknown,
            Err(WriteError::Stopped) => return Err(stopped()),
        }))
    }
}

impl Serve<ReadIndex> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<ReadIndexResponse>, Fault> {
        Ok(Answer::head(self.leader_client.writer.confirm_read_index().await))
    }
}

impl Serve<CaughtUp> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<()>, Fault> {
        Ok(Answer::head(()))
    }
}

impl Serve<Obey> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, index: LogIndex, _: ByteStream) -> Result<Answer<()>, Fault> {
        if self.obey(index).await {
            return Ok(Answer::head(()));
        }
        Err(Fault::new(FaultKind::Behind, format!("has not applied entry {}", index.0)))
    }
}

impl Serve<AskProgress> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Option<CatchUpProgress>>, Fault> {
        Ok(Answer::head(self.catch_up.progress()))
    }
}

impl Serve<ListReached> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<BTreeSet<NodeId>>, Fault> {
        Ok(Answer::head(reached_by(self.node, &self.peers_health.load())))
    }
}

impl Serve<TakeOver> for Consensus {
    async fn serve(self: Arc<Self>, from: Peer, (): (), _: ByteStream) -> Result<Answer<()>, Fault> {
        if self.raft.metrics().borrow_watched().current_leader != Some(from.node) {
            return Err(Fault::new(FaultKind::Malformed, "only the leader can hand over leadership"));
        }
        self.check_promise()?;
        if *self.stopping.borrow() || self.halt.reason().is_some() {
            return Err(Fault::new(FaultKind::Busy, "this node is about to stop"));
        }
        if self.halt.is_hung() {
            return Err(Fault::new(FaultKind::Busy, "this node's disk hangs"));
        }
        let result = self.take_over().await;
        result.map(Answer::head).map_err(|fatal| self.raft_fault(&RaftError::Fatal(fatal)))
    }
}

impl Serve<HashAt> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Vec<HashPoint>>, Fault> {
        Ok(Answer::head(self.state.hashes.points_to_report()))
    }
}

impl Serve<StateDiffers> for Consensus {
    async fn serve(self: Arc<Self>, from: Peer, (index, hash): HashPoint, _: ByteStream) -> Result<Answer<()>, Fault> {
        if self.raft.metrics().borrow_watched().current_leader != Some(from.node) {
            return Err(Fault::new(FaultKind::Malformed, "only the leader compares states"));
        }
        // The leader says that this node's state hash is wrong, and `hash` is the right one. Compare them again before
        // halting, because a snapshot may have replaced this node's state in the meantime.
        if self.state.hashes.at(index).is_some_and(|own| own != hash) && !self.shares_state_against(from.node).await {
            self.halt.set(&Diverged(index));
            if self.raft.try_shutdown().await.is_err() {
                tracing::warn!("consensus ended with a panic");
            }
        }
        Ok(Answer::head(()))
    }
}

impl Serve<HasLeaderContact> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<bool>, Fault> {
        // An answer would keep this node from rejoining, as if a copy of it were running.
        if self.is_left_behind() {
            return Err(Fault::new(FaultKind::Failed, "this node has given up its id"));
        }
        Ok(Answer::head(self.hears_leader()))
    }
}

impl Serve<PreVote> for Consensus {
    async fn serve(self: Arc<Self>, from: Peer, last: Option<LogId>, _: ByteStream) -> Result<Answer<bool>, Fault> {
        self.check_history(from)?;
        let can_vote = self.halt.reason().is_none() && !self.promises.is_given();
        let is_fit = last >= self.log.last() && self.candidacy.may_support(last);
        Ok(Answer::head(can_vote && !self.hears_leader() && is_fit))
    }
}

impl Serve<CompareLogs> for Consensus {
    async fn serve(self: Arc<Self>, from: Peer, report: LogReport, _: ByteStream) -> Result<Answer<LogReport>, Fault> {
        // A node that has given way must not keep the others in a dispute.
        if self.log_check.is_forked() {
            return Err(other_log());
        }
        Ok(Answer::head(self.log_check.answer(from.node, &report)))
    }
}

impl Serve<FollowedLeader> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Option<NodeId>>, Fault> {
        Ok(Answer::head(self.followed_leader()))
    }
}

impl Serve<AskPromise> for Consensus {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        PromiseRequest { epoch, by_force }: PromiseRequest,
        _: ByteStream,
    ) -> Result<Answer<PromiseResponse>, Fault> {
        if self.followed_leader() == Some(self.node) {
            return Ok(Answer::head(PromiseResponse::IsLeader));
        }
        let promises = self.promises.clone();
        let given = self.blocking.run(move || promises.give(epoch, from.node, by_force)).await;
        if let Some(other) = given.map_err(|error| Fault::failed(&error))? {
            return Ok(Answer::head(PromiseResponse::ToAnother(other)));
        }
        tracing::warn!(to = %from.node, epoch = epoch.0, "promised to support another node's promotion without the lost nodes");
        let last = self.accepted_log_end().await.map_err(|fatal| self.raft_fault(&RaftError::Fatal(fatal)))?;
        Ok(Answer::head(PromiseResponse::Given { last, fenced_in: self.lease.grants_expire_in() }))
    }
}

impl Serve<ReturnPromise> for Consensus {
    async fn serve(self: Arc<Self>, from: Peer, epoch: Epoch, _: ByteStream) -> Result<Answer<()>, Fault> {
        let promises = self.promises.clone();
        let is_to_sender = move |promise: &Promise| (promise.epoch, promise.to) == (epoch, from.node);
        let returned = self.blocking.run(move || promises.release_if(is_to_sender)).await;
        if returned.map_err(|error| Fault::failed(&error))?.is_some() {
            tracing::info!(from = %from.node, "the promotion promise was released, this node takes part in Raft again");
        }
        Ok(Answer::head(()))
    }
}

impl Serve<NeedsPromise> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, epoch: Epoch, _: ByteStream) -> Result<Answer<bool>, Fault> {
        let held = self.promises.current();
        let is_needed = held.is_some_and(|promise| (promise.epoch, promise.to) == (epoch, self.node));
        // The requester has promised to support this node's takeover of the cluster, and asks whether it must keep that
        // promise. Answer yes also if the takeover has already happened.
        //
        // After a takeover, the request normally never gets here: it is rejected because it carries the old cluster
        // epoch. But a requester that has lost its state, for example through disk damage, gets past that check.
        let has_begun = self.view.load().meta.cluster_epoch >= epoch;
        Ok(Answer::head(is_needed || has_begun))
    }
}

impl Serve<HasRejoined> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, node: NodeId, _: ByteStream) -> Result<Answer<bool>, Fault> {
        self.check_promise()?;
        Ok(Answer::head(self.followed_leader().is_some() && self.view.load().cluster.has_rejoined(node)))
    }
}

impl Serve<RenewLease> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<()>, Fault> {
        // Grant no lease if this node has promised to support a disaster recovery takeover. The takeover has to wait
        // until all leases have expired.
        //
        // The first check avoids recording a grant, which would already prolong that wait. The second check catches a
        // promise that was made in between.
        self.check_promise()?;
        self.lease.record_grant();
        self.check_promise()?;
        // Grant no lease if consensus has stopped on this node. One reason for such a stop is that a disaster recovery
        // has excluded this node from the cluster.
        if self.halt.reason().is_some() {
            return Err(Fault::new(FaultKind::Failed, "consensus has stopped on this node"));
        }
        Ok(Answer::head(()))
    }
}
