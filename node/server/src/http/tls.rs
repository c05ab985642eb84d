//! Holds the server's TLS certificate, and replaces it without a restart.

pub(super) mod config;
pub(super) mod expiry;
pub(super) mod handshake;
pub(super) mod issuer;

use std::{fmt, fs, io, os::unix::fs::MetadataExt, path::Path, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ClusterId, Timestamp, causes, text};
use flotilla_peer::{ServerAuthority, ServerCertificate};
use flotilla_runtime::{Host, Published, Publisher};
use parking_lot::Mutex;
use rustls::{
    ServerConfig,
    crypto::aws_lc_rs,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
    version,
};
use rustls_pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer,
    pem::{self, PemObject},
};
use tokio_rustls::TlsAcceptor;

use super::{BindError, TlsConfig, TlsFiles};
use crate::metrics::{ApiMetrics, CertificateLabels};

/// Protocols in order of preference. HTTP/1.1 comes first because it needs half the CPU time of HTTP/2 to serve a blob.
/// A client that offers only HTTP/2 still gets it.
const ALPN: [&[u8]; 2] = [b"http/1.1", b"h2"];
/// How often to check the certificate files for changes. There is no hurry, because certificates are renewed days
/// before they expire.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The size limit of the certificate file and of the key file.
const PEM_FILE_LIMIT: ByteLen = ByteLen::mib(4);

/// The certificate being served, and its source.
pub(super) struct Certificates {
    serving: Published<CertifiedKey>,
    publisher: Publisher<CertifiedKey>,
    /// `None` if the cluster's own authority issues the certificates.
    files: Option<Mutex<WatchedFiles>>,
}

/// The paths of the certificate and key files, and their metadata for detecting changes.
#[derive(Clone)]
struct WatchedFiles {
    config: TlsFiles,
    /// The files' metadata when they were last read.
    seen: FileStamps,
}

/// Metadata for detecting that the certificate file or the key file has changed: inode, length, mtime and ctime. No
/// single value would be enough. A renewed certificate may have the same length, and a copied file may have the same
/// mtime.
type FileStamps = [Option<(u64, u64, i64, i64, i64, i64)>; 2];

impl Certificates {
    /// Loads the initial certificate and builds the TLS acceptor.
    ///
    /// # Errors
    /// Fails if the files cannot be read, or the key does not match the certificate.
    pub(super) fn read(config: &TlsConfig) -> Result<(Arc<Self>, TlsAcceptor), BindError> {
        let (first, files) = match config {
            TlsConfig::Files(config) => {
                let seen = stamps(config);
                (pair(config)?, Some(Mutex::new(WatchedFiles { config: config.clone(), seen })))
            }
            TlsConfig::Internal => (placeholder_certificate()?, None),
        };
        let (publisher, serving) = Publisher::new(first);
        let mut server = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(&[&version::TLS13, &version::TLS12])
            .map_err(BindError::Tls)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(CertResolver(serving.clone())));
        server.alpn_protocols = ALPN.map(<[u8]>::to_vec).into();
        Ok((Arc::new(Self { serving, publisher, files }), TlsAcceptor::from(Arc::new(server))))
    }

    /// Returns whether the cluster's own authority issues the certificates.
    pub(super) fn are_issued(&self) -> bool {
        self.files.is_none()
    }

    /// Uses `issued` for new connections. Open connections are not affected.
    ///
    /// # Errors
    /// Fails if rustls does not support the key.
    pub(super) fn serve(&self, issued: &ServerCertificate) -> Result<(), BindError> {
        self.publisher.publish(certified(issued)?);
        Ok(())
    }

    /// Reloads the certificate files named in `config`, and uses them for new connections.
    ///
    /// # Errors
    /// Fails like [`Certificates::read`]. Also fails on a change from certificate files to `"internal"`, or the
    /// reverse. After any error, the old certificate stays in use.
    pub(super) async fn replace(&self, config: &TlsConfig, host: &Host) -> Result<(), BindError> {
        match (config, &self.files) {
            (TlsConfig::Files(config), Some(files)) => self.reload_files(config, files, host).await,
            (TlsConfig::Internal, None) => Ok(()),
            _ => Err(BindError::TlsSwitched),
        }
    }

    async fn reload_files(&self, config: &TlsFiles, files: &Mutex<WatchedFiles>, host: &Host) -> Result<(), BindError> {
        let wanted = config.clone();
        let (seen, pair) = host.blocking.run(move || (stamps(&wanted), pair(&wanted))).await;
        let pair = pair?;
        *files.lock() = WatchedFiles { config: config.clone(), seen };
        self.publisher.publish(pair);
        Ok(())
    }

    /// Reloads the files when they change, until the node stops. Invalid files are logged once and not served.
    pub(super) async fn watch(self: Arc<Self>, host: Host, metrics: ApiMetrics) {
        let drain = host.tasks.drain();
        let mut served = self.serving.clone();
        // Mark the current certificate as seen, so that `changed()` below does not report it a second time.
        let _ = served.wait_until(|_| true).await;
        self.report_expiry(&metrics);
        loop {
            tokio::select! {
                () = drain.begun() => return,
                _ = served.changed() => self.report_expiry(&metrics),
                () = tokio::time::sleep(CHECK_INTERVAL) => self.reload_if_changed(&host).await,
            }
        }
    }

    async fn reload_if_changed(&self, host: &Host) {
        let Some(files) = &self.files else { return };
        let current = files.lock().clone();
        let (now, current) = host.blocking.run(move || (stamps(&current.config), current)).await;
        if now == current.seen {
            return;
        }
        if let Err(error) = self.reload_files(&current.config, files, host).await {
            tracing::warn!(error = causes(&error), "the new certificate cannot be used; still serving the old one");
            files.lock().seen = now;
        }
    }

    fn report_expiry(&self, metrics: &ApiMetrics) {
        let serving = self.serving.load();
        let ends = serving.cert.first().and_then(|certificate| expiry::not_after(certificate));
        if let Some(ends) = ends {
            metrics.certificate_expiry.get_or_create(&CertificateLabels { purpose: "http" }).set(ends);
        }
        tracing::info!(ends_unix_seconds = ends, "serving a TLS certificate");
    }
}

