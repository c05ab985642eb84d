//! Operations that rotate the cluster's own keys while it runs, and that export the certificate authority for clients.

use crate::{operation::operation, shape::shapes};

operation!(
    /// Starts issuing node certificates from a new certificate authority. The old authority stays trusted for now. Call
    /// this again once all nodes have new certificates, to retire the old authority.
    Flotilla::RotateAuthority(RotateAuthorityInput) -> RotateAuthorityOutput
);
operation!(
    /// Creates a new key for encrypting the secrets in the state, distributes it to all nodes and re-encrypts the
    /// existing secrets. All user tokens become invalid.
    Flotilla::RotateClusterKey(RotateClusterKeyInput) -> RotateClusterKeyOutput
);
operation!(
    /// Returns the certificate authority that clients must trust if `http.tls` is "internal". Creates the authority if
    /// it does not exist yet.
    Flotilla::ExportHttpAuthority(ExportHttpAuthorityInput) -> ExportHttpAuthorityOutput
);

shapes! {
    RotateAuthorityInput {}

    RotateAuthorityOutput {
        /// The SHA-256 of the new authority's certificate. Each join token contains such a fingerprint. Tokens that
        /// were created before this call still contain the old one.
        fingerprint: String,
        /// The names of the nodes whose certificates were issued by an older authority.
        nodes_to_renew: Vec<String>,
        /// How many authorities were retired by this call.
        retired: u64,
    }

    RotateClusterKeyInput {}

    RotateClusterKeyOutput {
        key_id: u64,
        /// The number of values that were re-encrypted with the new key.
        resealed: u64,
        /// The names of the nodes that did not receive the key. They fetch it later.
        nodes_without: Vec<String>,
    }

    ExportHttpAuthorityInput {}

    ExportHttpAuthorityOutput {
        /// The authority's certificate in PEM format.
        certificate: String,
    }
}
