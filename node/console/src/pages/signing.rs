//! The page Managed signing, and the forms for its rules. `profiles` has the signing profiles.

pub(crate) mod profiles;

use flotilla_aws::signer::{ListSigningProfiles, PutSigningProfile, SigningProfile};
use flotilla_registry::document;

use super::{
    prelude::*,
    unnamed_rules::{fingerprint, position},
};

const PATH: &str = "/registry/signing";
const TITLE: &str = "Managed signing";
const PROFILE: &str = "signingProfileArn";
const FILTERS: &str = "repositoryFilters";
/// The choice that creates a profile together with its rule. No profile can have this name.
const NEW_PROFILE: &str = "+";

/// Returns whether the user may see a part of the page.
pub(crate) fn is_visible(cx: &Context<'_>) -> bool {
    cx.allows::<GetSigningConfiguration>(Scope::Registry) || cx.allows::<ListSigningProfiles>(Scope::Registry)
}

/// Returns the name of the profile that an ARN names, or the whole ARN if it belongs to another account.
pub(super) fn profile_name<'a>(cx: &Context<'_>, arn: &'a str) -> &'a str {
    document::SigningProfile::name_in(arn, &cx.request.account_id).unwrap_or(arn)
}

fn page_below(cx: &Context<'_>, title: impl Into<String>) -> Page {
    if is_visible(cx) { Page::new(title).below(TITLE, url(PATH, &[])) } else { Page::new(title) }
}

async fn rules(cx: &Context<'_>) -> Result<Vec<SigningRule>, ApiError> {
    Ok(cx.find::<GetSigningConfiguration>(&NoInput {}).await?.unwrap_or_default().signing_configuration.rules)
}

fn filters(rule: &SigningRule) -> Vec<&str> {
    rule.repository_filters.iter().flatten().map(|it| it.filter.as_str()).collect()
}

fn put(rules: Vec<SigningRule>) -> Step {
    let input = PutSigningConfigurationInput { signing_configuration: Some(SigningConfiguration { rules }) };
    Step::new::<PutSigningConfiguration>(&input)
}

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let profiles = profiles::all(cx).await?;
    // A user who may see neither part gets the API's refusal.
    let sees_rules = profiles.is_none() || cx.allows::<GetSigningConfiguration>(Scope::Registry);
    let rules = if sees_rules { Some(rules(cx).await?) } else { None };
    let may_create = sees_rules && cx.allows::<PutSigningConfiguration>(Scope::Registry);
    Ok(Page::new(TITLE)
        .intro("A rule signs each image that is pushed to its repositories. A gate can then demand that signature.")
        .action(may_create.then(|| button(Tone::Accent, "Create rule", &url("/registry/signing/create", &[]))))
        .add(rules.map(|rules| rule_list(cx, &rules, profiles.as_deref())))
        .add(profiles.map(|profiles| profiles::list(cx, &profiles)))
        .into())
}

/// Returns the card of the rules. Without `profiles`, it cannot say whether a rule's profile signs.
fn rule_list(cx: &Context<'_>, rules: &[SigningRule], profiles: Option<&[SigningProfile]>) -> Html {
    let may_change = cx.allows::<PutSigningConfiguration>(Scope::Registry);
    let rows = rules.iter().map(|rule| {
        let name = profile_name(cx, &rule.signing_profile_arn);
        let found = profiles.map(|profiles| profiles.iter().find(|it| it.profile_name == name));
        let failing = |why: &str| badge(Tone::Bad, "Signs nothing") + detail(why);
        let (profile, state) = match found {
            None => (text(name), Html::default()),
            Some(None) => (text(name), failing("This registry has no such profile.")),
            Some(Some(profile)) => match profiles::state(cx, profile) {
                profiles::ACTIVE => (profiles::name_link(cx, name), badge(Tone::Good, "Signs")),
                state => (profiles::name_link(cx, name), failing(&format!("Its profile is {}.", state.to_lowercase()))),
            },
        };
        let to = |page: &str| url(&format!("{PATH}{page}"), &[("rule", &fingerprint(rule))]);
        let actions = || button(Tone::Plain, "Edit", &to("/edit")) + button(Tone::Bad, "Delete", &to("/delete"));
        let filters: Html = filters(rule).into_iter().map(|filter| badge(Tone::Plain, filter)).collect();
        [profile, filters.or("All repositories"), state, if may_change { actions() } else { Html::default() }]
    });
    let table = table(["Signing profile", "Repository filters", "State", "Actions"], rows, "There are no rules yet.");
    card("Signing rules", None, table)
}

