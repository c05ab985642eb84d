//! The options of `flotilla gate` that change the signers whom a gate trusts.

use std::path::PathBuf;

use clap::Args;
use flotilla_aws::flotilla::{GateSignatures, GateSigner};

use crate::{
    error::CliError,
    files::input::{self, DOCUMENT_LIMIT},
    output::plain,
};

#[derive(Args, Clone, Debug, Default, PartialEq)]
#[group(requires = "name")]
#[command(next_help_heading = "Signatures")]
pub(super) struct SignerChanges {
    /// Trust a signing profile; an image then needs a signature by one of the gate's signers
    #[arg(long, value_name = "NAME")]
    signed_by_profile: Vec<String>,
    /// Trust a public key (PEM), such as cosign.pub
    #[arg(long, value_name = "FILE")]
    signed_by_key: Vec<PathBuf>,
    /// Trust the holders of code signing certificates from this authority (PEM)
    #[arg(long, value_name = "FILE")]
    signed_by_authority: Option<PathBuf>,
    /// Trust only those holders whose certificate's subject matches; * stands for any text
    #[arg(long, value_name = "GLOB", requires = "signed_by_authority")]
    subject: Option<String>,
    /// Trust a keyless identity, such as an email address or a workflow's URL; * stands for any text
    #[arg(long, value_name = "GLOB", requires = "issuer")]
    signed_by_identity: Vec<String>,
    /// The OpenID Connect issuer of that identity
    #[arg(long, value_name = "URL", requires = "signed_by_identity")]
    issuer: Option<String>,
    /// Sigstore's trusted_root.json, which keyless identities need [default: the one that the gate has]
    #[arg(long, value_name = "FILE")]
    trusted_root: Option<PathBuf>,
    /// Stop trusting a signer: a profile's name, or text that only this signer's description has
    #[arg(long, value_name = "SIGNER")]
    remove_signer: Vec<String>,
    /// Remove all stored signers; the gate then demands no signature, unless you add one
    #[arg(long, conflicts_with = "remove_signer")]
    no_signers: bool,
    /// Let images without a trusted signature pass, and only report them; findings are still refused
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    report_unsigned: Option<bool>,
}

impl SignerChanges {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the demand that results from removing signers from the `stored` ones, and then adding the new ones.
    pub(super) fn apply(self, stored: &[GateSigner]) -> Result<GateSignatures, CliError> {
        let mut signers = if self.no_signers { Vec::new() } else { stored.to_vec() };
        for text in &self.remove_signer {
            signers.remove(position(&signers, text)?);
        }
        let read = |path: &PathBuf| match input::read(path, DOCUMENT_LIMIT)? {
            text if text.trim().is_empty() => Err(CliError::Usage(format!("{} is empty", input::name(path).display()))),
            text => Ok(text),
        };
        for name in self.signed_by_profile {
            signers.push(GateSigner { profile_name: Some(name), ..GateSigner::default() });
        }
        for path in &self.signed_by_key {
            signers.push(GateSigner { public_key: Some(read(path)?), ..GateSigner::default() });
        }
        if let Some(path) = &self.signed_by_authority {
            let certificate_authority = Some(read(path)?);
            signers.push(GateSigner { certificate_authority, subject: self.subject, ..GateSigner::default() });
        }
        for subject in self.signed_by_identity {
            signers.push(GateSigner { issuer: self.issuer.clone(), subject: Some(subject), ..GateSigner::default() });
        }
        if self.trusted_root.is_some() && signers.iter().all(|signer| signer.issuer.is_none()) {
            return Err(CliError::Usage("--trusted-root needs a keyless identity: give --signed-by-identity".into()));
        }
        if self.report_unsigned == Some(true) && signers.is_empty() {
            return Err(CliError::Usage("--report-unsigned needs a signer, such as --signed-by-key".into()));
        }
        let trusted_root = self.trusted_root.as_ref().map(read).transpose()?;
        Ok(GateSignatures { signers, trusted_root, report_only: self.report_unsigned })
    }
}

/// Finds the one signer that `text` names.
fn position(signers: &[GateSigner], text: &str) -> Result<usize, CliError> {
    let is_named = |signer: &GateSigner| [&signer.profile_name, &signer.description].contains(&&Some(text.to_owned()));
    if let Some(at) = signers.iter().position(is_named) {
        return Ok(at);
    }
    // A part of a profile's name does not count, so that repeating a command cannot remove a similar profile.
    let has_part =
        |signer: &GateSigner| signer.profile_name.is_none() && !text.is_empty() && description(signer).contains(text);
    let found: Vec<usize> = (0..signers.len()).filter(|at| has_part(&signers[*at])).collect();
    let problem = match found[..] {
        [at] => return Ok(at),
        [] => "names no signer",
        _ => "names several signers",
    };
    let all: Vec<String> = signers.iter().map(|signer| format!("\n  {}", plain(description(signer)))).collect();
    let all = if all.is_empty() { " none".to_owned() } else { all.concat() };
    Err(CliError::Usage(format!("--remove-signer {problem}; the gate trusts:{all}")))
}

pub(super) fn description(signer: &GateSigner) -> &str {
    signer.description.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signer_is_removed_only_if_the_text_names_exactly_one() {
        let signer = |profile: Option<&str>, description: &str| GateSigner {
            profile_name: profile.map(str::to_owned),
            description: Some(description.to_owned()),
            ..GateSigner::default()
        };
        let signers = [signer(Some("ci_2"), "profile ci_2"), signer(None, "key 12ab34"), signer(None, "key 12ab")];
        for (text, expected) in [
            ("ci_2", Some(0)),
            ("profile ci_2", Some(0)),
            ("ci", None),
            ("ab3", Some(1)),
            ("key 12ab", Some(2)),
            ("12ab", None),
            ("", None),
        ] {
            assert_eq!(position(&signers, text).ok(), expected, "{text}");
        }
    }
}