struct CertResolver(Published<CertifiedKey>);

impl fmt::Debug for CertResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Serving")
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load())
    }
}

/// Creates a placeholder certificate to serve until the cluster's authority issues one. No client trusts it, but health
/// probes that skip verification can connect.
fn placeholder_certificate() -> Result<CertifiedKey, BindError> {
    let long_ago = Timestamp::default();
    let throwaway_authority =
        ServerAuthority::create(ClusterId::default(), long_ago).map_err(BindError::Certificate)?;
    certified(&throwaway_authority.issue(Vec::new(), 1, long_ago).map_err(BindError::Certificate)?)
}

fn certified(issued: &ServerCertificate) -> Result<CertifiedKey, BindError> {
    let chain = vec![CertificateDer::from(issued.certificate.to_vec())];
    let key = PrivatePkcs8KeyDer::from(issued.key.expose().to_vec());
    CertifiedKey::from_der(chain, key.into(), &aws_lc_rs::default_provider()).map_err(BindError::Tls)
}

fn pair(config: &TlsFiles) -> Result<CertifiedKey, BindError> {
    let read = |source| BindError::ReadPem { path: config.cert_file.clone(), source };
    let chain = pem_text(&config.cert_file).map_err(read)?;
    let chain: Vec<_> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>().map_err(read)?;
    if chain.is_empty() {
        return Err(BindError::NoCertificate(config.cert_file.clone()));
    }
    let key = pem_text(&config.key_file)
        .and_then(|key| PrivateKeyDer::from_pem_slice(key.as_bytes()))
        .map_err(|source| BindError::ReadPem { path: config.key_file.clone(), source })?;
    CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider()).map_err(BindError::Tls)
}

impl TlsFiles {
    /// Checks that the certificate and key files are usable, by reading them as a starting node would.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if the key does not belong to the certificate.
    pub fn check(&self) -> Result<(), BindError> {
        pair(self).map(drop)
    }
}

fn pem_text(path: &Path) -> Result<String, pem::Error> {
    fs::File::open(path).and_then(|file| text::read(file, PEM_FILE_LIMIT)).map_err(pem::Error::Io)
}

fn stamps(config: &TlsFiles) -> FileStamps {
    let stamp = |path: &Path| -> io::Result<_> {
        let found = fs::metadata(path)?;
        Ok((found.ino(), found.len(), found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec()))
    };
    [stamp(&config.cert_file).ok(), stamp(&config.key_file).ok()]
}

#[cfg(test)]
mod tests {
    use super::{super::tests::certificate, *};

    #[test]
    fn pem_files_from_windows_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let (files, der) = certificate(dir.path(), "a");
        let marked = |path| format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
        // A chain concatenated from two files has a byte order mark before each certificate.
        fs::write(&files.cert_file, marked(&files.cert_file).repeat(2)).unwrap();
        let key: Vec<u8> = marked(&files.key_file).encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&files.key_file, key).unwrap();
        assert_eq!(pair(&files).unwrap().cert, [der.clone().into(), der.into()]);
    }

    #[tokio::test]
    async fn changed_files_are_served_once_certificate_and_key_match() {
        let dir = tempfile::tempdir().unwrap();
        let ((files, first), host) = (certificate(dir.path(), "a"), Host::system());
        let (certificates, _acceptor) = Certificates::read(&TlsConfig::Files(files.clone())).unwrap();
        let serving = || certificates.serving.load().cert[0].to_vec();
        let seen = || certificates.files.as_ref().unwrap().lock().seen;
        let (other, second) = certificate(dir.path(), "b");
        fs::rename(&other.cert_file, &files.cert_file).unwrap();
        let before = seen();
        certificates.reload_if_changed(&host).await;
        assert_eq!(serving(), first, "a new certificate must not be served without its key");
        assert_ne!(seen(), before, "the failed reload must be remembered, so that it is logged once");
        fs::rename(&other.key_file, &files.key_file).unwrap();
        certificates.reload_if_changed(&host).await;
        assert_eq!(serving(), second);
        fs::remove_file(&files.key_file).unwrap();
        certificates.reload_if_changed(&host).await;
        assert_eq!(serving(), second);
    }
}