async fn fields(cx: &Context<'_>, rule: &SigningRule) -> Result<Vec<Field>, ApiError> {
    let current = profile_name(cx, &rule.signing_profile_arn);
    let control = profiles::all(cx).await?.map_or(Control::Text, |all| {
        let active = all.iter().filter(|it| profiles::state(cx, it) == profiles::ACTIVE);
        let mut names: Vec<&str> = active.map(|it| it.profile_name.as_str()).collect();
        // A rule keeps a profile that no longer signs until the user chooses another one.
        if !current.is_empty() && !names.contains(&current) {
            names.push(current);
        }
        let new =
            cx.allows::<PutSigningProfile>(Scope::Registry).then(|| Choice::new(NEW_PROFILE, "Create a new profile"));
        Control::Select(names.into_iter().map(|name| Choice::new(name, name)).chain(new).collect())
    });
    let offers_new = matches!(control, Control::Select(_));
    let profile = Field::new(PROFILE, "Signing profile", control)
        .value(current)
        .help("The user or role that pushes an image needs `signer:SignPayload` on this profile.");
    let new_profile = profiles::fields().into_iter().filter(|_| offers_new).map(|it| it.shown_if("if-new-profile"));
    let filters = Field::text(FILTERS, "Repository filters")
        .value(filters(rule).join(", "))
        .help("Name patterns, such as `prod/*, team-*`. If this is empty, the rule covers all repositories.");
    Ok([profile].into_iter().chain(new_profile).chain([filters]).collect())
}

/// Creates a rule, or changes the one that the URL names.
pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let mut rules = rules(cx).await?;
    let is_new = cx.path.ends_with("/create");
    rules.extend(is_new.then(SigningRule::default));
    let at = if is_new { rules.len() - 1 } else { position(cx, &rules)? };
    let (title, submit) = if is_new { ("Create rule", "Create rule") } else { ("Edit rule", "Save") };
    let mut form = Form::new(cx, submit, fields(cx, &rules[at]).await?);
    let creation = if form.get(PROFILE) == NEW_PROFILE { Some(profiles::put(&mut form)) } else { None };
    let name = form.get(if creation.is_some() { profiles::NAME } else { PROFILE }).to_owned();
    // An invalid name would otherwise be reported as an invalid ARN.
    if let Some(invalid) = creation.as_ref().and_then(Step::invalid) {
        form.report(&invalid, profiles::NAME);
    } else if name.is_empty() {
        form.refuse(PROFILE, "This field is required.");
    }
    let rule = &mut rules[at];
    if name != profile_name(cx, &rule.signing_profile_arn) {
        let (region, account) = (&cx.request.home_region, &cx.request.account_id);
        rule.signing_profile_arn = match name.starts_with("arn:") {
            true => name,
            false => format!("arn:aws:signer:{region}:{account}:/signing-profiles/{name}"),
        };
    }
    let filter = |filter| SigningRepositoryFilter { filter, filter_type: "WILDCARD_MATCH".to_owned() };
    let filters: Vec<_> = form.list(FILTERS).into_iter().map(filter).collect();
    rule.repository_filters = Some(filters).filter(|filters| !filters.is_empty());
    let edited = fingerprint(rule);
    if is_new && rules[..at].iter().any(|other| fingerprint(other) == edited) {
        form.refuse("", "This rule exists already.");
    }
    let page = page_below(cx, title)
        .intro(format!("A rule covers the images that are pushed from now on. {SIGNING_RULE_WARNING}"));
    let steps = creation.into_iter().chain([put(rules)]).collect();
    form.finish(page, steps, &url(PATH, &[]), if is_new { "created" } else { "saved" }).await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let mut rules = rules(cx).await?;
    let rule = rules.remove(position(cx, &rules)?);
    let covered = if filters(&rule).is_empty() { "*".to_owned() } else { filters(&rule).join(", ") };
    let warning = format!(
        "This rule will no longer sign pushes to `{covered}` with the profile `{}`, so a gate that demands its \
         signature may refuse new images. Existing signatures stay.",
        profile_name(cx, &rule.signing_profile_arn)
    );
    let form = Form::confirm(cx, "Delete rule", &warning, Vec::new());
    form.finish(page_below(cx, "Delete rule"), vec![put(rules)], &url(PATH, &[]), "deleted").await
}
