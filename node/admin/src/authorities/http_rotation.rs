//! Replaces the authority for clients. The *start* stores a [`NextHttpAuthority`], which is exported together with the
//! current one, but issues nothing. The *finish* copies it over the [`HttpAuthority`], and then deletes it.
//!
//! A crash may separate those two changes, so a next authority that equals the current one counts as absent.

use std::time::Duration;

use flotilla_base::LogIndex;
use flotilla_registry::{
    Refusal,
    document::{DocumentId, DocumentType, HttpAuthority, NextHttpAuthority},
};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{Op, View};

use super::Authorities;
use crate::{Reports, sha256::sha256};

/// Maximum attempts at a step whose documents change concurrently, as they do when the cluster key is rotated.
const MAX_ATTEMPTS: usize = 4;

/// How long a node that answers may take to apply the newest entries before it is reported as behind.
const CATCH_UP: Duration = Duration::from_secs(1);

/// The state of a rotation after one of its steps.
#[derive(Clone, Debug)]
pub struct HttpRotation {
    /// SHA-256 of the certificate of the authority in use.
    pub fingerprint: [u8; 32],
    pub next_fingerprint: Option<[u8; 32]>,
    /// A node that has applied this entry knows of the step.
    pub applied: LogIndex,
}

#[derive(Clone, Copy)]
enum Step {
    Start,
    Finish,
    Cancel,
}

impl Authorities {
    /// Creates the next authority for clients, unless there is one.
    ///
    /// # Errors
    /// `NotNow` if there is no authority to replace, or the state's level is too low.
    pub async fn start_http_rotation(&self, permit: Permit<'_>) -> Result<HttpRotation, ServiceError> {
        self.take_step(permit, Step::Start).await
    }

    /// Replaces the authority for clients with the next one. Each node then issues itself a new certificate.
    ///
    /// # Errors
    /// As [`Authorities::start_http_rotation`], and `NotNow` if no rotation was started.
    pub async fn finish_http_rotation(&self, permit: Permit<'_>) -> Result<HttpRotation, ServiceError> {
        self.take_step(permit, Step::Finish).await
    }

    /// Deletes the next authority for clients, if there is one.
    ///
    /// # Errors
    /// As [`Authorities::start_http_rotation`].
    pub async fn cancel_http_rotation(&self, permit: Permit<'_>) -> Result<HttpRotation, ServiceError> {
        self.take_step(permit, Step::Cancel).await
    }

    async fn take_step(&self, permit: Permit<'_>, mut step: Step) -> Result<HttpRotation, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            self.proposer.barrier().await?;
            match self.try_step(permit, &mut step).await {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {}
                done => return done.and_then(|()| progress(&self.view.load())),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Makes one attempt at `step`, and leaves in it what remains to be done.
    async fn try_step(&self, permit: Permit<'_>, step: &mut Step) -> Result<(), ServiceError> {
        let view = self.view.load();
        check_replaceable(&view)?;
        let next_revision = revision::<NextHttpAuthority>(&view);
        match (*step, next_authority(&view)) {
            (Step::Start, Some(_)) => return Ok(()),
            (Step::Start, None) => {
                let next = NextHttpAuthority { authority: self.generate_http_authority()? };
                let op = Op::PutDocument { expect_revision: next_revision, document: Box::new(next.into()) };
                return self.proposer.propose_without_key(permit, op).await.map(drop);
            }
            (Step::Finish, Some(next)) => {
                // The nodes could never renew their certificates with an authority whose key is unreadable.
                self.open_http_authority(next)?;
                let (expect_revision, document) = (revision::<HttpAuthority>(&view), Box::new(next.clone().into()));
                self.proposer.propose_without_key(permit, Op::PutDocument { expect_revision, document }).await?;
                tracing::warn!("replaced the certificate authority for clients");
                *step = Step::Cancel;
            }
            (Step::Finish, None) if next_revision == 0 => {
                let text = "no rotation of the client CA is under way: `flotilla ca rotate --clients` starts one";
                return Err(ServiceError::NotNow(text.to_owned()));
            }
            (Step::Finish | Step::Cancel, _) => {}
        }
        if next_revision != 0 {
            let op = Op::DeleteDocument { id: DocumentId::of::<NextHttpAuthority>(""), expect_revision: next_revision };
            self.proposer.propose_without_key(permit, op).await?;
        }
        Ok(())
    }
}

impl Reports {
    /// Returns the names of the nodes that do not confirm that they have applied the log up to `index`.
    pub async fn nodes_behind(&self, permit: Permit<'_>, index: LogIndex) -> Vec<String> {
        let ask = || async {
            let mut nodes = self.list_nodes(permit, false).await;
            nodes.retain(|node| !matches!(&node.report, Some(Ok(report)) if report.applied >= index));
            nodes
        };
        let mut behind = ask().await;
        if behind.iter().any(|node| matches!(node.report, Some(Ok(_)))) {
            tokio::time::sleep(CATCH_UP).await;
            behind = ask().await;
        }
        behind.into_iter().map(|node| node.record.name).collect()
    }
}

/// Returns the authority that waits to replace the current one.
pub(crate) fn next_authority(view: &View) -> Option<&HttpAuthority> {
    let current = view.documents.only::<HttpAuthority>()?;
    let next = &view.documents.only::<NextHttpAuthority>()?.authority;
    (next.certificate != current.certificate).then_some(next)
}

fn check_replaceable(view: &View) -> Result<(), ServiceError> {
    let why = if view.documents.only::<HttpAuthority>().is_none() {
        "the cluster has no client CA to replace, because no node has used `http.tls = \"internal\"`"
    } else if !view.meta.knows_buckets() {
        "the client CA can be replaced once all nodes are upgraded and `flotilla upgrade finalize` has run"
    } else {
        return Ok(());
    };
    Err(ServiceError::NotNow(why.to_owned()))
}

/// Returns the revision of the only document of its kind, or 0 if there is none.
fn revision<T: DocumentType>(view: &View) -> u64 {
    view.documents.record(&DocumentId::of::<T>("")).map_or(0, |record| record.revision)
}

fn progress(view: &View) -> Result<HttpRotation, ServiceError> {
    let current = view.documents.only::<HttpAuthority>();
    let current = current.ok_or(ServiceError::Unexpected("reading the authority for clients after a rotation"))?;
    Ok(HttpRotation {
        fingerprint: sha256(&current.certificate),
        next_fingerprint: next_authority(view).map(|next| sha256(&next.certificate)),
        applied: view.applied,
    })
}
