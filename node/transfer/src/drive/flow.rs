//! Reads from one source into the partial file, until the source ends or fails.

use std::{pin::Pin, sync::Arc};

use flotilla_base::ByteLen;
use flotilla_storage::PartialWriter;
use flotilla_upstream::{Class, Download};
use tokio::time::Instant;

use super::{Cut, Drive, FLOOR, FLOOR_WINDOW, Flow, RECLAIM_AFTER, Role, Step};
use crate::{
    Supplier, TransferError,
    cluster::{
        have::Holder,
        protocol::{Held, ORIGINS_MOST, WantMode, WantRequest},
        want::PeerCut,
    },
    core::{Core, Source},
    fill::{Fill, Stage, Stop},
    pump::{Dry, Supply},
};

impl Drive<'_> {
    /// Appends the bytes from the step's source to the partial file, which is opened if necessary.
    pub(super) async fn flow(
        &mut self,
        step: &Step,
        writer: &mut Option<PartialWriter>,
        mut stopped: Pin<&mut impl Future<Output = Stop>>,
    ) -> Result<Flow, Cut> {
        let source = &step.source;
        self.fill.turn_to(self.supplier(source));
        let from = writer.as_ref().map_or(0, PartialWriter::resume_at);
        let mut windows = tokio::time::interval_at(Instant::now() + FLOOR_WINDOW, FLOOR_WINDOW);
        let fill = self.fill.clone();
        let mut led = std::pin::pin!(fill.led());
        let opened = {
            let core = self.core.clone();
            let len = writer.as_ref().map(PartialWriter::len).or(self.fill.len);
            // The other node only knows the priority in the request. If a client joins this prefetch, repeat the
            // request so that the client does not wait in that node's prefetch queue.
            let is_prefetch = fill.class() == Class::Background && matches!(source, Source::Peer(_));
            let mut opening = std::pin::pin!(open(&core, &fill, step, len, from));
            loop {
                tokio::select! {
                    biased;
                    stop = stopped.as_mut() => return Err(Cut::Stop(stop)),
                    () = &mut led, if self.role != Role::Owner => return Ok(Flow::Short),
                    opened = &mut opening => break opened,
                    () = fill.awaited(), if is_prefetch => return Ok(self.again(step)),
                    _ = windows.tick() => if self.is_passed_over(source) {
                        return Ok(Flow::Short);
                    },
                    () = &mut self.patience, if self.patient => {
                        self.patient = false;
                        if writer.is_some() {
                            self.fill.enter(Stage::Flowing);
                        }
                    }
                }
            }
        };
        let supply = match opened {
            Ok(supply) => supply,
            Err(failure) => {
                self.source_failed(step, failure);
                if matches!(source, Source::Peer(_)) && self.role == Role::Owner && self.lease.is_none() {
                    // The lease holder may not have started its fill yet, so pause before retrying.
                    tokio::time::sleep(RECLAIM_AFTER).await;
                }
                return Ok(Flow::Short);
            }
        };
        let known = writer.as_ref().map(PartialWriter::len).or(self.fill.len);
        if known.is_some_and(|len| len != supply.len()) {
            match source {
                Source::Peer(node) => self.blame(*node),
                _ => self.source_failed(step, Failure::Origin(TransferError::other_len(&label(source)))),
            }
            self.check_blamed(TransferError::Mismatch(self.fill.digest))?;
            return Ok(Flow::Short);
        }
        let len = supply.len();
        // The origin has confirmed that it has the blob. Record that even if there is no room to store it.
        if let Source::Origin(origin) = source {
            self.fill.delivers(origin);
        }
        let partial = match writer {
            Some(partial) => partial,
            None => match self.begin(len).await {
                Ok(Some(begun)) => writer.insert(begun),
                Ok(None) => return Ok(Flow::Sealed),
                Err(Cut::Pass(reason)) => {
                    match (source, supply, &self.fill.only) {
                        (Source::Origin(origin), Supply::Origin(download), _) => self.fill.hand_over(origin, download),
                        // The other node sends that origin's own bytes, so they also prove that the origin has the
                        // blob.
                        (_, Supply::Peer(remote), Some(only)) => {
                            self.fill.hand_over(only, Download { len, body: remote.body.into_stream() });
                        }
                        _ => {}
                    }
                    return Err(Cut::Pass(reason));
                }
                Err(cut) => return Err(cut),
            },
        };
        self.fill.enter(Stage::Flowing);
        if self.role == Role::Owner && self.fill.only.is_none() {
            self.tell_owners(len);
        }
        if partial.resume_at() != from {
            // An earlier fill left a partial file. Request only the rest from the same source.
            return Ok(if partial.resume_at() == partial.len().0 { Flow::Whole } else { self.again(step) });
        }
        if !self.suppliers.contains(source) {
            self.suppliers.push(source.clone());
        }
        // An edge copy is verified against the recorded BLAKE3 root alone. An owner checks the digest, because other
        // nodes trust its copy.
        if let Some(root) = supply.root()
            && !self.core.cluster.is_owner(&self.fill.digest)
        {
            partial.seal_by(root);
        }
        let mut pump = supply.pump();
        let mut window_from = from;
        while partial.resume_at() < partial.len().0 {
            let part = tokio::select! {
                biased;
                stop = stopped.as_mut() => return Err(Cut::Stop(stop)),
                () = &mut led, if self.role != Role::Owner => return Ok(Flow::Short),
                _ = windows.tick() => {
                    let slow = partial.resume_at() - window_from < FLOOR.0 && self.is_passed_over(source);
                    if slow || !self.may_go_on(source) {
                        return Ok(Flow::Short);
                    }
                    window_from = partial.resume_at();
                    continue;
                }
                part = pump.part() => part,
            };
            let failure = match part {
                Some(Ok(part)) => match partial.take(part).await {
                    Ok(()) if self.may_go_on(source) => continue,
                    Ok(()) => return Ok(Flow::Short),
                    Err(error) => {
                        // After an error the writer is unusable and its partial file has been deleted.
                        *writer = None;
                        return match TransferError::from(error.clone()) {
                            error @ TransferError::Mismatch(_) => self.poisoned(error).map(|()| Flow::Short),
                            _ => Err(self.of_store(error)),
                        };
                    }
                },
                Some(Err(Dry::Peer(cut))) => Failure::Peer(cut),
                Some(Err(Dry::Origin(error))) => {
                    Failure::Origin(TransferError::of_body(&self.fill.digest, &label(source), error))
                }
                None => match source {
                    Source::Peer(node) => Failure::Peer(PeerCut::Lost { node: *node, source: None }),
                    _ => Failure::Origin(TransferError::short_body(&label(source))),
                },
            };
            self.source_failed(step, failure);
            self.check_blamed(TransferError::Mismatch(self.fill.digest))?;
            return Ok(Flow::Short);
        }
        Ok(Flow::Whole)
    }

    fn supplier(&self, source: &Source) -> Supplier {
        match source {
            Source::Peer(node) if self.core.cluster.is_near(*node) => Supplier::Node,
            Source::Peer(_) => Supplier::Region,
            Source::Origin(_) | Source::Disk => Supplier::Upstream,
        }
    }

    /// Arranges for the same source to be chosen again next.
    fn again(&mut self, step: &Step) -> Flow {
        if let (Source::Peer(node), WantMode::Copy) = (&step.source, step.mode) {
            match self.role {
                Role::Replica(_) => self.replicas.insert(0, *node),
                _ if self.lease.is_some() => {
                    let held = Held::Sealed { len: ByteLen(0), root: [0; 32] };
                    self.holders.insert(0, Holder { node: *node, held });
                }
                _ => self.copied.retain(|copied| copied != node),
            }
        }
        Flow::Short
    }

    fn is_passed_over(&self, slow: &Source) -> bool {
        let passed_over = matches!(slow, Source::Origin(origin) if self.fill.pass_over(origin));
        if passed_over {
            tracing::debug!(digest = %self.fill.digest, source = ?slow, "switching from a slow origin to an untried one");
        }
        passed_over
    }

    fn may_go_on(&self, source: &Source) -> bool {
        !matches!(source, Source::Origin(_)) || self.lease.as_ref().is_some_and(|lease| lease.is_valid())
    }

    fn source_failed(&mut self, step: &Step, failure: Failure) {
        let digest = self.fill.digest;
        match failure {
            Failure::Origin(error) => {
                tracing::debug!(%digest, source = ?step.source, %error, "an origin failed during a fill");
                if let Source::Origin(origin) = &step.source {
                    self.core.failures.remember(&digest, origin, &error);
                    self.fill.failed(origin, error);
                }
            }
            Failure::Peer(cut) => {
                tracing::debug!(%digest, source = ?step.source, error = %cut, "a download from another node failed during a fill");
                let Source::Peer(node) = step.source else { return };
                if matches!(cut, PeerCut::Lost { .. }) {
                    self.core.metrics.lost_peers.inc();
                    // This attempt does not count towards the limit. Giving up would abort the readers, and a dead
                    // node's lease expires soon.
                    if step.mode == WantMode::FromOrigin && matches!(*self.fill.stage().borrow(), Stage::Flowing) {
                        self.relays = self.relays.saturating_sub(1);
                    }
                }
                match cut {
                    PeerCut::WrongBytes(_) => {
                        tracing::warn!(%digest, %node, "a node sent corrupt bytes, avoiding it for this blob");
                        self.blame(node);
                    }
                    PeerCut::Failed { reasons, .. } if step.mode.is_lead() => {
                        self.answered = true;
                        for (origin, reason) in reasons {
                            let error = reason.into_error(&digest, &origin);
                            self.core.failures.remember(&digest, &origin, &error);
                            self.fill.failed(&origin, error);
                        }
                        if !self.fill.has_origins() || self.fill.next_origin(&self.core.failures).is_some() {
                            self.leave(node);
                        }
                    }
                    _ if step.mode != WantMode::Copy => self.leave(node),
                    _ => {}
                }
            }
        }
    }
}

