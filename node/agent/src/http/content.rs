//! The body of a response with a blob. Whatever ends the shared download early, the rest comes from a node as any
//! client would get it.

use std::{error::Error, io, iter::successors, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use flotilla_base::ByteRange;
use flotilla_fleet::{Ask, Received};
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::timeout;

use super::{
    endpoints::is_from_node,
    pull::{Pull, successful},
};
use crate::{Agent, AskError, Download, reports::Delivery, retries::Retries};

/// How long a node may send nothing of a complete blob, and of one that may wait for its upstream.
const MAX_SILENCE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(300));

/// Counts the bytes that pass through from a node, and reports them when it is dropped.
pub(super) struct Passed {
    pub agent: Arc<Agent>,
    pub pull: Arc<Pull>,
    pub bytes: u64,
}

impl Passed {
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }
}

impl Drop for Passed {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.agent.report(self.pull.clone(), Received { nodes: self.bytes, ..Received::default() });
        }
    }
}

pub(super) struct Content {
    download: Option<Download>,
    delivery: Option<Delivery>,
    passed: Passed,
    range: ByteRange,
    /// The offset of the client's next byte.
    next: u64,
    /// The hash of all that the client has got, for as long as that may belong to a wrong download. A node's response
    /// then starts over, and must have the same bytes.
    unverified: Option<blake3::Hasher>,
    /// A node's response, and whether the client has got any of it.
    plain: Option<(Incoming, bool)>,
    retries: Retries,
}

impl Content {
    pub(super) fn new(
        download: Option<Download>,
        delivery: Option<Delivery>,
        passed: Passed,
        range: ByteRange,
        is_growing: bool,
    ) -> Self {
        let unverified = is_growing.then(blake3::Hasher::new);
        Self {
            download,
            delivery,
            passed,
            range,
            next: range.start,
            unverified,
            plain: None,
            retries: Retries::lasting(),
        }
    }

    /// Continues a node's own response, which has `range`. Nothing says whether its blob is still growing.
    pub(super) fn relayed(body: Incoming, passed: Passed, range: ByteRange) -> Self {
        Self { plain: Some((body, false)), ..Self::new(None, None, passed, range, true) }
    }

    pub(super) async fn chunk(&mut self) -> Result<Option<Bytes>, AskError> {
        while self.next < self.range.end {
            let bytes = match &mut self.download {
                Some(download) => {
                    let bytes = download.chunk().await;
                    self.unverified.take_if(|_| download.is_verified());
                    self.download.take_if(|_| bytes.is_none());
                    bytes.unwrap_or_default()
                }
                None => match Box::pin(self.plain_chunk()).await {
                    Ok(bytes) => bytes,
                    // A direct download of a growing blob would have ended here too.
                    Err(error @ AskError::Failed(_)) if self.plain.is_some() && self.unverified.is_some() => {
                        return Err(error);
                    }
                    Err(error) => {
                        let was_useful = self.plain.take().is_some_and(|(_, was_useful)| was_useful);
                        self.retries.after(Err(error), was_useful).await?;
                        continue;
                    }
                },
            };
            if !bytes.is_empty() {
                self.next += bytes.len() as u64;
                self.delivery.iter_mut().for_each(|delivery| delivery.advance(bytes.len() as u64));
                self.unverified.as_mut().map(|hash| hash.update(&bytes));
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }

    async fn plain_chunk(&mut self) -> Result<Bytes, AskError> {
        let mut bytes = if self.plain.is_some() { self.read().await? } else { self.reopen().await? };
        bytes.truncate(usize::try_from(self.range.end - self.next).unwrap_or(usize::MAX));
        self.plain.iter_mut().for_each(|(_, was_useful)| *was_useful |= !bytes.is_empty());
        Ok(bytes)
    }

    async fn read(&mut self) -> Result<Bytes, AskError> {
        let Some((body, _)) = &mut self.plain else { return Ok(Bytes::new()) };
        let patience = if self.unverified.is_some() { MAX_SILENCE.1 } else { MAX_SILENCE.0 };
        let frame = match timeout(patience, body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            // The agent gives a silent connection up much sooner than a direct client does.
            Ok(Some(Err(error))) if has_timed_out(&error) => {
                return Err(AskError::Unanswered("a node's connection timed out".to_owned()));
            }
            _ => return Err(AskError::Failed("a node's response ended early".to_owned())),
        };
        let bytes = frame.into_data().unwrap_or_default();
        self.passed.add(bytes.len());
        self.delivery.iter().for_each(|delivery| delivery.count_passed(bytes.len() as u64));
        Ok(bytes)
    }

    /// Gets a new response, and reads it up to the client's next byte. Returns what it has read beyond that.
    async fn reopen(&mut self) -> Result<Bytes, AskError> {
        let from = if self.unverified.is_some() { self.range.start } else { self.next };
        let range = format!("bytes={from}-{}", self.range.end - 1);
        let sent = self.passed.pull.send(&Ask::Pass {}, Some(&range), self.retries.attempt).await;
        let has_lost_upstream = self.unverified.is_some() && sent.as_ref().is_ok_and(is_from_node);
        let response = successful(sent)
            .map_err(|error| if has_lost_upstream { AskError::Failed(error.to_string()) } else { error })?;
        // A proxy may ignore the range.
        let mut at = if response.status() == StatusCode::PARTIAL_CONTENT { from } else { 0 };
        self.plain = Some((response.into_body(), false));
        let (mut repeated, mut bytes) = (blake3::Hasher::new(), Bytes::new());
        while at < self.next {
            bytes = self.read().await?;
            let [start, end] = [from, self.next].map(|to| to.saturating_sub(at).min(bytes.len() as u64) as usize);
            repeated.update(&bytes[start..end]);
            bytes.advance(end);
            at += end as u64;
        }
        match &self.unverified {
            Some(sent) if sent.finalize() != repeated.finalize() => {
                Err(AskError::Failed("the nodes' download started over with other bytes".to_owned()))
            }
            _ => Ok(bytes),
        }
    }
}

fn has_timed_out(error: &hyper::Error) -> bool {
    let mut causes = successors(error.source(), |&cause| cause.source());
    causes.any(|cause| cause.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::TimedOut))
}
