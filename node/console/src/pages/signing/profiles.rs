//! Signing profiles: their list, their public keys and certificates, and the forms that create and end them.

use flotilla_aws::signer::{
    self, CancelSigningProfile, CancelSigningProfileInput, GetSigningProfile, GetSigningProfileInput,
    ListSigningProfiles, ListSigningProfilesInput, PutSigningProfile, PutSigningProfileInput, RevokeSigningProfile,
    RevokeSigningProfileInput, SignatureValidityPeriod, SigningProfile,
};
use flotilla_base::Timestamp;

use super::{PATH, page_below};
use crate::{format::principal_name, pages::prelude::*};

pub(super) const ACTIVE: &str = "Active";
pub(super) const NAME: &str = "profileName";
pub(in crate::pages) const REVOKED: &str = "Revoked";
const VALIDITY: &str = "signatureValidityPeriod";
/// The time before a profile's expiry from which pages warn of it.
const EXPIRY_WARNING_SECONDS: f64 = 30.0 * 86_400.0;

fn profile_url(page: &str, name: &str) -> String {
    url(&format!("{PATH}/profiles{page}"), &[("name", name)])
}

/// Returns all profiles, if the user may list them.
pub(in crate::pages) async fn all(cx: &Context<'_>) -> Result<Option<Vec<SigningProfile>>, ApiError> {
    let input = ListSigningProfilesInput { include_canceled: true, ..Default::default() };
    Ok(cx.call_if_allowed::<ListSigningProfiles>(Scope::Registry, &input).await?.map(|found| found.profiles))
}

/// Returns the profile that the URL names.
async fn named(cx: &Context<'_>) -> Result<SigningProfile, ApiError> {
    let input = GetSigningProfileInput { profile_name: cx.query.get("name").to_owned(), profile_owner: None };
    cx.call::<GetSigningProfile>(&input).await
}

/// Returns a profile's status. For the API, an expired profile is still active.
pub(super) fn state<'a>(cx: &Context<'_>, profile: &'a SigningProfile) -> &'a str {
    let is_expired = profile.expires_at.is_some_and(|at| at <= cx.request.now.seconds());
    if is_expired && profile.status != REVOKED { "Expired" } else { &profile.status }
}

fn state_badge(cx: &Context<'_>, profile: &SigningProfile) -> Html {
    match state(cx, profile) {
        ACTIVE => badge(Tone::Good, ACTIVE),
        "Canceled" => badge(Tone::Plain, "Canceled") + detail("Its signatures stay valid."),
        other => badge(Tone::Bad, other) + detail("Gates do not trust its signatures."),
    }
}

fn expiry(cx: &Context<'_>, profile: &SigningProfile) -> Html {
    let Some(at) = profile.expires_at else { return Html::default() };
    let is_near = (0.0..EXPIRY_WARNING_SECONDS).contains(&(at - cx.request.now.seconds())) && profile.status != REVOKED;
    exact_time(Timestamp((at * 1000.0) as u64)) + is_near.then(|| badge(Tone::Warning, "Soon"))
}

pub(in crate::pages) fn name_link(cx: &Context<'_>, name: &str) -> Html {
    let may_open = cx.allows::<GetSigningProfile>(Scope::SigningProfile(name));
    if may_open { link(name, &profile_url("/show", name)) } else { text(name) }
}

pub(super) fn list(cx: &Context<'_>, profiles: &[SigningProfile]) -> Html {
    let rows = profiles.iter().map(|it| [name_link(cx, &it.profile_name), state_badge(cx, it), expiry(cx, it)]);
    let create = cx.allows::<PutSigningProfile>(Scope::Registry);
    let create = create.then(|| button(Tone::Plain, "Create profile", &profile_url("/create", "")));
    card("Signing profiles", create, table(["Name", "Status", "Expires (UTC)"], rows, "There are no profiles yet."))
}

/// Shows a profile, or sends the file that the parameter `download` names.
pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let profile = named(cx).await?;
    let name = &profile.profile_name;
    let exported = cx.call::<ExportSigningProfile>(&ExportSigningProfileInput { profile_name: name.clone() }).await?;
    let files = [
        ("Public key for cosign", format!("{name}.pub"), exported.public_key),
        ("Certificate for Notation", format!("{name}.crt"), exported.certificate),
        ("Authority for Notation's trust store", format!("{name}-ca.crt"), exported.authority_certificate),
    ];
    if let Some((_, file, pem)) = files.iter().find(|(_, file, _)| file == cx.query.get("download")) {
        return Ok(Outcome::Download { name: file.clone(), content: pem.clone().into_bytes() });
    }
    let scope = Scope::SigningProfile(name);
    let may_cancel = profile.status == ACTIVE && cx.allows::<CancelSigningProfile>(scope);
    let may_revoke = profile.status != REVOKED && cx.allows::<RevokeSigningProfile>(scope);
    let page = page_below(cx, format!("Signing profile: {name}"))
        .action(may_cancel.then(|| button(Tone::Bad, "Cancel profile", &profile_url("/cancel", name))))
        .action(may_revoke.then(|| button(Tone::Bad, "Revoke profile", &profile_url("/revoke", name))))
        .add(card("", None, summary(cx, &profile)))
        .add(verification(cx, &profile));
    let cards = files.iter().map(|(title, file, pem)| {
        let download = button(Tone::Plain, &format!("Download {file}"), &cx.url_with(&[("download", file)]));
        card(title, download, command(pem.trim_end()))
    });
    Ok(cards.fold(page, Page::add).into())
}

