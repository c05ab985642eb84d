//! Writes and reads SBOMs, analyses and reports. All are compressed with gzip and stored as durable blobs.

use std::{
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use flotilla_aws::flotilla::ImagePackage;
use flotilla_base::{ByteLen, NodeId, text};
use flotilla_oci::{Algorithm, Digest};
use flotilla_registry::{kms::PublicKey, scan::Report};
use flotilla_runtime::{Blocking, TtlCache};
use flotilla_state::ScanBlob;
use flotilla_storage::BlobStore;
use flotilla_transfer::{BlobRequest, Transfer};
use flotilla_upstream::Priority;
use tokio::sync::Semaphore;

use super::packages;
use crate::{Parts, PushError, ServiceError};

/// Maximum size of an SBOM or an analysis before compression.
const CONTENT_LIMIT: ByteLen = ByteLen::mib(128);

const DECODING: &str = "decoding a scan's result";

/// Number of parsed reports that are kept, so that a client can page through one without it being parsed each time.
const CACHED_REPORTS: usize = 8;
const CACHE_TTL: Duration = Duration::from_secs(60);

/// Maximum number of reports and SBOMs that are read at once.
const MAX_READS: usize = 4;
const READ_TIMEOUT: Duration = Duration::from_secs(20);

pub struct ScanBlobs {
    blocking: Blocking,
    store: BlobStore,
    transfer: Arc<Transfer>,
    reports: TtlCache<Digest, Arc<Report>>,
    packages: TtlCache<Digest, Arc<[ImagePackage]>>,
    reads: Semaphore,
}

impl ScanBlobs {
    pub(crate) fn new(parts: &Parts) -> Self {
        Self {
            blocking: parts.host.blocking,
            store: parts.blobs.clone(),
            transfer: parts.transfer.clone(),
            reports: TtlCache::new(CACHED_REPORTS),
            packages: TtlCache::new(CACHED_REPORTS),
            reads: Semaphore::new(MAX_READS),
        }
    }

    /// Compresses `content`, and stores it on two nodes, encrypted for `recipients`. Returns the blob and those nodes.
    ///
    /// # Errors
    /// A [`PushError`] if the disk is full or fails, or if no second node stores a copy.
    pub async fn write(
        &self,
        content: Vec<u8>,
        recipients: Vec<PublicKey>,
    ) -> Result<(ScanBlob, Vec<NodeId>), ServiceError> {
        let compress = move || {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&content).and_then(|()| encoder.finish())
        };
        self.store(self.blocking.run(compress).await, recipients).await
    }

    /// Like [`ScanBlobs::write`], for a report.
    ///
    /// # Errors
    /// As [`ScanBlobs::write`].
    pub async fn write_report(
        &self,
        report: Arc<Report>,
        recipients: Vec<PublicKey>,
    ) -> Result<(ScanBlob, Vec<NodeId>), ServiceError> {
        self.store(self.blocking.run(move || report.encode()).await, recipients).await
    }

    async fn store(
        &self,
        compressed: io::Result<Vec<u8>>,
        recipients: Vec<PublicKey>,
    ) -> Result<(ScanBlob, Vec<NodeId>), ServiceError> {
        let bytes = compressed.map_err(|_| ServiceError::Unexpected("compressing a scan's result"))?;
        let digest = Digest::from_hash(Algorithm::Sha256, digest(&SHA256, &bytes).as_ref());
        let digest = digest.map_err(|_| ServiceError::Unexpected("hashing a scan's result"))?;
        let store = async {
            let mut upload = self.store.upload(self.store.start_upload(recipients).await?).await?;
            upload.write(bytes.into()).await?;
            upload.publish(&digest).await
        };
        let len = store.await.map_err(PushError::from)?;
        let copies = self.transfer.reach_write_quorum(&digest, len).await.map_err(ServiceError::Transfer)?;
        Ok((ScanBlob { digest, len }, copies.ok_or(PushError::OneCopy)?))
    }

    /// Returns a blob's content after decompressing it.
    ///
    /// # Errors
    /// Fails if no reachable node has the blob.
    pub async fn content(&self, blob: &ScanBlob) -> Result<Vec<u8>, ServiceError> {
        let compressed = self.read(blob).await?;
        let content = self.blocking.run(move || text::read_bytes(GzDecoder::new(&compressed[..]), CONTENT_LIMIT)).await;
        content.map_err(|_| ServiceError::Unexpected(DECODING))
    }

    /// Returns the report in a blob.
    ///
    /// # Errors
    /// As [`ScanBlobs::content`].
    pub async fn report(&self, blob: &ScanBlob) -> Result<Arc<Report>, ServiceError> {
        self.report_if_it_mentions(blob, None).await?.ok_or(ServiceError::Unexpected(DECODING))
    }

    /// Like [`ScanBlobs::report`], but may return `None` for a report without the vulnerability `id`.
    pub(super) async fn report_if_it_mentions(
        &self,
        blob: &ScanBlob,
        id: Option<String>,
    ) -> Result<Option<Arc<Report>>, ServiceError> {
        if let Some(report) = self.reports.get(&blob.digest) {
            return Ok(Some(report));
        }
        let _slot = tokio::time::timeout(READ_TIMEOUT, self.reads.acquire())
            .await
            .map_err(|_| ServiceError::Busy { retry_after: None })?;
        // All pulls that have waited for a scan ask for its report at once.
        if let Some(report) = self.reports.get(&blob.digest) {
            return Ok(Some(report));
        }
        let bytes = self.read(blob).await?;
        let report = self.blocking.run(move || Report::decode(&bytes, id.as_deref())).await;
        let report = report.map_err(|_| ServiceError::Unexpected(DECODING))?.map(Arc::new);
        Ok(report.inspect(|report| self.reports.put(blob.digest, report.clone(), CACHE_TTL)))
    }

    /// Returns the packages in an SBOM.
    pub(super) async fn packages(&self, sbom: &ScanBlob) -> Result<Arc<[ImagePackage]>, ServiceError> {
        if let Some(packages) = self.packages.get(&sbom.digest) {
            return Ok(packages);
        }
        let slot = tokio::time::timeout(READ_TIMEOUT, self.reads.acquire()).await;
        let _slot = slot.map_err(|_| ServiceError::Busy { retry_after: None })?;
        let json = self.content(sbom).await?;
        let parsed = self.blocking.run(move || packages::parse(&json)).await;
        let packages: Arc<[ImagePackage]> = parsed.map_err(|_| ServiceError::Unexpected(DECODING))?.into();
        self.packages.put(sbom.digest, packages.clone(), CACHE_TTL);
        Ok(packages)
    }

    /// Returns a blob as it is stored, from this node or another.
    pub(super) async fn read(&self, blob: &ScanBlob) -> Result<Vec<u8>, ServiceError> {
        let wanted = BlobRequest {
            digest: blob.digest,
            len: Some(blob.len),
            origin: None,
            priority: Priority::Authenticated,
            is_for_agent: false,
        };
        let unavailable = || ServiceError::Unavailable { retry_after: READ_TIMEOUT };
        let read = async {
            let mut stream = self.transfer.open(&wanted).await.map_err(ServiceError::Transfer)?.into_stream();
            let mut bytes = Vec::new();
            while let Some(chunk) = stream.chunk().await {
                bytes.extend_from_slice(&chunk.map_err(|_| unavailable())?);
            }
            Ok(bytes)
        };
        tokio::time::timeout(READ_TIMEOUT, Box::pin(read)).await.map_err(|_| unavailable())?
    }
}
