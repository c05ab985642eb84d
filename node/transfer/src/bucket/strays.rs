//! Finds objects that the state does not name. After a promotion, the only copy of a blob may be an object whose record
//! is void.

use flotilla_base::{ByteLen, causes};
use flotilla_oci::Digest;
use flotilla_runtime::BucketError;
use flotilla_state::{BucketObject, ObjectId};
use flotilla_storage::{Decryptor, EncryptedFile, StorageError};
use futures_util::{StreamExt, TryStreamExt};

use super::objects::{HASH_BYTES, cut, read_start};
use crate::{Transfer, TransferError};

/// Maximum number of one blob's objects that are tried.
const MAX_STRAYS: usize = 16;

impl Transfer {
    /// Returns whether the bucket has any object under the blob's digest.
    ///
    /// # Errors
    /// Fails if the bucket cannot be listed.
    pub async fn has_stray(&self, digest: &Digest) -> Result<bool, TransferError> {
        Ok(!self.strays(digest).await?.is_empty())
    }

    async fn strays(&self, digest: &Digest) -> Result<Vec<(ObjectId, u64)>, BucketError> {
        if !self.core.talks_to_bucket() {
            return Ok(Vec::new());
        }
        let listed: Vec<_> = self.bucket()?.list(&ObjectId::folder(digest)).take(MAX_STRAYS).try_collect().await?;
        Ok(listed.iter().filter_map(|object| Some((ObjectId::parse(&object.name)?.1, object.len))).collect())
    }

    /// Copies the blob to this node from any intact object, and returns its length.
    pub(crate) async fn copy_stray(&self, digest: &Digest) -> Result<Option<ByteLen>, TransferError> {
        for (id, stored_len) in self.strays(digest).await? {
            match self.copy_object(digest, id, stored_len).await {
                Ok(len) => return Ok(Some(len)),
                Err(error @ TransferError::Bucket(BucketError::Unavailable(_))) => return Err(error),
                Err(error) => tracing::debug!(%digest, error = causes(&error), "failed to copy an unrecorded object"),
            }
        }
        Ok(None)
    }

    async fn copy_object(&self, digest: &Digest, id: ObjectId, stored_len: u64) -> Result<ByteLen, TransferError> {
        let content = self.bucket()?.get(&id.name(digest), 0).await?;
        let (start, _) = read_start(content.body, content.len).await?;
        let is_encrypted = start.len() >= Decryptor::HEADER_BYTES && self.core.blobs.decryptor(start, 0, 0).is_ok();
        let len = ByteLen(match is_encrypted {
            true => EncryptedFile::plain_len(stored_len.saturating_sub(HASH_BYTES)),
            false => stored_len,
        });
        let mut writer = match self.core.blobs.begin(digest, len).await {
            Err(StorageError::AlreadyComplete { .. }) => return Ok(len),
            writer => writer?,
        };
        if writer.resume_at() < len.0 {
            let object = BucketObject { id, keys: is_encrypted.then_some(0), is_damaged: false };
            let mut body = self.core.read_object(digest, len, &object, writer.resume_at()).await?.body;
            while let Some(bytes) = body.chunk().await {
                writer.write(bytes.map_err(cut)?).await?;
            }
        }
        writer.publish().await?;
        Ok(len)
    }
}
