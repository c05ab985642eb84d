//! The signatures of images, the signers that gates trust, and the public parts of signing profiles.

use crate::{operation::operation, shape::shapes, validate};

operation!(
    /// Verifies the stored signatures of an image and of the indexes that list it. Requires `ecr:DescribeImages`.
    Flotilla::DescribeImageSignatures(DescribeImageSignaturesInput) -> DescribeImageSignaturesOutput,
    check = |input| {
        validate::repository_name("repositoryName", &input.repository_name)?;
        validate::required("imageDigest", &input.image_digest)
    }
);
operation!(
    /// Returns what a client needs to verify a profile's signatures. Requires `signer:GetSigningProfile`.
    Flotilla::ExportSigningProfile(ExportSigningProfileInput) -> ExportSigningProfileOutput,
    check = |input| validate::required("profileName", &input.profile_name)
);

shapes! {
    /// A gate's demand for a signature.
    GateSignatures {
        /// One valid signature by any of them is enough. An empty list removes the demand.
        signers: Vec<GateSigner>,
        + /// Sigstore's `trusted_root.json`, which keyless signers need. Default: the stored one.
        trusted_root: String,
        + /// Whether a missing signature is only reported, while the gate's other condition refuses.
        report_only: bool,
    }

    /// Has exactly one of `profileName`, `publicKey`, `certificateAuthority` and `issuer`.
    GateSigner {
        + /// The name or ARN of one of this cluster's signing profiles.
        profile_name: String,
        + /// A public key in PEM.
        public_key: String,
        + /// One or more certificates in PEM.
        certificate_authority: String,
        + /// The OpenID Connect issuer of a keyless identity.
        issuer: String,
        + /// The pattern for the keyless identity, or for the subject of a certificate from the authority.
        subject: String,
        + /// Only in replies: a description of the signer that no other signer of the gate has.
        description: String,
    }

    DescribeImageSignaturesInput {
        repository_name: String,
        image_digest: String,
    }

    DescribeImageSignaturesOutput {
        signatures: Vec<ImageSignature>,
        + /// Why the image may have more signatures than are listed.
        gap: String,
    }

    ImageSignature {
        /// The digest of the signature's manifest.
        digest: String,
        /// The image itself, or the index from which it inherits the signature.
        signed_digest: String,
        /// `COSIGN_BUNDLE`, `COSIGN_TAG` or `NOTATION`.
        format: String,
        /// Names the signer. That is only the signature's claim unless the status is `TRUSTED` or `VALID`.
        signer: String,
        /// `TRUSTED` if a gate of the repository trusts it, `VALID` if a profile made it but no gate demands a
        /// signature, and otherwise `UNTRUSTED`, `INVALID` or `UNCHECKED`.
        status: String,
        + /// Why the signature is not trusted.
        reason: String,
    }

    ExportSigningProfileInput {
        profile_name: String,
    }

    /// All members are in PEM.
    ExportSigningProfileOutput {
        /// The key for `cosign verify --key`, in PEM.
        public_key: String,
        /// The profile's own certificate, in PEM.
        certificate: String,
        /// The certificate for Notation's trust store, in PEM.
        authority_certificate: String,
    }
}
