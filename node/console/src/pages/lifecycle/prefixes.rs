//! Lists, previews, sets and deletes the lifecycle policies of whole prefixes.

use serde_json::Value;

use super::{FIELD, rule};
use crate::pages::{prelude::*, repositories::list_page};

const PATH: &str = "/repositories/lifecycle";
const DAYS: &str = "untaggedDays";
const KEPT: &str = "keptImages";
/// The hidden field that names a running preview. The script follows it.
const PREVIEW_ID: &str = "previewId";
/// How long a page waits for the end of a preview.
const PREVIEW_WAIT_MILLIS: u64 = 40;
const OWN: &str = "ownPolicies";
/// Number of templates in which one page looks for policies.
const TEMPLATES_PER_PAGE: i64 = 200;

fn page_below(title: impl Into<String>) -> Page {
    Page::new(title).below("Repositories", url("/repositories", &[])).below("Lifecycle policies", url(PATH, &[]))
}

fn form_url(page: &str, prefix: &str) -> String {
    url(&format!("{PATH}{page}"), &[("prefix", prefix)])
}

/// Returns the prefix in the URL, without the ending that the user may have typed.
fn named_prefix<'a>(cx: &'a Context<'_>) -> &'a str {
    cx.query.get("prefix").trim().trim_end_matches("/*").trim_end_matches('/')
}

fn label(prefix: &str) -> String {
    if prefix == "ROOT" { prefix.to_owned() } else { format!("{prefix}/") }
}

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let (next_token, max_results) = (cx.query.optional("after"), Some(TEMPLATES_PER_PAGE));
    let input = DescribeRepositoryCreationTemplatesInput { next_token, max_results, prefixes: None };
    let found = cx.call::<DescribeRepositoryCreationTemplates>(&input).await?;
    let may_change = cx.allows::<UpdateRepositoryCreationTemplate>(Scope::Registry);
    let rows = found.repository_creation_templates.iter().filter_map(|template| {
        let policy: Value = serde_json::from_str(template.lifecycle_policy.as_ref()?).ok()?;
        let rules = policy["rules"].as_array()?.iter().map(|it| {
            let [_, images, condition, action] = rule::cells(it);
            action + images + muted("·") + condition
        });
        let to = |page| form_url(page, &template.prefix);
        let actions = button(Tone::Plain, "Edit", &to("/edit")) + button(Tone::Bad, "Delete", &to("/delete"));
        Some([
            link(label(&template.prefix), &url("/repositories", &[("prefix", &template.prefix)])),
            crate::widgets::list(rules.collect()),
            if may_change { actions } else { Html::default() },
        ])
    });
    let is_whole = found.next_token.is_none() && input.next_token.is_none();
    let none = if is_whole { "No template has a lifecycle policy." } else { "No template on this page has a policy." };
    let about = "New repositories get these policies from the creation template of their prefix. Saving a policy here \
                 gives it to the existing repositories too. They keep their copies if you change or delete the template \
                 itself, so images may expire below a prefix that is not listed.";
    let set = may_change.then(|| button(Tone::Plain, "Set a policy", &form_url("/edit", "")));
    let body = paragraph(about) + table(["Prefix", "Rules", "Actions"], rows, none);
    Ok(list_page(cx)
        .add(card("Lifecycle policies by prefix", set, body))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let prefix = named_prefix(cx);
    // The prefix is chosen first, so that the form shows the policy that it would replace.
    if flotilla_aws::validate::template_prefix("prefix", prefix).is_err() {
        let ask = filter(cx, vec![Field::text("prefix", "Prefix").placeholder("Prefix, such as team/")], "Continue");
        let wrong = "A prefix is the first parts of a repository's name, such as `team/`.";
        let page =
            page_below("Set a lifecycle policy").intro("Which prefix is it for? ROOT stands for the whole registry.");
        return Ok(page.add(ask).add((!prefix.is_empty()).then(|| notice(Tone::Bad, wrong))).into());
    }
    let input =
        DescribeRepositoryCreationTemplatesInput { prefixes: Some(vec![prefix.to_owned()]), ..Default::default() };
    let template = cx.find::<DescribeRepositoryCreationTemplates>(&input).await?.unwrap_or_default();
    let stored = template.repository_creation_templates.first().and_then(|it| it.lifecycle_policy.as_deref());
    let mut form = Form::new(cx, "Save policy", fields(stored.unwrap_or_default())).with_preview("Preview");
    let own_policies = match form.get(OWN) {
        "--keep-own" => Some(OwnPolicies::Keep),
        "--replace-own" => Some(OwnPolicies::Replace),
        _ => None,
    };
    let input =
        PrefixLifecycleInput { prefix: prefix.to_owned(), lifecycle_policy_text: typed(&mut form), own_policies };
    let title = format!("Lifecycle policy of {}", label(prefix));
    let mut page = page_below(&title).intro("It applies to each repository below the prefix, also to later ones.");
    let running = form.optional(PREVIEW_ID);
    form.set(PREVIEW_ID, String::new());
    if form.intent() == "preview" && input.lifecycle_policy_text.is_some() {
        let mut input = PreviewPrefixLifecycleInput::from(input.clone());
        (input.preview_id, input.max_wait_millis) = (running, Some(PREVIEW_WAIT_MILLIS));
        match cx.call::<PreviewPrefixLifecyclePolicy>(&input).await {
            Ok(found) => {
                page =
                    page.add(group("preview", notes(&found.change).chain([preview(&found, own_policies)]).collect()));
                form.set(PREVIEW_ID, found.preview_id.unwrap_or_default());
            }
            Err(error) => form.report(&error, ""),
        }
    }
    let mut words = vec!["lifecycle", "update", "--prefix", prefix, "--policy", "-"];
    words.extend(own_policies.map(|_| form.get(OWN)));
    let policy = shell_quote(input.lifecycle_policy_text.as_deref().unwrap_or_default());
    let shown = format!("printf %s {policy} | {}", flotilla_command(cx, &words));
    let step = Step::new::<PutPrefixLifecyclePolicy>(&input).shown_as(shown);
    form.finish_showing(page, vec![step], &url(PATH, &[]), |outputs| {
        let change = outputs.of::<PutPrefixLifecyclePolicy>().unwrap_or_default();
        let page =
            page_below(title).add(notice(Tone::Good, "The policy is saved. The cluster applies it within an hour."));
        notes(&change).fold(page, Page::add).add(card("", None, facts(change_facts(&change, own_policies))))
    })
    .await
}

