//! The pull log: of all repositories that the user may see, of one repository, or of one image.

pub(super) mod failures;

use flotilla_base::Timestamp;
use flotilla_oci::Digest;

use super::{image, prelude::*, repositories};

const LEGEND: &str = "Newest first. One row counts a client's repeats within ten seconds. A check asks only for the \
                     digest, as a client does that already has the image.";

/// Number of failed pulls that are shown above the served ones.
const LATEST_FAILURES: i64 = 5;
/// Number of digits of a digest that the pages print.
const SHORT_DIGEST_DIGITS: usize = 12;

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let named = typed(cx, "repository").unwrap_or_default();
    let (name, reference) = split_reference(named.strip_suffix('*').filter(|it| it.ends_with('/')).unwrap_or(&named));
    let name = Some(name.to_owned()).filter(|name| !name.is_empty());
    let meant = other_meaning(cx, name.clone()).await;
    let page = match &meant {
        Some(name) => Page::new("Pulls").intro(format!("These are the pulls of {name}.")),
        None => Page::new("Pulls"),
    };
    let input = match meant.or(name) {
        Some(prefix) if prefix.ends_with('/') => ListPullsInput { prefix: Some(prefix), ..Default::default() },
        repository_name => ListPullsInput { repository_name, ..Default::default() },
    };
    let fields = vec![Field::text("repository", "Repository or prefix/"), Field::text("image", "Tag or digest")];
    let image = typed(cx, "image").or(reference.map(str::to_owned));
    Ok(search(cx, page, fields, with_image(cx, image, input).await).await.into())
}

/// Splits `NAME:TAG` and `NAME@DIGEST`. As in a pull, a digest overrides the tag.
fn split_reference(text: &str) -> (&str, Option<&str>) {
    let (rest, digest) = text.split_once('@').map_or((text, None), |(rest, digest)| (rest, Some(digest)));
    match rest.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
        Some((name, tag)) => (name, digest.or(Some(tag))),
        None => (rest, digest),
    }
}

/// Returns the repository or prefix for which the typed name stands, as `postgres` does for its cache. A name that has
/// records of its own stands for itself, even if no such repository exists.
async fn other_meaning(cx: &Context<'_>, name: Option<String>) -> Option<String> {
    let name = name.filter(|name| !name.ends_with('/'))?;
    let input = ResolveImageNameInput { name: name.clone(), ..Default::default() };
    let found = cx.call::<ResolveImageName>(&input).await.ok()?;
    let stored = found.matches.into_iter().next().map(|it| it.repository_name);
    let meant = stored.or_else(|| found.prefix.then(|| format!("{name}/"))).or(found.pulled_name);
    let meant = meant.filter(|meant| *meant != name)?;
    for failed in [Some(true), None] {
        let input =
            ListPullsInput { repository_name: Some(name.clone()), failed, max_results: Some(1), ..Default::default() };
        let own = cx.call::<ListPulls>(&input).await.unwrap_or_default();
        if !own.pulls.is_empty() || own.failures.is_some_and(|failures| !failures.is_empty()) {
            return None;
        }
    }
    Some(meant)
}

pub(crate) async fn of_repository(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let input = ListPullsInput { repository_name: Some(name.to_owned()), ..Default::default() };
    let fields = vec![Field::new("name", "", Control::Hidden), Field::text("image", "Tag or digest")];
    let input = with_image(cx, typed(cx, "image"), input).await;
    Ok(search(cx, repositories::repository_page(cx, name), fields, input).await.into())
}

pub(crate) async fn of_image(cx: &Context<'_>) -> Reply {
    let image = image::describe(cx).await?;
    let input = ListPullsInput {
        repository_name: Some(image.repository_name.clone()),
        image_digest: Some(image.image_digest.clone()),
        ..Default::default()
    };
    let digest = Field::new("digest", "", Control::Hidden).value(&image.image_digest);
    let fields = vec![Field::new("name", "", Control::Hidden), digest];
    Ok(search(cx, image::image_page(cx, &image), fields, Ok(input)).await.into())
}

/// Adds a tag, or a digest in any form that the pages print.
async fn with_image(
    cx: &Context<'_>,
    image: Option<String>,
    input: ListPullsInput,
) -> Result<ListPullsInput, ApiError> {
    let Some(image) = image else { return Ok(input) };
    let digest = if image.contains(':') { image.clone() } else { format!("sha256:{image}") };
    if digest.parse::<Digest>().is_ok() {
        return Ok(ListPullsInput { image_digest: Some(digest), ..input });
    }
    let may_be_short = digest.split_once(':').is_some_and(|(_, hex)| may_begin_digest(hex));
    if let Some(name) = input.repository_name.clone().filter(|_| may_be_short) {
        let asked = ResolveImageNameInput { name, image_digest: Some(digest), ..Default::default() };
        let found = cx.call::<ResolveImageName>(&asked).await.unwrap_or_default().matches.into_iter().next();
        if let Some(image_digest) = found.and_then(|it| it.image_digest) {
            return Ok(ListPullsInput { image_digest: Some(image_digest), ..input });
        }
    }
    if image.contains(':') {
        let why = format!("'{image}' is no whole digest. A short one needs its repository, which must have the image.");
        return Err(ApiError::new(ErrorCode::INVALID_PARAMETER, why));
    }
    // Many tags are the hash of a commit.
    Ok(ListPullsInput { image_tag: Some(image), ..input })
}

