//! Writes and reads SBOMs and reports. Both are JSON, compressed with gzip and stored as durable blobs.

use std::{
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use flotilla_base::{ByteLen, NodeId, text};
use flotilla_oci::{Algorithm, Digest};
use flotilla_registry::{
    kms::PublicKey,
    scan::{Finding, Report},
};
use flotilla_runtime::{Blocking, TtlCache};
use flotilla_state::ScanBlob;
use flotilla_storage::BlobStore;
use flotilla_transfer::{BlobRequest, Transfer};
use flotilla_upstream::Priority;
use tokio::sync::Semaphore;

use crate::{Parts, PushError, ServiceError};

/// Maximum size of an SBOM or a report before compression.
const JSON_LIMIT: ByteLen = ByteLen::mib(128);

/// Number of parsed reports that are kept, so that a client can page through one without it being parsed each time.
const CACHED_REPORTS: usize = 8;
const CACHE_TTL: Duration = Duration::from_secs(60);

/// Maximum number of reports that are read at once.
const MAX_READS: usize = 4;
const READ_TIMEOUT: Duration = Duration::from_secs(20);

pub struct ScanBlobs {
    blocking: Blocking,
    store: BlobStore,
    transfer: Arc<Transfer>,
    reports: TtlCache<Digest, Arc<Report>>,
    reads: Semaphore,
}

impl ScanBlobs {
    pub(crate) fn new(parts: &Parts) -> Self {
        Self {
            blocking: parts.host.blocking,
            store: parts.blobs.clone(),
            transfer: parts.transfer.clone(),
            reports: TtlCache::new(CACHED_REPORTS),
            reads: Semaphore::new(MAX_READS),
        }
    }

    /// Compresses `json`, and stores it on two nodes, encrypted for `recipients`. Returns the blob and those nodes.
    ///
    /// # Errors
    /// A [`PushError`] if the disk is full or fails, or if no second node stores a copy.
    pub async fn write(
        &self,
        json: Vec<u8>,
        recipients: Vec<PublicKey>,
    ) -> Result<(ScanBlob, Vec<NodeId>), ServiceError> {
        let compress = move || {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&json).and_then(|()| encoder.finish()).ok()
        };
        let bytes = self.blocking.run(compress).await.ok_or(ServiceError::Unexpected("compressing a scan's result"))?;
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
    pub async fn json(&self, blob: &ScanBlob) -> Result<Vec<u8>, ServiceError> {
        self.decode(blob, Ok).await
    }

    /// Returns the report in a blob.
    ///
    /// # Errors
    /// As [`ScanBlobs::json`].
    pub async fn report(&self, blob: &ScanBlob) -> Result<Arc<Report>, ServiceError> {
        if let Some(report) = self.reports.get(&blob.digest) {
            return Ok(report);
        }
        let report = Arc::new(self.decode(blob, |json| Ok(Report::parse(&json)?)).await?);
        self.reports.put(blob.digest, report.clone(), CACHE_TTL);
        Ok(report)
    }

    /// Returns the findings of the vulnerability `id` in a report.
    ///
    /// # Errors
    /// As [`ScanBlobs::json`].
    pub(super) async fn findings_of(&self, blob: &ScanBlob, id: &str) -> Result<Vec<Finding>, ServiceError> {
        let mut report = self.reports.get(&blob.digest);
        if report.is_none() {
            let id = id.to_owned();
            report = self.decode(blob, move |json| Ok(Report::parse_if_it_mentions(&json, &id)?)).await?.map(Arc::new);
            report.iter().for_each(|report| self.reports.put(blob.digest, report.clone(), CACHE_TTL));
        }
        let findings = report.iter().flat_map(|report| &report.findings);
        Ok(findings.filter(|finding| finding.id.eq_ignore_ascii_case(id)).cloned().collect())
    }

    /// Decompresses a blob and passes it to `parse`, on a thread for blocking work.
    async fn decode<T: Send + 'static>(
        &self,
        blob: &ScanBlob,
        parse: impl FnOnce(Vec<u8>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ServiceError> {
        let compressed = self.read(blob).await?;
        let _slot = self.reads.acquire().await;
        let decode = move || parse(text::read_bytes(GzDecoder::new(&compressed[..]), JSON_LIMIT)?);
        self.blocking.run(decode).await.map_err(|_| ServiceError::Unexpected("decoding a scan's result"))
    }

    /// Returns a blob as it is stored, from this node or another.
    pub(super) async fn read(&self, blob: &ScanBlob) -> Result<Vec<u8>, ServiceError> {
        let wanted =
            BlobRequest { digest: blob.digest, len: Some(blob.len), origin: None, class: Priority::Authenticated };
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
