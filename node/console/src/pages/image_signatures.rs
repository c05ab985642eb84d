//! The card that says who signed an image, and how far managed signing has come.

use flotilla_base::terminal;

use super::{image, prelude::*, signing};

/// Returns the card, unless there is nothing to say. An error stays in the card, so that the page is still shown.
pub(super) async fn of_image(cx: &Context<'_>, image: &ImageDetail) -> Option<Html> {
    let (repository, digest) = (&image.repository_name, &image.image_digest);
    let input = DescribeImageSignaturesInput { repository_name: repository.clone(), image_digest: digest.clone() };
    let signatures = match cx.call::<DescribeImageSignatures>(&input).await {
        Ok(found) => judged_list(repository, digest, &found.signatures, found.gap.as_deref()),
        Err(error) => notice(Tone::Warning, format!("The signatures were not checked. {}", sentence(&error.message))),
    };
    as_card(managed_signing(cx, image).await + signatures)
}

pub(super) fn of_explained(pull: &ExplainImageOutput) -> Option<Html> {
    let (signatures, gap) = (pull.signatures.as_deref().unwrap_or_default(), pull.signature_gap.as_deref());
    as_card(judged_list(pull.repository_name.as_deref()?, pull.image_digest.as_deref()?, signatures, gap))
}

fn as_card(body: Html) -> Option<Html> {
    (!body.is_empty()).then(|| card("Signed by", None, body))
}

fn judged_list(repository: &str, digest: &str, signatures: &[ImageSignature], gap: Option<&str>) -> Html {
    let rows = signatures.iter().map(|signature| row(repository, digest, signature));
    let table = (!signatures.is_empty()).then(|| table(["Signer", "Verdict", "Format", "Covers"], rows, ""));
    let gap = gap.map(|why| notice(Tone::Warning, format!("This list may be incomplete. {}", sentence(why))));
    table.unwrap_or_default() + gap
}

fn row(repository: &str, digest: &str, signature: &ImageSignature) -> [Html; 4] {
    let href = |digest: &str| image_url("", repository, digest);
    let format = match signature.format.as_str() {
        "COSIGN_BUNDLE" => "cosign bundle".to_owned(),
        "COSIGN_TAG" => "cosign tag".to_owned(),
        other => words(other),
    };
    let covers = match signature.signed_digest == digest {
        true => text("This image"),
        false => {
            digest_link(&signature.signed_digest, &href(&signature.signed_digest)) + detail("Inherited from this index")
        }
    };
    let [signer, verdict] = judged(signature);
    [signer, verdict, link(format, &href(&signature.digest)), covers]
}

/// Returns the signer and the verdict. Anybody can write any name into a signature, so an unverified name never
/// stands where a verified one does.
fn judged(signature: &ImageSignature) -> [Html; 2] {
    let name = terminal::escape(&signature.signer);
    let reason = signature.reason.as_ref().map(|reason| detail(terminal::escape(&sentence(reason))));
    let (tone, verdict) = match signature.status.as_str() {
        "TRUSTED" => return [text(name), badge(Tone::Good, "Trusted") + detail("A gate trusts this signer.")],
        "VALID" => return [text(name), badge(Tone::Accent, "Valid") + detail("No gate demands a signature.")],
        "UNTRUSTED" => (Tone::Warning, "Not trusted"),
        "INVALID" => (Tone::Bad, "Invalid"),
        _ => (Tone::Plain, "Not checked"),
    };
    let claim = (!name.is_empty()).then(|| detail(format!("It claims: {name}")));
    [muted("Not verified") + claim, badge(tone, verdict) + reason]
}

async fn managed_signing(cx: &Context<'_>, image: &ImageDetail) -> Html {
    let scope = Scope::Repository(&image.repository_name);
    let statuses = match cx.call_if_allowed::<DescribeImageSigningStatus>(scope, &image::input(image)).await {
        Ok(found) => found.unwrap_or_default().signing_statuses,
        Err(error) => {
            return notice(Tone::Warning, format!("The signing status is not known. {}", sentence(&error.message)));
        }
    };
    let describe = |status: &ImageSigningStatus| {
        let tone = match status.status.as_str() {
            "COMPLETE" => Tone::Good,
            "FAILED" => Tone::Bad,
            _ => Tone::Accent,
        };
        let why = status.failure_reason.as_deref().map(sentence).or_else(|| status.failure_code.as_deref().map(words));
        text(format!("Managed signing with the profile {}", signing::profile_name(cx, &status.signing_profile_arn)))
            + badge(tone, words(&status.status))
            + why.map(paragraph)
    };
    if statuses.is_empty() { Html::default() } else { list(statuses.iter().map(describe).collect()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verified_signer_is_shown_as_the_signer() {
        for status in ["TRUSTED", "VALID", "UNTRUSTED", "INVALID", "UNCHECKED", "FROM_A_LATER_RELEASE"] {
            let signature =
                ImageSignature { signer: "<b>\u{202e}".into(), status: status.into(), ..Default::default() };
            let [signer, verdict] = judged(&signature).map(|html| html.to_string());
            let is_verified = matches!(status, "TRUSTED" | "VALID");
            assert_eq!(signer.contains("It claims"), !is_verified, "{status}: {signer}");
            assert_eq!(verdict.contains("good"), status == "TRUSTED", "{status}: {verdict}");
            assert!(signer.contains(r"&#60;b&#62;\u202e"), "{signer}");
        }
    }
}
