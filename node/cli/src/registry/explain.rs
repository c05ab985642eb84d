use clap::Args;
use flotilla_aws::flotilla::{
    BlobState, ExplainImage, ExplainImageInput, ExplainImageOutput, ImageSignature, PullStep, StepOutcome,
};
use flotilla_base::ByteLen;

use crate::{
    error::CliError,
    names,
    output::plain,
    session::{Report, Session},
};

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla explain docker-hub/library/nginx:1.27\n  \
    flotilla explain docker-hub/library/nginx --as anonymous --from 10.1.2.3 --live\n  \
    flotilla explain postgres:16     # through the rule that mirrors Docker Hub\n\n\
    Exit codes: 0 if the pull would succeed, otherwise the first step that fails: 10 listener, 11 mapping, \
    12 rule, 13 template, 14 decision, 15 tag, 16 upstream, 17 blobs.")]
pub struct ExplainCommand {
    /// Image to check, named as a client pulls it
    image: String,
    /// Principal that pulls: an ARN, a robot's name, root or anonymous; default: you
    #[arg(long = "as", value_name = "PRINCIPAL")]
    principal: Option<String>,
    /// Address that the pull comes from; default: this machine
    #[arg(long = "from", value_name = "IP")]
    source_ip: Option<String>,
    /// Registry that the client wants when it uses the node as a mirror, such as docker.io (the `ns` parameter)
    #[arg(long, value_name = "HOST")]
    ns: Option<String>,
    /// Treat the pull as a mirror request from docker, sent to an address under `[mirror]` in the node's configuration
    #[arg(long)]
    mirror: bool,
    /// Also contact the upstream registry
    #[arg(long)]
    live: bool,
}

/// The exit code tells at which step a pull would fail: 10 for the first step, 11 for the second, and so on.
const FIRST_EXIT_CODE: u8 = 10;

pub(crate) async fn run(command: ExplainCommand, session: &Session) -> Result<Report, CliError> {
    let ExplainCommand { image, principal, source_ip, ns, mirror, live } = command;
    // The node maps the name itself, so only a digest may have to be completed.
    let is_short = image.split_once('@').is_some_and(|(_, digest)| digest.parse::<flotilla_oci::Digest>().is_err());
    let image = if is_short && ns.is_none() && !mirror { names::pulled(&image, session).await? } else { image };
    let input = ExplainImageInput { image, principal, source_ip, namespace: ns, mirror, live };
    let explained = session.call::<ExplainImage>(&input).await?;
    let mut report = session.report(&explained, || text(&explained));
    if let Some(step) = explained.failed_step {
        report.outcome = Err(CliError::Step { name: name(step), code: FIRST_EXIT_CODE + step as u8 });
    }
    Ok(report)
}

fn text(explained: &ExplainImageOutput) -> String {
    let mut text = String::new();
    for step in &explained.steps {
        let mark = match step.outcome {
            StepOutcome::Ok => "ok",
            StepOutcome::Failed => "FAILS",
            StepOutcome::Skipped => "-",
        };
        text.push_str(&format!("{:<10}{mark:<7}{}\n", name(step.step), plain(&step.text)));
        if let Some(hint) = &step.hint {
            text.push_str(&format!("{:17}{}\n", "", plain(hint)));
        }
    }
    for blob in &explained.blobs {
        let state = match blob.state {
            BlobState::Held => "here",
            BlobState::Growing => "being fetched",
            BlobState::Fetchable => "to be fetched",
            BlobState::Missing => "MISSING",
        };
        text.push_str(&format!("{:17}{}  {}  {state}\n", "", plain(&blob.digest), ByteLen(blob.size_bytes)));
    }
    let signatures = explained.signatures.iter().flatten();
    text.extend(signatures.map(|signature| format!("{:<17}{}\n", "signature", plain(&describe(signature, explained)))));
    text.extend(explained.signature_gap.iter().map(|gap| format!("{:<17}{}\n", "signature", plain(gap))));
    text
}

/// Describes a signature. Anybody can write a name into one, so an unverified name is marked as a claim.
fn describe(signature: &ImageSignature, explained: &ExplainImageOutput) -> String {
    let ImageSignature { signer, signed_digest, .. } = signature;
    let words = |text: &str| text.to_lowercase().replace('_', " ");
    let mut text = format!("{} ({})", words(&signature.status), words(&signature.format));
    match signature.status.as_str() {
        "TRUSTED" | "VALID" => text += &format!(", by {signer}"),
        _ if signer.is_empty() => {}
        _ => text += &format!(", claims to be by {signer}"),
    }
    if explained.image_digest.as_ref() != Some(signed_digest) {
        text += &format!(", on the index {signed_digest}");
    }
    text.extend(signature.reason.iter().map(|reason| format!(": {reason}")));
    text
}

fn name(step: PullStep) -> &'static str {
    match step {
        PullStep::Listener => "listener",
        PullStep::Mapping => "mapping",
        PullStep::Rule => "rule",
        PullStep::Template => "template",
        PullStep::Decision => "decision",
        PullStep::Tag => "tag",
        PullStep::Upstream => "upstream",
        PullStep::Blobs => "blobs",
    }
}

#[cfg(test)]
mod tests {
    use flotilla_aws::flotilla::ExplainedStep;

    use super::*;

    #[test]
    fn each_step_and_hint_is_printed_on_its_own_line() {
        let step = |step, outcome, hint: Option<&str>| ExplainedStep {
            step,
            outcome,
            text: "what".into(),
            hint: hint.map(str::to_owned),
            setting: None,
        };
        let steps = vec![
            step(PullStep::Mapping, StepOutcome::Ok, None),
            step(PullStep::Decision, StepOutcome::Failed, Some("do this")),
            step(PullStep::Blobs, StepOutcome::Skipped, None),
        ];
        let shown = text(&ExplainImageOutput { steps, ..Default::default() });
        assert_eq!(
            shown,
            "mapping   ok     what\ndecision  FAILS  what\n                 do this\nblobs     -      what\n"
        );
    }

    #[test]
    fn only_a_verified_signer_is_printed_as_the_signer() {
        let signature = |status: &str, signed_digest: &str, reason: Option<&str>| ImageSignature {
            status: status.into(),
            format: "COSIGN_TAG".into(),
            signer: "key 1".into(),
            signed_digest: signed_digest.into(),
            reason: reason.map(str::to_owned),
            ..Default::default()
        };
        let signatures = Some(vec![signature("TRUSTED", "b", None), signature("UNTRUSTED", "a", Some("why"))]);
        assert_eq!(
            text(&ExplainImageOutput { image_digest: Some("a".into()), signatures, ..Default::default() }),
            "signature        trusted (cosign tag), by key 1, on the index b\n\
             signature        untrusted (cosign tag), claims to be by key 1: why\n"
        );
    }

    #[test]
    fn exit_codes_are_as_the_help_says() {
        assert_eq!(FIRST_EXIT_CODE + PullStep::Listener as u8, 10);
        assert_eq!(FIRST_EXIT_CODE + PullStep::Blobs as u8, 17);
    }
}
