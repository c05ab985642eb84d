//! Forwards upload requests to the node that holds the upload. If that node is down, decides which error the client
//! gets.

use std::{future::pending, time::Duration};

use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::Name;
use flotilla_peer::{FaultKind, Health};
use flotilla_runtime::ByteStream;
use tokio::time::timeout;

use super::{
    Push, PushError,
    owner::{Upload, UploadRequest, UploadStep},
};
use crate::{Permit, ServiceError, UploadClaims};

/// How long a node must be silent before it counts as down. The failure detector alone cannot decide this, because it
/// also briefly suspects a node that is only reconnecting.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the node that stores an upload may be down before the upload is given up. Clients are then told that the
/// upload does not exist.
const MAX_DOWNTIME: Duration = Duration::from_secs(120);

impl Push {
    /// Runs one step of an upload on the node that owns it.
    pub(super) async fn run_step(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        upload: &str,
        step: UploadStep,
        body: ByteStream,
    ) -> Result<ByteLen, ServiceError> {
        let (upload, _) = self.open(permit, repository, upload).await?;
        if matches!(step, UploadStep::Cancel) {
            return self.send(&upload, step, body).await;
        }
        self.servable.check_open(repository).await?;
        self.send_within_limits(repository, &upload, step, body).await
    }

    /// Decodes an upload id. Returns the data in it, and the repository's *incarnation*. That number tells the
    /// repository apart from a deleted one of the same name.
    ///
    /// If the repository has been deleted since the upload began, cancels the upload and fails with `UnknownUpload`.
    pub(super) async fn open(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        upload: &str,
    ) -> Result<(UploadClaims, u64), ServiceError> {
        let upload = self.access.open_upload(permit.caller(), repository, upload).ok_or(PushError::UnknownUpload)?;
        let find = || -> Result<Option<u64>, ServiceError> {
            let current = self.view.load().tables().repository(repository)?.map(|stored| stored.incarnation);
            Ok(current.filter(|current| upload.incarnation.is_none_or(|began_in| began_in == *current)))
        };
        let mut incarnation = find()?;
        if incarnation.is_none() {
            self.proposer.barrier().await?;
            incarnation = find()?;
        }
        let Some(incarnation) = incarnation else {
            // Cancel the upload to free its disk space. A failure does not matter, because an idle upload expires
            // anyway.
            let _ = Box::pin(self.send(&upload, UploadStep::Cancel, ByteStream::empty())).await;
            return Err(PushError::UnknownUpload.into());
        };
        Ok((upload, incarnation))
    }

    pub(super) async fn send(
        &self,
        upload: &UploadClaims,
        step: UploadStep,
        body: ByteStream,
    ) -> Result<ByteLen, ServiceError> {
        let (node, request) = (upload.node, UploadRequest { session: upload.session, step });
        if node == self.node {
            return Ok(self.owner.handle(request, body).await?);
        }
        let answer = tokio::select! {
            answer = self.peers.send::<Upload>(node, &request, body) => answer,
            () = self.wait_until_down(node) => return Err(self.owner_down_error(node).into()),
        };
        match answer {
            Ok(answer) => Ok(answer.head?),
            Err(error) if error.fault() == Some(FaultKind::Busy) => Err(PushError::Busy.into()),
            Err(error) => {
                tracing::info!(%node, %error, "the node that owns an upload did not respond");
                Err(self.owner_down_error(node).into())
            }
        }
    }

    /// Returns once the failure detector suspects the node, and the node has been silent for [`SILENCE_TIMEOUT`].
    /// Cancel safe.
    async fn wait_until_down(&self, node: NodeId) {
        let mut health = self.health.clone();
        while let Some(seen) = health.wait_until(|health| health.is_suspect(node)).await {
            let silence = silence(&seen, node, self.clock.now()).unwrap_or_default();
            let answers = health.wait_until(|health| !health.is_suspect(node));
            match timeout(SILENCE_TIMEOUT.saturating_sub(silence), answers).await {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
        // The health channel is closed, so there is no way to tell whether the node is down. Wait forever. The request
        // that was forwarded to the node then finishes or times out by itself.
        pending::<()>().await;
    }

    /// Returns the error to report when the node that holds an upload does not respond.
    ///
    /// Normally that is `OwnerDown`, because the upload can continue after the node restarts. It is `UnknownUpload` if
    /// the node has left the cluster or has been down for too long.
    fn owner_down_error(&self, node: NodeId) -> PushError {
        let is_member = self.view.load().cluster.present().any(|present| present.id() == node);
        let silence = silence(&self.health.load(), node, self.clock.now());
        match is_member && silence.is_none_or(|silence| silence < MAX_DOWNTIME) {
            true => PushError::OwnerDown,
            false => PushError::UnknownUpload,
        }
    }
}

/// Returns how long a suspect node has been silent, or `None` if the node is not suspect.
fn silence(health: &Health, node: NodeId, now: Timestamp) -> Option<Duration> {
    let peer = health.get(node).filter(|peer| peer.suspect)?;
    // If this process has never heard from the node, count from the time when it began to doubt the node. Without
    // either time, return `SILENCE_TIMEOUT`, so that the node counts as down.
    let last_heard = Some(peer.last_heard).filter(|last_heard| *last_heard > Timestamp::default());
    Some(last_heard.or(peer.doubted_since).map_or(SILENCE_TIMEOUT, |since| now.since(since)))
}
