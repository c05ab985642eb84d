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
    /// it does not exist yet. During a rotation, returns the next authority too.
    Flotilla::ExportHttpAuthority(ExportHttpAuthorityInput) -> ExportHttpAuthorityOutput
);
operation!(
    /// Creates the next authority for clients, unless there is one. The nodes do not use it yet.
    Flotilla::StartHttpAuthorityRotation(HttpAuthorityRotationInput) -> HttpAuthorityRotationOutput
);
operation!(
    /// Makes the nodes serve certificates of the next authority for clients, and deletes the old authority. Clients
    /// that trust only the old one can no longer connect.
    Flotilla::FinishHttpAuthorityRotation(HttpAuthorityRotationInput) -> HttpAuthorityRotationOutput
);
operation!(
    /// Deletes the next authority for clients, if there is one.
    Flotilla::CancelHttpAuthorityRotation(HttpAuthorityRotationInput) -> HttpAuthorityRotationOutput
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
        /// The number of the new key.
        key_id: u64,
        /// The number of values that were re-encrypted with the new key.
        resealed: u64,
        /// The names of the nodes that did not receive the key. They fetch it later.
        nodes_without: Vec<String>,
    }

    ExportHttpAuthorityInput {}

    ExportHttpAuthorityOutput {
        /// The authority's certificate in PEM format. During a rotation, that of the next authority follows it.
        certificate: String,
    }

    HttpAuthorityRotationInput {}

    HttpAuthorityRotationOutput {
        /// The SHA-256 of the certificate of the authority that issues the nodes' certificates.
        fingerprint: String,
        /// The names of the nodes that have not confirmed the change. They apply it when they reach the others.
        nodes_behind: Vec<String>,
        +
        /// The SHA-256 of the next authority's certificate. Absent unless a rotation is under way.
        next_fingerprint: String,
    }
}
