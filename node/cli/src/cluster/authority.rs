//! Commands for the cluster's certificate authorities, and for the cluster key that encrypts secrets.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use flotilla_aws::flotilla::{
    CancelHttpAuthorityRotation, ExportHttpAuthority, ExportHttpAuthorityInput, FinishHttpAuthorityRotation,
    HttpAuthorityRotationInput, RotateAuthority, RotateAuthorityInput, RotateClusterKey, RotateClusterKeyInput,
    StartHttpAuthorityRotation,
};
use flotilla_base::{ByteLen, count};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use crate::{
    error::CliError,
    files::{
        atomic_file, input,
        output_file::{OutputFile, is_special_file},
    },
    options::ClientOptions,
    output::facts,
    session::{Report, Session},
    settings::Environment,
};

/// File mode of an exported certificate, which is world-readable.
const MODE: u32 = 0o644;
const CA_FILE_LIMIT: ByteLen = ByteLen::mib(4);

#[derive(Subcommand, Clone, Debug)]
pub enum CaCommand {
    /// Create a new certificate authority for the nodes. Once all nodes have new certificates, run this again to retire
    /// the old authority. With --clients, replace the authority that clients trust instead
    Rotate {
        /// Create the next authority for clients; `flotilla ca export` then prints both, and the nodes keep the old one
        #[arg(long)]
        clients: bool,
        /// Switch the nodes to the next authority for clients, once all clients trust it, and delete the old one
        #[arg(long, requires = "clients")]
        finish: bool,
        /// Delete the next authority for clients, and keep the old one
        #[arg(long, requires = "clients", conflicts_with = "finish")]
        cancel: bool,
    },
    /// Print the certificate authority (PEM) that clients have to trust if http.tls is "internal"; during a rotation,
    /// the next one too
    Export {
        /// Write it to this file instead, replacing an existing one
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
}

pub(crate) async fn run(
    command: &CaCommand,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    let session = &Session::new(options, environment)?;
    match command {
        CaCommand::Rotate { clients: true, finish, cancel } => {
            if *finish && let Some(file) = environment.ca_file(options.ca_file.as_deref()) {
                check_own_file(session, &file).await?;
            }
            rotate_client_authority(session, *finish, *cancel).await
        }
        CaCommand::Rotate { clients: false, .. } => {
            let done = session.call::<RotateAuthority>(&RotateAuthorityInput {}).await?;
            let mut report = session.report(&done, || {
                let waiting = &done.nodes_to_renew;
                facts([
                    ("authority", Some(done.fingerprint.clone())),
                    ("retired", Some(done.retired.to_string())),
                    ("to renew", (!waiting.is_empty()).then(|| waiting.join(" "))),
                ])
            });
            if !done.nodes_to_renew.is_empty() {
                report.notes.push(
                    "nodes renew their certificates automatically; then run `flotilla ca rotate` again to \
                     retire the old authority"
                        .into(),
                );
            }
            Ok(report)
        }
        CaCommand::Export { output } => {
            let exported = session.call::<ExportHttpAuthority>(&ExportHttpAuthorityInput {}).await?;
            let mut report = session.report(&exported, || exported.certificate.clone());
            if let Some(file) = output {
                write_certificate(&environment.path(file), &exported.certificate)?;
                report.text.clear();
            }
            report.notes.push(
                "docker reads it at /etc/docker/certs.d/HOST:PORT/ca.crt, containerd gets it by `flotilla mirror containerd --ca \
                 FILE`, curl by `--cacert FILE`"
                    .into(),
            );
            Ok(report)
        }
    }
}

async fn rotate_client_authority(session: &Session, finish: bool, cancel: bool) -> Result<Report, CliError> {
    let input = &HttpAuthorityRotationInput {};
    let (done, next_step) = if finish {
        let text = "run `flotilla ca export` again, and give its output to all clients: they trust the old authority \
                    until it is gone from their files";
        (session.call::<FinishHttpAuthorityRotation>(input).await?, text)
    } else if cancel {
        let text = "if clients already trust the cancelled authority, give them the output of `flotilla ca export`";
        (session.call::<CancelHttpAuthorityRotation>(input).await?, text)
    } else {
        let text = "`flotilla ca export` now prints both authorities: give its output to all clients and agents, then \
                    run `flotilla ca rotate --clients --finish`";
        (session.call::<StartHttpAuthorityRotation>(input).await?, text)
    };
    let behind = &done.nodes_behind;
    let mut report = session.report(&done, || {
        facts([
            ("in use", Some(done.fingerprint.clone())),
            ("next", done.next_fingerprint.clone()),
            ("not confirmed by", (!behind.is_empty()).then(|| behind.join(" "))),
        ])
    });
    if finish && !behind.is_empty() {
        let text = "a node that has not confirmed the change serves its old certificate until it reaches the others, \
                    so clients need both authorities until `flotilla status` shows it again";
        report.notes.push(text.into());
    }
    report.notes.push(next_step.into());
    Ok(report)
}

/// Refuses to finish a rotation while this command's own CA file has only the old authority. The operator would be
/// locked out, and has probably not given the new one to other clients either.
async fn check_own_file(session: &Session, file: &Path) -> Result<(), CliError> {
    let Ok(own) = input::file(file, CA_FILE_LIMIT) else { return Ok(()) };
    let parse = |text: &str| CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect::<Vec<_>>();
    let exported = session.call::<ExportHttpAuthority>(&ExportHttpAuthorityInput {}).await?;
    let own = parse(&own);
    match parse(&exported.certificate).as_slice() {
        [current, next] if own.contains(current) && !own.contains(next) => Err(CliError::Usage(format!(
            "{} lacks the next authority, so this machine could no longer connect: first give it, and all other \
             clients, the output of `flotilla ca export`",
            file.display()
        ))),
        _ => Ok(()),
    }
}

pub(crate) fn write_certificate(path: &Path, certificate: &str) -> Result<(), CliError> {
    if !is_special_file(path) {
        return atomic_file::put(&atomic_file::resolve_links(path.to_owned()), certificate, MODE);
    }
    let mut output = OutputFile::create(path)?;
    output.write(certificate.as_bytes())?;
    output.finish().map(drop)
}

/// Runs `flotilla key rotate --cluster`.
pub(crate) async fn rotate_key(session: &Session) -> Result<Report, CliError> {
    let done = session.call::<RotateClusterKey>(&RotateClusterKeyInput {}).await?;
    let mut report = session.report(&done, || {
        let without = &done.nodes_without;
        facts([
            ("key", Some(done.key_id.to_string())),
            ("resealed", Some(count(done.resealed, "value"))),
            ("without it", (!without.is_empty()).then(|| without.join(" "))),
        ])
    });
    report.notes.push("all user tokens are revoked: users have to sign in again".into());
    Ok(report)
}

#[cfg(test)]
mod tests {
    use crate::{fake_node::FakeNode, run::tests::execute_line};

