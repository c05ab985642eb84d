//! Answers other agents' requests, as their parent.

use std::{sync::Arc, time::Duration};

use flotilla_fleet::{KnownUnitHashes, Terms, unit_stream};
use flotilla_oci::Digest;
use flotilla_runtime::{BoxFuture, ByteStream};
use flotilla_storage::{BlobReader, UNIT_BYTES};
use futures_util::{FutureExt, StreamExt, stream};

use crate::{Agent, ParentReply, Purpose, Request, fill::Fill};

/// Maximum time for which a speed test is served.
const MAX_TEST_TIME: Duration = Duration::from_secs(1);

impl Agent {
    /// Answers a request. The stream is empty unless bytes were asked for and granted. Cancel safe.
    pub async fn serve(&self, request: Request) -> (ParentReply, ByteStream) {
        self.grant(request).await.unwrap_or_else(|refusal| (refusal, ByteStream::empty()))
    }

    async fn grant(
        &self,
        Request { ticket, purpose, from }: Request,
    ) -> Result<(ParentReply, ByteStream), ParentReply> {
        let terms = ticket.open(&self.secret).ok_or(ParentReply::Missing)?;
        let digest: Digest = terms.digest.parse().map_err(|_| ParentReply::Missing)?;
        if purpose != Purpose::Status && self.uptime_ms() > terms.expires_ms {
            return Err(ParentReply::Expired);
        }
        let Some((reader, fill)) = self.open_for(digest, &terms).await else {
            // In a large crowd, a node's answer can take seconds.
            return Err(if self.is_opening(&digest) { ParentReply::Busy } else { ParentReply::Missing });
        };
        let has = ParentReply::Has(fill.as_ref().map_or(reader.len().0, |fill| fill.offset()));
        if from >= reader.len().0 || !from.is_multiple_of(UNIT_BYTES) {
            return Err(ParentReply::Missing);
        }
        let end: BoxFuture<'static, ()> = match purpose {
            Purpose::Status => return Ok((has, ByteStream::empty())),
            Purpose::Test if !self.children.admit_test(digest, terms.child.node) => return Err(ParentReply::Busy),
            Purpose::Test => Box::pin(tokio::time::sleep(MAX_TEST_TIME)),
            Purpose::Download => {
                let own_rank = || fill.as_ref().and_then(|fill| fill.rank());
                Box::pin(self.children.admit(digest, &terms, own_rank)?.map(drop))
            }
        };
        let known: KnownUnitHashes = Arc::new(move |piece| {
            let fill = fill.clone();
            Box::pin(async move { fill?.unit_hashes(piece).await })
        });
        // The child checks every unit, so the last piece need not wait for the end of this agent's fill.
        let mut units = unit_stream(move || reader.reopen().with_unverified_end(), from, known, self.host.blocking);
        let sent = self.metrics.sent.clone();
        let units = stream::poll_fn(move |cx| units.poll_chunk(cx)).take_until(end);
        Ok((
            has,
            ByteStream::new(units.inspect(move |chunk| _ = sent.inc_by(chunk.as_ref().map_or(0, |c| c.len() as u64)))),
        ))
    }

    /// Opens the blob, if this agent has bytes of it that the holder of the ticket may get.
    async fn open_for(&self, digest: Digest, terms: &Terms) -> Option<(BlobReader, Option<Arc<Fill>>)> {
        if self.fill_of(&digest).is_none() {
            // The tracker may name this agent before its own answer has arrived.
            self.wait_for_opening(&digest).await;
        }
        let fill = self.fill_of(&digest);
        let is_allowed = terms.unproven_for.as_ref().is_none_or(|repository| match &fill {
            Some(fill) => fill.unproven_for.as_ref() == Some(repository),
            None => self.proofs.get(&(digest, repository.clone())).is_some(),
        });
        match fill {
            _ if !is_allowed => None,
            Some(fill) => Some((fill.reader(), Some(fill))),
            None => Some((self.cache.find(&digest).await?, None)),
        }
    }
}
