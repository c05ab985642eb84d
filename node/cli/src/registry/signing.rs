//! `flotilla signing`: lists signing profiles and exports their public parts. `aws signer` changes them.

use std::path::PathBuf;

use clap::Subcommand;
use flotilla_aws::{
    flotilla::{ExportSigningProfile, ExportSigningProfileInput},
    signer::{
        GetSigningProfile, GetSigningProfileInput, ListSigningProfiles, ListSigningProfilesInput, SigningProfile,
    },
};
use flotilla_base::Timestamp;

use crate::{
    cluster::authority::write_certificate,
    error::CliError,
    output::{plain_lines, table},
    session::{Report, Session},
    settings::Environment,
};

#[derive(Subcommand, Clone, Debug)]
pub enum SigningCommand {
    /// List the signing profiles, also the canceled and revoked ones
    #[command(after_long_help = "To create one:\n  \
        aws signer put-signing-profile --profile-name release --platform-id Notation-OCI-SHA384-ECDSA")]
    List,
    /// Print a profile's public key in PEM, for `cosign verify --key`
    #[command(after_long_help = "Examples:\n  \
        flotilla signing export release -o release.pub\n  \
        flotilla signing export release --authority -o release.crt")]
    Export {
        /// Name of the signing profile
        profile: String,
        /// Print the key's certificate instead
        #[arg(long, conflicts_with = "authority")]
        certificate: bool,
        /// Print the certificate of its authority instead, for Notation's trust store
        #[arg(long)]
        authority: bool,
        /// Write to FILE instead of standard output
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
}

pub(crate) async fn run(
    command: SigningCommand,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    match command {
        SigningCommand::List => {
            let input = ListSigningProfilesInput { include_canceled: true, ..Default::default() };
            let listed = session.call::<ListSigningProfiles>(&input).await?;
            Ok(session.report(&listed, || {
                table(["NAME", "STATUS", "VERSION", "EXPIRES", "ARN"], listed.profiles.iter().map(row))
            }))
        }
        SigningCommand::Export { profile: profile_name, certificate, authority, output } => {
            let input = GetSigningProfileInput { profile_name: profile_name.clone(), profile_owner: None };
            let profile = session.call::<GetSigningProfile>(&input).await?;
            let exported = session.call::<ExportSigningProfile>(&ExportSigningProfileInput { profile_name }).await?;
            let pem = match (certificate, authority) {
                (true, _) => &exported.certificate,
                (_, true) => &exported.authority_certificate,
                _ => &exported.public_key,
            };
            let mut report = session.report(&exported, || plain_lines(pem) + "\n");
            if let Some(file) = output {
                write_certificate(&environment.path(file), pem)?;
                report.text.clear();
            }
            if profile.revocation_record.is_some() {
                report
                    .notes
                    .push("the profile is revoked, which cosign and Notation cannot know: do not trust it".into());
            }
            Ok(report)
        }
    }
}

fn row(profile: &SigningProfile) -> [String; 5] {
    let expires = profile.expires_at.map_or_else(|| "-".to_owned(), |at| Timestamp((at * 1000.0) as u64).to_rfc3339());
    [
        profile.profile_name.clone(),
        profile.status.clone(),
        profile.profile_version.clone(),
        expires,
        profile.arn.clone(),
    ]
}
