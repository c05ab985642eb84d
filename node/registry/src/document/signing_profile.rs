//! Signing profiles, as in AWS Signer. See `docs/signing.md`.

use flotilla_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{Encrypted, policy::Tags};

/// The label with which a profile's key is encrypted. The same label is needed to decrypt it.
pub const SIGNING_KEY_PURPOSE: &str = "signing key";

/// A named key that signs pushed images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningProfile {
    pub name: String,
    /// Ten random letters and digits, which tell this key from that of an earlier profile with the same name.
    pub version: String,
    pub status: ProfileStatus,
    /// The key's certificate in DER, followed by that of its authority.
    pub certificates: Vec<Vec<u8>>,
    pub tags: Tags,
}

/// Add new variants only at the end, because these values are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProfileStatus {
    /// The profile signs with this encrypted PKCS#8 key.
    Active(Encrypted),
    /// The profile signs no more. Its signatures stay valid.
    Canceled,
    /// The profile signs no more, and gates distrust its signatures.
    Revoked(Revocation),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    pub reason: String,
    pub effective_from: Timestamp,
    pub revoked_at: Timestamp,
    pub revoked_by: String,
}

impl SigningProfile {
    pub fn arn(&self, region: &str, account_id: &str) -> String {
        format!("arn:aws:signer:{region}:{account_id}:/signing-profiles/{}", self.name)
    }

    /// Returns the name in the ARN of a profile or of its version. Any region is accepted, because all regions share
    /// the profiles.
    pub fn name_in<'a>(arn: &'a str, account_id: &str) -> Option<&'a str> {
        let [_, _, "signer", _, account, resource] = *arn.splitn(6, ':').collect::<Vec<_>>() else { return None };
        resource.strip_prefix("/signing-profiles/")?.split('/').next().filter(|_| account == account_id)
    }
}
