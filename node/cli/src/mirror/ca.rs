//! Checks the certificate authority file given with `--ca`. The generated configuration only names this file, so the
//! container engine must be able to read it at every pull.

use std::path::Path;

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::client::transport::TransportError;

/// Checks that `file` holds a certificate in plain PEM, the only form that engines read.
pub(super) fn check(file: &Path) -> Result<(), TransportError> {
    let unreadable = |source| TransportError::ReadCertificates { path: file.to_owned(), source };
    // Reject anything but a regular file, because reading a device might never end.
    if file.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(TransportError::NoCertificate(file.to_owned()));
    }
    let certificates = CertificateDer::pem_file_iter(file).map_err(unreadable)?;
    let certificates = certificates.collect::<Result<Vec<_>, _>>().map_err(unreadable)?;
    match RootCertStore::empty().add_parsable_certificates(certificates) {
        (0, _) => Err(TransportError::NoCertificate(file.to_owned())),
        _ => Ok(()),
    }
}