/// The reason why a source stopped sending.
enum Failure {
    Origin(TransferError),
    Peer(PeerCut),
}

async fn open(core: &Arc<Core>, fill: &Fill, step: &Step, len: Option<ByteLen>, from: u64) -> Result<Supply, Failure> {
    match &step.source {
        Source::Disk => Err(Failure::Origin(TransferError::Nowhere(fill.digest))),
        Source::Peer(node) => {
            let mut origins = fill.origins(ORIGINS_MOST);
            if step.mode.is_lead() {
                // Do not retry a recently failed origin through another node. That node may still have the blob itself.
                origins.retain(|origin| core.failures.of(&fill.digest, origin).is_none());
            }
            let mode = match fill.rate() {
                Some(bytes_per_second) if step.mode == WantMode::Copy => WantMode::CopySlowly { bytes_per_second },
                _ => step.mode,
            };
            let (digest, class, seen) = (fill.digest, fill.class(), core.cluster.applied());
            let request = WantRequest { digest, len, origins, class, from, mode, seen };
            let remote = core.cluster.want(*node, &request).await.map_err(Failure::Peer)?;
            for at in &remote.head.delivered {
                if let Some(origin) = request.origins.get(usize::from(*at)) {
                    fill.delivers(origin);
                }
            }
            Ok(Supply::Peer(Box::new(remote)))
        }
        Source::Origin(origin) => {
            let asked = core.ask(origin, &fill.digest, from, fill.turn()).await;
            asked.map(Supply::Origin).map_err(Failure::Origin)
        }
    }
}

fn label(source: &Source) -> String {
    match source {
        Source::Disk => "disk".to_owned(),
        Source::Peer(node) => node.to_string(),
        Source::Origin(origin) => origin.rule.as_str().to_owned(),
    }
}
