//! The options that say who may assume a role, so that nobody has to write its trust policy.

use std::path::Path;

use clap::Args;
use flotilla_aws::{
    ecr::NoInput,
    flotilla::DescribeSignIn,
    iam::trust::{GroupTrust, check_groups, subject_trust},
    sts::{GetCallerIdentity, GetCallerIdentityInput},
};

use crate::{access::holder::read_document, error::CliError, session::Session};

/// The options of which one replaces a file.
pub(super) const TRUSTED: [&str; 3] = ["groups", "service_accounts", "subjects"];
/// All options of [`TrustOptions`].
pub(super) const OPTIONS: [&str; 5] = ["groups", "service_accounts", "subjects", "issuer", "audience"];

#[derive(Args, Clone, Debug)]
pub struct TrustOptions {
    /// Trust the people in this group of the identity provider (repeatable)
    #[arg(long = "group", value_name = "GROUP", conflicts_with_all = ["service_accounts", "subjects", "audience"])]
    groups: Vec<String>,
    /// Trust the pods of this Kubernetes service account, where `*` matches any text (repeatable)
    #[arg(long = "service-account", value_name = "NAMESPACE/NAME", requires = "issuer", value_parser = subject_of)]
    service_accounts: Vec<String>,
    /// Trust the tokens with this subject, such as those of a CI job, where `*` matches any text (repeatable)
    #[arg(long = "subject", value_name = "SUBJECT", requires = "issuer")]
    subjects: Vec<String>,
    /// Issuer of the tokens, as in [[access.oidc]]; groups need it only if there are several providers
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// Audience of the tokens; default: any that the nodes accept from the issuer
    #[arg(long)]
    audience: Option<String>,
}

impl TrustOptions {
    pub(super) fn is_for_people(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Returns the trust policy in `file`, or else the one that the options describe.
    pub(super) async fn policy(&self, file: Option<&Path>, session: &Session) -> Result<String, CliError> {
        if let Some(file) = file {
            return read_document(file);
        }
        if self.is_for_people() {
            check_groups("group", &self.groups)?;
            let providers = session.call::<DescribeSignIn>(&NoInput {}).await?.providers;
            let trust = GroupTrust::new(&providers, self.issuer.as_deref(), &self.groups);
            return Ok(trust.map_err(CliError::Usage)?.text());
        }
        let account_id = session.call::<GetCallerIdentity>(&GetCallerIdentityInput {}).await?.account;
        let subjects = [&self.service_accounts[..], &self.subjects].concat();
        let issuer = self.issuer.as_deref().unwrap_or_default();
        Ok(subject_trust(&account_id, issuer, self.audience.as_deref(), &subjects))
    }
}

/// Returns the subject of a service account's tokens.
fn subject_of(service_account: &str) -> Result<String, String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || b"-.*".contains(&c))
    };
    match service_account.split_once(['/', ':']) {
        Some((namespace, name)) if is_name(namespace) && is_name(name) => {
            Ok(format!("system:serviceaccount:{namespace}:{name}"))
        }
        _ => Err("write it as NAMESPACE/NAME, such as shop/default or shop/*".to_owned()),
    }
}