    #[tokio::test]
    async fn rotations_list_the_nodes_that_are_behind() {
        let node = FakeNode::start(&[
            (200, r#"{"fingerprint": "ab12", "retired": 0, "nodesToRenew": ["n1", "n2"]}"#),
            (200, r#"{"keyId": 2, "resealed": 9, "nodesWithout": ["n3"]}"#),
        ])
        .await;
        let report = execute_line(&node, &["ca", "rotate"]).await.unwrap();
        assert_eq!(report.text, "authority  ab12\nretired    0\nto renew   n1 n2\n");
        assert_eq!(report.notes.len(), 1);
        let report = execute_line(&node, &["key", "rotate", "--cluster"]).await.unwrap();
        assert_eq!(report.text, "key         2\nresealed    9 values\nwithout it  n3\n");
        let error = execute_line(&node, &["key", "rotate", "AKIA1", "--cluster"]).await.unwrap_err();
        assert_eq!(error.code(), 2);
    }

    #[tokio::test]
    async fn ca_export_writes_to_standard_output_or_a_file() {
        let answer = (200, r#"{"certificate": "-----BEGIN CERTIFICATE-----\n"}"#);
        let node = FakeNode::start(&[answer, answer]).await;
        let report = execute_line(&node, &["ca", "export"]).await.unwrap();
        assert_eq!((report.text.as_str(), report.notes.len()), ("-----BEGIN CERTIFICATE-----\n", 1));
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        let report = execute_line(&node, &["ca", "export", "-o", file.to_str().unwrap()]).await.unwrap();
        assert_eq!(report.text, "");
        assert_eq!(std::fs::read_to_string(file).unwrap(), "-----BEGIN CERTIFICATE-----\n");
    }
}
