//! `flotilla pulls`: lists who pulled which image, and whose pulls failed.

use clap::Args;
use flotilla_aws::flotilla::{FailedPullRecord, ListPulls, ListPullsInput, ListPullsOutput, PullGap, PullRecord};
use flotilla_base::{Timestamp, shell_quote};
use serde::Serialize;

use super::name::ImageName;
use crate::{
    error::CliError,
    names,
    output::{plain, short_digest, table},
    session::{Report, Session},
    time_arg,
};

/// Maximum number of records that a node returns per call.
const PAGE_SIZE: u64 = 1000;

const OLDER_NODE: &str = "the node runs an older release, which does not record failed pulls";

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla pulls --failed --since 1h\n  \
    flotilla pulls team/app:1.0 --since 7d\n  \
    flotilla pulls --prefix team/ --address 10.1.0.0/16 --json\n\n\
    The newest pulls come first. One line counts a client's repeats within ten seconds. A check asks only for the \
    digest, as a client does that already has the image.")]
pub struct PullsOptions {
    /// Show only the pulls of this repository, tag or digest
    #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]")]
    image: Option<String>,
    /// Show only the pulls that failed
    #[arg(long)]
    failed: bool,
    /// Show only repositories below this prefix, such as team/
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// Show only the pulls of this digest, from any repository
    #[arg(long, value_name = "DIGEST", conflicts_with = "image")]
    digest: Option<String>,
    /// Show only principals whose ARN contains this text
    #[arg(long, value_name = "TEXT")]
    principal: Option<String>,
    /// Show only pulls from this IP address or network
    #[arg(long, value_name = "ADDRESS")]
    address: Option<String>,
    /// Show only pulls since this time: an age such as 30m, 1h or 7d, or a time such as 2027-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// Show only pulls before this time, written as for --since
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,
    /// At most this many served pulls, and as many failed ones
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
}

/// The results of the two searches. Each has its own limit, so that failures do not displace served pulls.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Found {
    #[serde(flatten)]
    list: ListPullsOutput,
    failure_gaps: Vec<PullGap>,
    has_more_failures: bool,
}

pub(crate) async fn run(mut options: PullsOptions, session: &Session) -> Result<Report, CliError> {
    if let Some(prefix) = options.image.take_if(|text| options.prefix.is_none() && text.ends_with(['/', '*'])) {
        let invalid = |why| CliError::Usage(format!("'{prefix}' is not a prefix: {why}"));
        options.prefix = Some(names::prefix(&prefix).map_err(invalid)?);
    }
    if let Some(text) = options.image.as_deref().filter(|_| options.prefix.is_none())
        && names::is_only_prefix(text, session).await
    {
        options.prefix = options.image.take();
    }
    let (limit, only_failed, typed) = (options.limit, options.failed, options.image.clone());
    let bare_prefix = options.prefix.clone().filter(|_| options.image.is_none());
    let input = input(options, session).await?;
    let served = if only_failed { ListPullsOutput::default() } else { search(input.clone(), limit, session).await? };
    let input = ListPullsInput { failed: Some(true), ..input };
    let mut failed = search(input.clone(), limit, session).await?;
    // If every pull of `postgres` has failed, no repository exists by which that name could have been resolved.
    let is_short = input.repository_name.as_ref().is_some_and(|name| !name.contains('/'));
    let is_unknown = served.pulls.is_empty() && failed.failures.as_ref().is_some_and(Vec::is_empty);
    if let Some(typed) = typed.filter(|_| is_short && is_unknown) {
        let repository_name = Some(names::image_for(names::Purpose::Fetch, &typed, session).await?.repository);
        failed = search(ListPullsInput { repository_name, ..input }, limit, session).await?;
    }
    let found = Found {
        list: ListPullsOutput { failures: failed.failures, ..served },
        failure_gaps: failed.gaps,
        has_more_failures: failed.next_token.is_some(),
    };
    if only_failed && found.list.failures.is_none() {
        return Err(CliError::Outcome(OLDER_NODE.to_owned()));
    }
    let mut report = session.report(&found, || match found.list.failures.as_deref().unwrap_or_default() {
        failures if only_failed => failures_text(failures),
        [] => text(&found.list.pulls),
        failures => format!("{}\nFailed pulls:\n{}", text(&found.list.pulls), failures_text(failures)),
    });
    let advice =
        |name| format!("nothing below {name}/ matches; for a repository of that name, run `flotilla pulls {name}`");
    report.notes.extend(bare_prefix.filter(|name| is_unknown && name != "ROOT").map(advice));
    report.notes.extend(found.list.failures.is_none().then(|| OLDER_NODE.to_owned()));
    report.notes.extend(found.list.gaps.iter().chain(&found.failure_gaps).map(|gap| gap.message.clone()));
    if found.list.next_token.is_some() || found.has_more_failures {
        report.notes.push("older pulls may follow: raise --limit".to_owned());
    }
    Ok(report)
}

