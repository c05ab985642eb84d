//! Shows the bytes below prefixes, and sets their limits.

use flotilla_base::ByteLen;

use super::{prelude::*, repositories::list_page};

const PATH: &str = "/repositories/usage";
const FORM_PATH: &str = "/repositories/usage/limit";
const ROOT: &str = "ROOT";
/// The share of a limit from which its usage is shown as a warning.
const NEARLY_FULL: f64 = 0.9;

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let prefix = cx.query.optional("prefix");
    let input = DescribeUsageInput { prefix, next_token: cx.query.optional("after"), max_results: Some(PAGE_SIZE) };
    let page = list_page(cx).add(filter(cx, vec![prefix_field()], "Show"));
    let found = match cx.call::<DescribeUsage>(&input).await {
        Ok(found) => found,
        Err(error) => return Ok(page.failed(&error).into()),
    };
    let about = "A layer counts once in each prefix. Limits apply to pushed images, and never refuse a pull.";
    let set = cx.allows::<PutQuota>(Scope::Registry).then(|| button(Tone::Plain, "Set a limit", &url(FORM_PATH, &[])));
    let body = paragraph(about) + usage_table(cx, &found.prefixes);
    Ok(page.live().add(card("Usage by prefix", set, body)).add(pager(cx, found.next_token.as_deref())).into())
}

/// Shows the usage of a prefix and of the limited ones above it, unless the user may not see it or it is not known.
pub(super) async fn of_prefix(cx: &Context<'_>, prefix: &str) -> Option<Html> {
    let prefixes = describe(cx, prefix).await.ok().filter(|prefixes| !prefixes.is_empty())?;
    Some(card("", None, usage_table(cx, &prefixes)))
}

/// Returns the usage of the limited prefixes above `prefix`, and then its own.
async fn describe(cx: &Context<'_>, prefix: &str) -> Result<Vec<PrefixUsage>, ApiError> {
    let input = DescribeUsageInput { prefix: Some(prefix.to_owned()), ..Default::default() };
    let mut prefixes = cx.call_if_allowed::<DescribeUsage>(Scope::Registry, &input).await?.unwrap_or_default().prefixes;
    let own = prefixes.iter().position(|usage| usage.prefix.trim_end_matches('/') == prefix.trim_end_matches('/'));
    prefixes.truncate(own.map_or(0, |at| at + 1));
    Ok(prefixes)
}

fn usage_table(cx: &Context<'_>, prefixes: &[PrefixUsage]) -> Html {
    let may_set = cx.allows::<PutQuota>(Scope::Registry);
    let rows = prefixes.iter().map(|usage| {
        let (name, query) = (&usage.prefix, [("prefix", usage.prefix.as_str())]);
        let action = if usage.limit_bytes.is_some() { "Change limit" } else { "Set limit" };
        [
            link(if name == ROOT { "All repositories" } else { name }, &url("/repositories", &query)),
            text(bytes(usage.size_bytes)),
            text(bytes(usage.pushed_bytes)),
            usage.limit_bytes.map_or_else(|| muted("None"), |limit| share_of_limit(usage.pushed_bytes, limit)),
            if may_set { link(action, &url(FORM_PATH, &query)) } else { Html::default() },
        ]
    });
    table(["Prefix", "Size", "Pushed", "Limit", "Actions"], rows, "There is no prefix whose usage you may see.")
}

fn share_of_limit(pushed: u64, limit: u64) -> Html {
    let fraction = pushed as f64 / limit.max(1) as f64;
    let tone = match fraction {
        1.0.. => Tone::Bad,
        NEARLY_FULL.. => Tone::Warning,
        _ => Tone::Accent,
    };
    text(bytes(limit)) + detail(format!("{:.0}% used", (fraction * 100.0).floor())) + meter(fraction, tone)
}

fn prefix_field() -> Field {
    Field::text("prefix", "Prefix").placeholder("Prefix, such as team/")
}

pub(crate) async fn set_limit(cx: &Context<'_>) -> Reply {
    let page = Page::new("Set a limit").below("Repositories", url("/repositories", &[])).below("Usage", url(PATH, &[]));
    // The prefix is chosen first, so that the form shows the limit that it would replace.
    let ask = filter(cx, vec![prefix_field()], "Continue");
    let Some(prefix) = cx.query.optional("prefix") else {
        return Ok(page
            .intro("Which prefix do you want to limit? ROOT stands for the whole registry.")
            .add(ask)
            .into());
    };
    let usage = match describe(cx, &prefix).await {
        Ok(mut prefixes) => prefixes.pop(),
        Err(error) => return Ok(page.add(ask).failed(&error).into()),
    };
    let stored = usage.as_ref().and_then(|usage| usage.limit_bytes).map(exact_size).unwrap_or_default();
    let value = Field::text("value", "Limit")
        .value(stored)
        .placeholder("10 GiB")
        .help("A number with `KiB`, `MiB`, `GiB` or `TiB`. Leave it empty for no limit.");
    let used = usage.map(|usage| format!(" They have {} now.", bytes(usage.pushed_bytes))).unwrap_or_default();
    let lead = format!("A push is refused if the pushed images below `{prefix}` would exceed the limit.{used}");
    let mut form = Form::new(cx, "Save", vec![value]).lead(&lead);
    let limit = form.optional("value").map(|text| text.parse::<ByteLen>()).transpose().unwrap_or_else(|error| {
        form.refuse("value", &error.to_string());
        None
    });
    let value = limit.map(|limit| limit.0);
    let size = value.map(|limit| exact_size(limit).replace(' ', ""));
    let words: Vec<&str> =
        ["quota", "update", "--prefix", &prefix, BYTES_QUOTA].into_iter().chain(size.as_deref()).collect();
    let input = PutQuotaInput { name: BYTES_QUOTA.to_owned(), value, prefix: Some(prefix.clone()) };
    let step = Step::new::<PutQuota>(&input).shown_as_flotilla(cx, &words).only_if(form.has_changed(&["value"]));
    form.finish(page, vec![step], &url(PATH, &[("prefix", &prefix)]), "saved").await
}

/// Formats a size with a unit, unless that would round it.
fn exact_size(size: u64) -> String {
    Some(ByteLen(size).to_string()).filter(|text| text.parse() == Ok(ByteLen(size))).unwrap_or_else(|| size.to_string())
}
