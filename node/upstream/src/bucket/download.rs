//! Reads an object's body, and continues at the same offset when its connection fails.

use bytes::Bytes;
use flotilla_runtime::{ByteStream, StreamError};
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{GetResult, ObjectMeta};

use super::{
    client::Client,
    failure::{Failure, Kind},
};

struct Download {
    client: Client,
    meta: ObjectMeta,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    offset: u64,
}

pub(super) fn body(client: Client, opened: GetResult) -> ByteStream {
    let (meta, offset) = (opened.meta.clone(), opened.range.start);
    let chunks = stream::try_unfold(Download { client, meta, chunks: opened.into_stream(), offset }, Download::next);
    ByteStream::new(chunks.map_err(|failure| StreamError(failure.into_error().into())))
}

impl Download {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Failure> {
        let chunk = match self.chunks.next().await.transpose().map_err(Failure::from) {
            Err(failure) if self.meta.e_tag.is_some() => self.resume(failure).await?,
            chunk => chunk?,
        };
        self.offset += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Ok(chunk.map(|chunk| (chunk, self)))
    }

    /// Opens the object again, and returns the next chunk. An attempt that brings no bytes counts as failed.
    async fn resume(&mut self, failure: Failure) -> Result<Option<Bytes>, Failure> {
        let (client, meta, offset) = (&self.client, &self.meta, self.offset);
        let mut attempts = client.retries.begin();
        // Servers close the connection of a slow reader at any time, which is no reason to pause.
        if failure.kind != Kind::Cut {
            attempts.pause(failure).await?;
        }
        let reopen = || async move {
            let opened = client.open_once(&meta.location, offset, meta.e_tag.clone()).await?;
            if opened.meta.e_tag != meta.e_tag {
                return Err(Failure { kind: Kind::Other, text: "the object was replaced during a read".to_owned() });
            }
            let mut chunks = opened.into_stream();
            Ok((chunks.next().await.transpose()?, chunks))
        };
        let (first, chunks) = attempts.run(reopen).await?;
        self.chunks = chunks;
        Ok(first)
    }
}