/// Returns the form's fields. The two numbers show the stored policy if they can express it.
fn fields(stored: &str) -> Vec<Field> {
    let policy: Value = serde_json::from_str(stored).unwrap_or_default();
    let number_for = |images: &str| {
        let rule = policy["rules"].as_array()?.iter().find(|rule| rule["selection"]["tagStatus"] == images)?;
        u32::try_from(rule["selection"]["countNumber"].as_u64()?).ok()
    };
    let (days, kept) = (number_for("untagged"), number_for("any"));
    let is_simple = simple_lifecycle_policy(days, kept).as_ref() == Some(&policy);
    let shown = |number: Option<u32>| number.filter(|_| is_simple).map(|it| it.to_string()).unwrap_or_default();
    let choices = vec![
        Choice::new("", "Ask me").help("If there is one, nothing is saved and the form names it."),
        Choice::new("--keep-own", "Keep their policies"),
        Choice::new("--replace-own", "Replace their policies"),
    ];
    vec![
        Field::text(DAYS, "Days to keep untagged images").value(shown(days)).help("They count from the push."),
        Field::text(KEPT, "Images to keep in each repository")
            .value(shown(kept))
            .help("Older ones expire, tagged or not."),
        Field::json(FIELD, "Or any policy (JSON)", 6, if is_simple { "" } else { stored }),
        Field::new(OWN, "Repositories with their own policy", Control::Radios(choices))
            .blamed_for(&[OWN_POLICIES_EXIST]),
        Field::new(PREVIEW_ID, "", Control::Hidden),
    ]
}

