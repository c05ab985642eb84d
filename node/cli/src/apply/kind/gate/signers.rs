//! The properties with which a gate demands a signature.

use std::collections::BTreeSet;

use flotilla_aws::{
    flotilla::{GateSignatures, GateSigner, ScanGate},
    validate::{Checked, InvalidParameter},
};
use serde_json::Value;

use crate::apply::{
    kind::{document, member, properties},
    property::{Properties, Shape},
};

pub(super) const SIGNER: Shape = Shape::Record(&[
    ("ProfileName", Shape::Text),
    ("PublicKey", Shape::Text),
    ("CertificateAuthority", Shape::Text),
    ("Issuer", Shape::Text),
    ("Subject", Shape::Text),
]);

/// Returns the demand that a template declares. Without `Signers`, it leaves the stored demand alone.
pub(super) fn demand(wanted: &Properties) -> Option<GateSignatures> {
    Some(GateSignatures {
        signers: member(wanted, "Signers")?,
        trusted_root: document(wanted, "TrustedRoot"),
        report_only: member(wanted, "ReportUnsigned").or(Some(false)),
    })
}

/// Refuses properties that would have no effect, and so would differ from the cluster after every apply.
pub(super) fn check(wanted: &Properties) -> Checked {
    let signers = demand(wanted).unwrap_or_default().signers;
    if wanted.contains_key("TrustedRoot") && signers.iter().all(|signer| signer.issuer.is_none()) {
        return Err(InvalidParameter::new("TrustedRoot", "needs a keyless identity in Signers"));
    }
    if member(wanted, "ReportUnsigned") == Some(true) && signers.is_empty() {
        return Err(InvalidParameter::new("ReportUnsigned", "needs a signer in Signers"));
    }
    Ok(())
}

pub(super) fn live_properties(gate: &ScanGate) -> Properties {
    let GateSignatures { signers, trusted_root, report_only } = gate.signatures.clone().unwrap_or_default();
    Properties::from_iter([
        ("Signers".to_owned(), signers.iter().map(|signer| Value::from(properties(signer))).collect()),
        ("TrustedRoot".to_owned(), trusted_root.into()),
        ("ReportUnsigned".to_owned(), report_only.unwrap_or_default().into()),
    ])
}

/// Removes the differences from `live` that are only a matter of spelling, or that the template does not manage.
pub(super) fn spell_as_wanted(wanted: &Properties, live: &mut Properties) {
    if let Some(spelled) = wanted.get("Signers").filter(|_| identities(wanted) == identities(live)) {
        live.insert("Signers".to_owned(), spelled.clone());
    }
    if !wanted.contains_key("Signers") && !wanted.contains_key("ReportUnsigned") {
        live.insert("ReportUnsigned".to_owned(), false.into());
    }
}

/// Returns the signers with a profile's name in place of its ARN, and with only the Base64 text of their files.
fn identities(properties: &Properties) -> BTreeSet<[Option<String>; 5]> {
    let name = |text: String| text.rsplit("/signing-profiles/").next()?.split('/').next().map(str::to_owned);
    let base64 = |text: String| {
        let blocks = text.split("-----BEGIN").skip(1).filter_map(|block| block.split("-----").nth(1));
        blocks.flat_map(str::split_whitespace).collect()
    };
    let identity = |GateSigner { profile_name, public_key, certificate_authority, issuer, subject, .. }: GateSigner| {
        [profile_name.and_then(name), public_key.map(base64), certificate_authority.map(base64), issuer, subject]
    };
    member::<Vec<GateSigner>>(properties, "Signers").into_iter().flatten().map(identity).collect()
}