async fn search(mut input: ListPullsInput, mut left: u64, session: &Session) -> Result<ListPullsOutput, CliError> {
    let mut all = ListPullsOutput::default();
    loop {
        input.max_results = i64::try_from(left.min(PAGE_SIZE)).ok();
        let page = session.call::<ListPulls>(&input).await?;
        if input.failed.is_some() {
            // An older node ignores `failed`, and answers with the served pulls.
            let Some(failures) = page.failures else { return Ok(ListPullsOutput::default()) };
            left = left.saturating_sub(failures.len() as u64);
            all.failures.get_or_insert_default().extend(failures);
        }
        left = left.saturating_sub(page.pulls.len() as u64);
        all.pulls.extend(page.pulls);
        for gap in page.gaps {
            if !all.gaps.iter().any(|known| (known.reason, &known.node_names) == (gap.reason, &gap.node_names)) {
                all.gaps.push(gap);
            }
        }
        if page.next_token.is_none() || left == 0 {
            all.next_token = page.next_token;
            return Ok(all);
        }
        if page.next_token == input.next_token {
            return Err(CliError::Pages);
        }
        input.next_token = page.next_token;
    }
}

async fn input(options: PullsOptions, session: &Session) -> Result<ListPullsInput, CliError> {
    if options.digest.as_ref().is_some_and(|it| !it.is_empty() && it.parse::<flotilla_oci::Digest>().is_err()) {
        let text = "--digest takes a whole digest; a short one needs its repository: `flotilla pulls NAME@DIGEST`";
        return Err(CliError::Usage(text.to_owned()).into_refusal());
    }
    let instant = |when: Option<String>| when.map(|when| time_arg::ago(&when, session.now)).transpose();
    let image = match &options.image {
        Some(image) => Some(names::image(image, session).await?),
        None => None,
    };
    let (repository_name, image_tag, image_digest) = match image {
        // As in a pull, a digest overrides the tag.
        Some(ImageName { repository, digest: Some(digest), .. }) => (Some(repository), None, Some(digest.to_string())),
        Some(ImageName { repository, tag, .. }) => (Some(repository), tag, None),
        None => (None, None, options.digest),
    };
    Ok(ListPullsInput {
        repository_name,
        prefix: options.prefix,
        image_tag,
        image_digest,
        principal: options.principal,
        source_ip: options.address,
        since: instant(options.since)?.map(Timestamp::seconds),
        until: instant(options.until)?.map(Timestamp::seconds),
        ..ListPullsInput::default()
    })
}

fn text(pulls: &[PullRecord]) -> String {
    table(
        ["TIME", "WHO", "FROM", "IMAGE", "DIGEST", "DOWNLOADS", "CHECKS"],
        pulls.iter().map(|pull| {
            let tag = pull.image_tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
            let digest = pull.image_digest.get(.."sha256:".len() + 12).unwrap_or(&pull.image_digest);
            [
                Timestamp((pull.time * 1000.0) as u64).to_rfc3339(),
                pull.principal_name(),
                pull.source_ip.clone().unwrap_or_else(|| "-".into()),
                format!("{}{tag}", pull.repository_name),
                format!("{digest}{}", if pull.is_index { " (index)" } else { "" }),
                pull.downloads.to_string(),
                pull.checks.to_string(),
            ]
        }),
    )
}

/// Returns a table in which each row is followed by its message, and by the command that tells more.
fn failures_text(failures: &[FailedPullRecord]) -> String {
    let row = |failure: &FailedPullRecord| {
        let host = failure.namespace.as_ref().map(|host| format!("{host}/")).unwrap_or_default();
        let part = match (&failure.image_tag, &failure.image_digest, &failure.layer_digest) {
            (Some(tag), ..) => format!(":{tag}"),
            (_, Some(digest), _) => format!("@{}", short_digest(digest)),
            (.., Some(layer)) => format!(" (layer {})", short_digest(layer)),
            _ => String::new(),
        };
        [
            Timestamp((failure.time * 1000.0) as u64).to_rfc3339(),
            failure.principal_name().unwrap_or_else(|| "-".into()),
            failure.source_ip.clone().unwrap_or_else(|| "-".into()),
            format!("{host}{}{part}", failure.repository_name),
            failure.reason.clone(),
            failure.requests.to_string(),
            failure.node_name.clone(),
        ]
    };
    let table = table(["TIME", "WHO", "FROM", "IMAGE", "REASON", "REQUESTS", "NODE"], failures.iter().map(row));
    let mut rows = table.split_inclusive('\n');
    let mut text = rows.next().unwrap_or_default().to_owned();
    for (row, failure) in rows.zip(failures) {
        text += row;
        let details = [Some(failure.message.clone()), failure.cause.clone(), explain_command(failure)];
        text.extend(details.iter().flatten().map(|line| format!("  {}\n", plain(line))));
    }
    text
}