/// Returns the policy that the form describes, or refuses the form.
fn typed(form: &mut Form<'_>) -> Option<String> {
    let [days, kept] = [DAYS, KEPT].map(|name| {
        let number = form.optional(name)?.parse::<u32>().ok().filter(|number| *number > 0);
        if number.is_none() {
            form.refuse(name, "This must be a whole number of at least 1.");
        }
        number
    });
    match (simple_lifecycle_policy(days, kept), form.optional(FIELD)) {
        _ if form.has_error(DAYS) || form.has_error(KEPT) => {}
        (Some(simple), None) => return Some(simple.to_string()),
        (None, Some(json)) => return Some(json),
        _ => form.refuse(FIELD, "Give either the numbers above, or a policy here."),
    }
    None
}

fn notes(change: &PrefixLifecycleOutput) -> impl Iterator<Item = Html> {
    let warnings = change.warnings.iter().map(|warning| notice(Tone::Warning, sentence(warning)));
    warnings.chain(change.notes.iter().map(|note| notice(Tone::Accent, sentence(note))))
}

fn change_facts(change: &PrefixLifecycleOutput, own: Option<OwnPolicies>) -> Vec<(&'static str, Html)> {
    let own = if own == Some(OwnPolicies::Replace) { "Own policy replaced" } else { "Own policy kept" };
    let changed = format!("{} of {}", number(change.changed_repositories), count(change.repositories, "repository"));
    vec![("Policy changes in", text(changed)), (own, text(change.own_policy_list()))]
}

fn preview(found: &PrefixLifecyclePreview, own: Option<OwnPolicies>) -> Html {
    let (is_running, all) = (found.preview_id.is_some(), found.change.repositories);
    let unfinished = |state: &str| {
        notice(Tone::Warning, format!("The preview is not finished: {state}."))
            + group("by-hand", vec![muted("Choose Preview again to update it.")])
    };
    if is_running && all == 0 {
        return unfinished("it has yet to count the repositories");
    }
    let figure =
        |is_minimum: bool, figure: String| text(if is_minimum { format!("At least {figure}") } else { figure });
    let images = |images: u64| figure(is_running, count(images, "image"));
    let part = |size: u64, about: &str| (size > 0).then(|| detail(format!("{} {about}", bytes(size))));
    let may_free_more = is_running || found.may_free_more;
    let freed = figure(may_free_more, bytes(found.freed_bytes))
        + part(found.cached_bytes, "of it is cached, and may have been evicted already.")
        + part(found.shared_bytes, "more stays, because other images need it.").filter(|_| !may_free_more);
    let mut totals = vec![("Would free", freed), ("Would expire", images(found.expired))];
    totals.extend((found.archived > 0).then(|| ("Would archive", images(found.archived))));
    totals.extend(change_facts(&found.change, own));
    let rows = found.affected.iter().map(|it| {
        let name = &it.repository_name;
        [link(name, &repository_url("", name)), text(number(it.expired)), text(number(it.archived))]
    });
    let partial = is_running.then(|| {
        let examined = number(found.examined_repositories.min(all));
        unfinished(&format!("these figures cover {examined} of {}", count(all, "repository")))
    });
    let cut = (found.affected_count > found.affected.len() as u64)
        .then(|| paragraph(format!("These are the most affected of {}.", count(found.affected_count, "repository"))));
    let table = (!found.affected.is_empty()).then(|| table(["Repository", "Expire", "Archive"], rows, ""));
    partial.unwrap_or_default() + card("Preview", muted("Nothing is saved yet"), facts(totals) + table + cut)
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let prefix = named_prefix(cx);
    let warning = format!(
        "The repositories below `{}` lose this policy, so their images no longer expire. Those with their own policy \
         keep it.",
        label(prefix)
    );
    let step = Step::new::<DeletePrefixLifecyclePolicy>(&DeletePrefixLifecycleInput { prefix: prefix.to_owned() });
    let steps = vec![step.shown_as_flotilla(cx, &["lifecycle", "delete", "--prefix", prefix])];
    let form = Form::confirm(cx, "Delete policy", &warning, Vec::new());
    form.finish(page_below("Delete the lifecycle policy"), steps, &url(PATH, &[]), "deleted").await
}
