//! Implements [`Bucket`] for any store of `object_store`.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_runtime::{
    BoxFuture, Bucket, BucketError, ByteStream, Entropy, ListedObject, ObjectContent, StreamError, Tasks,
};
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{
    GetOptions, GetRange, GetResult, ObjectMeta, ObjectStore, ObjectStoreExt, multipart::MultipartStore, path::Path,
};

use super::{
    failure::{Failure, Kind, bucket_error},
    transport::Streamed,
};

pub(super) trait Store: ObjectStore + MultipartStore {}

impl<T: ObjectStore + MultipartStore> Store for T {}

#[derive(Clone)]
pub(super) struct Client {
    pub(super) store: Arc<dyn Store>,
    /// The URL's path with a slash at its end, or nothing for the whole bucket.
    pub(super) prefix: String,
    pub(super) entropy: Entropy,
    pub(super) tasks: Tasks,
}

impl Bucket for Client {
    fn get<'a>(&'a self, name: &'a str, from: u64) -> BoxFuture<'a, Result<ObjectContent, BucketError>> {
        Box::pin(async move {
            let path = self.path(name)?;
            let failed = |failure: Failure| match failure.kind {
                Kind::NoObject => BucketError::NotFound(name.to_owned()),
                _ => failure.into_error(),
            };
            let opened = match self.open(&path, from, None).await {
                // The length tells the caller that the object was truncated, which is no outage.
                Err(failure) if failure.kind == Kind::BeyondEnd => {
                    let len = self.open(&path, 0, None).await.map_err(failed)?.meta.size;
                    return Ok(ObjectContent { len, body: ByteStream::empty() });
                }
                opened => opened.map_err(failed)?,
            };
            let (meta, client) = (opened.meta.clone(), self.clone());
            let len = meta.size;
            let download = Download { client, meta, chunks: opened.into_stream(), opened_at: from, offset: from };
            Ok(ObjectContent { len, body: ByteStream::new(stream::try_unfold(download, Download::next)) })
        })
    }

    fn put<'a>(&'a self, name: &'a str, len: u64, body: ByteStream) -> BoxFuture<'a, Result<(), BucketError>> {
        Box::pin(self.upload(name, len, body))
    }

    fn list(&self, folder: &str) -> BoxStream<'static, Result<ListedObject, BucketError>> {
        self.entries(folder).map_ok(|(name, meta)| ListedObject { name, len: meta.size }).boxed()
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), BucketError>> {
        Box::pin(async move {
            match self.store.delete(&self.path(name)?).await.map_err(|error| Failure::of(&error)) {
                Err(failure) if failure.kind != Kind::NoObject => Err(failure.into_error()),
                _ => Ok(()),
            }
        })
    }

    fn abort_uploads(&self, idle: Duration) -> BoxFuture<'_, Result<u64, BucketError>> {
        Box::pin(self.abort_idle_uploads(idle))
    }
}

impl Client {
    /// Returns an object's path in the bucket. A name cannot lead out of the URL's folder.
    pub(super) fn path(&self, name: &str) -> Result<Path, BucketError> {
        let invalid = |_| BucketError::Unavailable(format!("{name:?} cannot be the name of an object"));
        Path::parse(format!("{}{name}", self.prefix)).map_err(invalid)
    }

    /// Lists the objects below `folder` with their names.
    pub(super) fn entries(&self, folder: &str) -> BoxStream<'static, Result<(String, ObjectMeta), BucketError>> {
        let folder = match self.path(folder) {
            Ok(folder) => folder,
            Err(error) => return stream::once(ready(Err(error))).boxed(),
        };
        let (prefix, listing) = (self.prefix.clone(), self.store.list(Some(&folder)));
        let named = move |meta: ObjectMeta| {
            // Web consoles create an empty object for a folder, and `object_store` drops the slash at its name's end.
            let name = meta.location.as_ref().strip_prefix(&prefix).filter(|_| meta.location != folder);
            ready(Ok(name.map(str::to_owned).map(|name| (name, meta))))
        };
        listing.map_err(bucket_error).try_filter_map(named).boxed()
    }

    pub(super) async fn open(&self, path: &Path, from: u64, if_match: Option<String>) -> Result<GetResult, Failure> {
        // No range fits an empty object.
        let range = (from > 0).then_some(GetRange::Offset(from));
        let mut options = GetOptions { range, if_match, ..GetOptions::default() };
        options.extensions.insert(Streamed);
        self.store.get_opts(path, options).await.map_err(|error| Failure::of(&error))
    }
}

/// An object's body. `object_store` resumes one only within the short time that it has for retries, and servers close
/// the connection of a slow reader at any time.
struct Download {
    client: Client,
    meta: ObjectMeta,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    /// The offset at which `chunks` began.
    opened_at: u64,
    offset: u64,
}

impl Download {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, StreamError> {
        let interrupted = |failure: Failure| StreamError(failure.into_error().into());
        loop {
            let failure = match self.chunks.next().await {
                None => return Ok(None),
                Some(Ok(chunk)) => {
                    self.offset += chunk.len() as u64;
                    return Ok(Some((chunk, self)));
                }
                Some(Err(error)) => Failure::of(&error),
            };
            if failure.kind != Kind::Transient || self.offset == self.opened_at || self.meta.e_tag.is_none() {
                return Err(interrupted(failure));
            }
            let opened = self.client.open(&self.meta.location, self.offset, self.meta.e_tag.clone()).await;
            let opened = opened.map_err(interrupted)?;
            if opened.meta.e_tag != self.meta.e_tag {
                return Err(interrupted(failure));
            }
            (self.chunks, self.opened_at) = (opened.into_stream(), self.offset);
        }
    }
}