fn may_begin_digest(text: &str) -> bool {
    text.len() >= SHORT_DIGEST_DIGITS && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn typed(cx: &Context<'_>, field: &str) -> Option<String> {
    Some(cx.query.get(field).trim().to_owned()).filter(|text| !text.is_empty())
}

/// Adds the filter and the matching pulls to `page`. `fields` and `input` select the images.
async fn search(cx: &Context<'_>, page: Page, mut fields: Vec<Field>, input: Result<ListPullsInput, ApiError>) -> Page {
    fields.extend([
        Field::text("principal", "Principal"),
        Field::text("address", "Address or network"),
        Field::text("since", "Since (UTC)").placeholder("YYYY-MM-DD HH:MM"),
        Field::text("until", "Before (UTC)").placeholder("YYYY-MM-DD HH:MM"),
        Field::new("failed", "", Control::Hidden),
    ]);
    let only_failed = typed(cx, "failed").is_some();
    let to = |(text, value): (&str, &str)| Link {
        text: text.to_owned(),
        href: cx.url_with(&[("failed", value), ("after", "")]),
        is_current: only_failed != value.is_empty(),
    };
    let page = page
        .add(filter(cx, fields, "Filter"))
        .add(choice("Result", [("All", ""), ("Failed only", "on")].map(to).into()));
    match async { results(cx, input?, only_failed).await }.await {
        Ok(parts) => parts.into_iter().fold(page, |page, part| page.add(part)),
        Err(error) => page.failed(&error),
    }
}

async fn results(cx: &Context<'_>, input: ListPullsInput, only_failed: bool) -> Result<Vec<Html>, ApiError> {
    let served = with_filters(cx, input)?;
    let failed = ListPullsInput { failed: Some(true), ..served.clone() };
    let mut parts = Vec::new();
    if !only_failed && served.next_token.is_none() {
        let latest =
            cx.call::<ListPulls>(&ListPullsInput { max_results: Some(LATEST_FAILURES), ..failed.clone() }).await?;
        parts.extend(gaps(&latest));
        let rows = latest.failures.unwrap_or_default();
        if !rows.is_empty() || latest.next_token.is_some() {
            let more = latest.next_token.map(|_| link("All failed pulls", &cx.url_with(&[("failed", "on")])));
            parts.push(card("Latest failed pulls", more, failures::list(cx, &rows, "None among the newest records.")));
        }
    }
    let found = cx.call::<ListPulls>(if only_failed { &failed } else { &served }).await?;
    let none = match (&found.next_token, found.gaps.is_empty()) {
        (None, _) if served.repository_name.is_none() && served.image_tag.as_deref().is_some_and(may_begin_digest) => {
            "No recorded pull has this tag. A short digest needs its repository."
        }
        (Some(_), _) => "No pull matches so far. The next page searches older records.",
        (None, false) => "No pull matches among the records that could be searched.",
        (None, true) => "No recorded pull matches.",
    };
    let headings = ["Time (UTC)", "Principal", "From", "Image", "Digest", "Requests"];
    parts.extend(gaps(&found));
    parts.push(match &found.failures {
        Some(rows) => card("Failed pulls", None, failures::list(cx, rows, none)),
        None => card("Served pulls", None, table(headings, found.pulls.iter().map(row), none)),
    });
    parts.extend((!found.pulls.is_empty()).then(|| paragraph(LEGEND)));
    parts.extend(pager(cx, found.next_token.as_deref()));
    Ok(parts)
}

fn gaps(found: &ListPullsOutput) -> impl Iterator<Item = Html> {
    found.gaps.iter().map(|gap| notice(Tone::Warning, sentence(&gap.message)))
}

fn with_filters(cx: &Context<'_>, input: ListPullsInput) -> Result<ListPullsInput, ApiError> {
    Ok(ListPullsInput {
        principal: typed(cx, "principal"),
        source_ip: typed(cx, "address"),
        since: typed(cx, "since").as_deref().map(seconds).transpose()?,
        until: typed(cx, "until").as_deref().map(seconds).transpose()?,
        next_token: cx.query.optional("after"),
        max_results: Some(PAGE_SIZE),
        ..input
    })
}

/// Reads a time as the table shows it, of which the seconds or the whole time of day may be left out.
fn seconds(text: &str) -> Result<f64, ApiError> {
    let time =
        ["", "Z", ":00Z", " 00:00:00Z"].iter().find_map(|rest| Timestamp::from_rfc3339(&format!("{text}{rest}")));
    time.map(Timestamp::seconds).ok_or_else(|| {
        ApiError::new(
            ErrorCode::INVALID_PARAMETER,
            format!("'{text}' is not a time. Write 2027-01-31 or 2027-01-31 12:00."),
        )
    })
}

fn row(pull: &PullRecord) -> [Html; 6] {
    let (name, digest) = (&pull.repository_name, &pull.image_digest);
    let tag = pull.image_tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
    let requests = [(pull.downloads, "download"), (pull.checks, "check")].into_iter().filter(|(times, _)| *times > 0);
    [
        exact_time(Timestamp((pull.time * 1000.0) as u64)),
        text(pull.principal_name()),
        text(pull.source_ip.as_deref().unwrap_or_default()) + detail(format!("on {}", pull.node_name)),
        link(format!("{name}{tag}"), &repository_url("/pulls", name)),
        digest_link(digest, &image_url("", name, digest)) + pull.is_index.then(|| detail("Image index")),
        text(requests.map(|(times, noun)| count(times, noun)).collect::<Vec<_>>().join(", ")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_lack_its_end() {
        for text in ["1970-01-02", "1970-01-02 00:00", "1970-01-02 00:00:00", "1970-01-02T01:00:00+01:00"] {
            assert_eq!(seconds(text).ok(), Some(86_400.0), "{text}");
        }
        assert!(seconds("yesterday").is_err_and(|error| error.message.contains("'yesterday' is not a time")));
    }
}