fn explain_command(failure: &FailedPullRecord) -> Option<String> {
    if failure.layer_digest.is_some() {
        let (name, address) = (shell_quote(&failure.repository_name), shell_quote(failure.source_ip.as_deref()?));
        return Some(format!("`flotilla pulls {name} --address {address}` shows the image that the client wanted"));
    }
    let mut words = vec!["flotilla", "explain", failure.image.as_deref()?, "--as", failure.principal.as_deref()?];
    words.extend(failure.source_ip.iter().flat_map(|address| ["--from", address.as_str()]));
    words.extend(failure.namespace.iter().flat_map(|host| ["--ns", host.as_str()]));
    words.extend(failure.involves_upstream().then_some("--live"));
    Some(words.into_iter().map(shell_quote).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const EMPTY: &str =
        r#"{"nextToken": "x", "gaps": [{"reason": "LATER", "nodeNames": ["n3"], "message": "n3 is out"}]}"#;
    const FOUND: &str = r#"{"pulls": [{"time": 1795373910.5, "principal": "arn:aws:iam::1:user/ci", "checks": 2,
        "sourceIp": "10.0.0.1", "repositoryName": "team/app", "imageTag": "1", "imageDigest": "sha256:0123456789abcdef",
        "isIndex": true}], "nextToken": "y",
        "gaps": [{"reason": "NO_ANSWER", "nodeNames": ["n3"], "message": "again"}]}"#;

    const FAILED: &str = r#"{"failures": [{"time": 1795373910.5, "principal": "anonymous", "sourceIp": "10.0.0.1",
        "repositoryName": "a", "imageTag": "1", "image": "r.example/a:1", "reason": "blocked", "message": "a\nleak",
        "requests": 2, "nodeName": "n3"}]}"#;

    #[tokio::test]
    async fn a_failure_comes_with_its_explain_command_and_an_older_node_is_not_taken_for_one_without_failures() {
        let node = FakeNode::start(&[(200, FAILED), (200, FOUND)]).await;
        assert_eq!(
            execute_line(&node, &["pulls", "--failed"]).await.unwrap().text,
            "TIME                  WHO        FROM      IMAGE  REASON   REQUESTS  NODE\n\
             2026-11-22T18:58:30Z  anonymous  10.0.0.1  a:1    blocked  2         n3\n  a\u{fffd}leak\n  \
             flotilla explain r.example/a:1 --as anonymous --from 10.0.0.1\n"
        );
        let refused = execute_line(&node, &["pulls", "--failed"]).await;
        assert!(refused.is_err_and(|error| error.to_string().contains("older release")));
    }

    #[tokio::test]
    async fn an_empty_prefix_is_not_taken_for_a_repository_without_pulls() {
        let node = FakeNode::start(&[(200, "{}"), (200, r#"{"failures": []}"#)]).await;
        let notes = execute_line(&node, &["pulls", "--prefix", "team/app"]).await.unwrap().notes;
        assert!(notes.concat().contains("`flotilla pulls team/app`"), "{notes:?}");
    }

    #[tokio::test]
    async fn empty_pages_are_followed_and_everything_that_is_missing_is_noted() {
        let node = FakeNode::start(&[(200, EMPTY), (200, FOUND), (200, FOUND)]).await;
        let report = execute_line(&node, &["pulls", "team/app:1", "--limit", "1"]).await.unwrap();
        assert_eq!(
            report.text,
            "TIME                  WHO      FROM      IMAGE       DIGEST                       DOWNLOADS  CHECKS\n\
             2026-11-22T18:58:30Z  user/ci  10.0.0.1  team/app:1  sha256:0123456789ab (index)  0          2\n"
        );
        let notes = [super::OLDER_NODE, "n3 is out", "older pulls may follow: raise --limit"].map(String::from);
        assert!(report.notes.ends_with(&notes), "{:?}", report.notes);
        assert_eq!(calls(&node)[1].1, r#"{"repositoryName":"team/app","imageTag":"1","nextToken":"x","maxResults":1}"#);
    }
}