fn summary(cx: &Context<'_>, profile: &SigningProfile) -> Html {
    let revoked = profile
        .revocation_record
        .as_ref()
        .map(|record| ago(cx, record.revoked_at) + detail(format!("By {}", principal_name(&record.revoked_by))));
    facts(vec![
        ("Status", state_badge(cx, profile)),
        ("Expires (UTC)", expiry(cx, profile)),
        ("Version", text(&profile.profile_version)),
        ("Revoked", revoked.unwrap_or_default()),
        ("Reason", profile.status_reason.as_ref().map(text).unwrap_or_default()),
        ("ARN", code(&profile.arn)),
    ])
}

fn verification(cx: &Context<'_>, profile: &SigningProfile) -> Html {
    if profile.status == REVOKED {
        let text = "cosign and Notation do not learn of a revocation. Remove this key wherever they verify with it.";
        return notice(Tone::Warning, text);
    }
    let image = shell_quote(&format!("{}/REPOSITORY:TAG", cx.request.host));
    let verify = format!("cosign verify --key {}.pub --insecure-ignore-tlog {image}", profile.profile_name);
    let text = "Download the public key first. The command skips the transparency log, because no log has these \
                signatures. Without internet access, cosign also needs `--trusted-root`.";
    card("Verify an image", None, paragraph(text) + command(&verify))
}

pub(super) fn fields() -> Vec<Field> {
    vec![
        Field::text(NAME, "Profile name").help("2 to 64 letters, digits or underscores."),
        Field::text(VALIDITY, "Validity in months")
            .value("135")
            .help("At most 135. This counts from now, and all signatures of the profile expire with it."),
    ]
}

/// Returns the step that creates the profile which [`fields`] describe.
pub(super) fn put(form: &mut Form<'_>) -> Step {
    let months = form.get(VALIDITY).parse::<u32>().ok();
    if months.is_none() {
        form.refuse(VALIDITY, "This must be a whole number.");
    }
    let input = PutSigningProfileInput {
        profile_name: form.get(NAME).to_owned(),
        platform_id: signer::PLATFORM_ID.to_owned(),
        signature_validity_period: months.map(|value| SignatureValidityPeriod { value, r#type: "MONTHS".to_owned() }),
        tags: None,
    };
    Step::new::<PutSigningProfile>(&input).about(NAME)
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let mut form = Form::new(cx, "Create profile", fields());
    let step = put(&mut form);
    let page = page_below(cx, "Create profile").intro("The cluster generates the private keys, which never leave it.");
    let next = profile_url("/show", form.get(NAME));
    form.finish(page, vec![step], &next, "created").await
}

fn page_below_profile(cx: &Context<'_>, title: &str, name: &str) -> Page {
    page_below(cx, title).below(name, profile_url("/show", name))
}

pub(crate) async fn cancel(cx: &Context<'_>) -> Reply {
    let name = named(cx).await?.profile_name;
    let warning = format!(
        "This deletes the private keys of `{name}` for good, so its rules sign no more images. Its signatures stay \
         valid. If a key may have been misused, revoke the profile instead."
    );
    let step = Step::new::<CancelSigningProfile>(&CancelSigningProfileInput { profile_name: name.clone() });
    let form = Form::confirm(cx, "Cancel profile", &warning, Vec::new()).left_by("Keep it");
    form.finish(page_below_profile(cx, "Cancel profile", &name), vec![step], &profile_url("/show", &name), "saved")
        .await
}

pub(crate) async fn revoke(cx: &Context<'_>) -> Reply {
    let SigningProfile { profile_name: name, profile_version, .. } = named(cx).await?;
    let warning = format!(
        "Gates will at once stop trusting all signatures of `{name}`, and refuse the images that have no other \
         trusted one. The profile signs no more. This cannot be undone."
    );
    let reason = Field::text("reason", "Reason").help("The profile's page shows this text.");
    let mut form = Form::confirm(cx, "Revoke profile", &warning, vec![reason]).left_by("Keep it");
    if !form.is_on("reason") {
        form.refuse("reason", "This field is required.");
    }
    let step = Step::new::<RevokeSigningProfile>(&RevokeSigningProfileInput {
        profile_name: name.clone(),
        profile_version,
        reason: form.get("reason").to_owned(),
        effective_time: Some(cx.request.now.seconds().floor()),
    });
    form.finish(page_below_profile(cx, "Revoke profile", &name), vec![step], &profile_url("/show", &name), "saved")
        .await
}
