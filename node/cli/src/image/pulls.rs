//! `flotilla pulls`: lists who pulled which image.

use clap::Args;
use flotilla_aws::flotilla::{ListPulls, ListPullsInput, ListPullsOutput, PullRecord};
use flotilla_base::Timestamp;

use super::name::ImageName;
use crate::{
    error::CliError,
    output::table,
    session::{Report, Session},
    time_arg,
};

/// Maximum number of records that a node returns per call.
const PAGE_SIZE: u64 = 1000;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla pulls team/app:1.0 --since 7d\n  \
    flotilla pulls --prefix team/ --address 10.1.0.0/16 --json\n\n\
    The newest pulls come first. One line counts a client's repeats within ten seconds. A check asks only for the \
    digest, as a client does that already has the image.")]
pub struct PullsOptions {
    /// Show only the pulls of this repository, tag or digest
    #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]")]
    image: Option<String>,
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
    /// At most this many lines
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
}

pub(crate) async fn run(options: PullsOptions, session: &Session) -> Result<Report, CliError> {
    let mut left = options.limit;
    let mut input = input(options, session)?;
    let mut all = ListPullsOutput::default();
    loop {
        input.max_results = i64::try_from(left.min(PAGE_SIZE)).ok();
        let page = session.call::<ListPulls>(&input).await?;
        left = left.saturating_sub(page.pulls.len() as u64);
        all.pulls.extend(page.pulls);
        for gap in page.gaps {
            if !all.gaps.iter().any(|known| (known.reason, &known.node_names) == (gap.reason, &gap.node_names)) {
                all.gaps.push(gap);
            }
        }
        if page.next_token.is_none() || left == 0 {
            all.next_token = page.next_token;
            break;
        }
        if page.next_token == input.next_token {
            return Err(CliError::Pages);
        }
        input.next_token = page.next_token;
    }
    let mut report = session.report(&all, || text(&all.pulls));
    report.notes.extend(all.gaps.iter().map(|gap| gap.message.clone()));
    if all.next_token.is_some() {
        report.notes.push("older pulls may follow: raise --limit".to_owned());
    }
    Ok(report)
}

fn input(options: PullsOptions, session: &Session) -> Result<ListPullsInput, CliError> {
    let instant = |when: Option<String>| when.map(|when| time_arg::ago(&when, session.now)).transpose();
    let image =
        options.image.map(|image| ImageName::parse(&image, session.client.endpoint().authority())).transpose()?;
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
                // Drop the ARN's prefix, because the account is the same in all records.
                pull.principal.splitn(6, ':').last().unwrap_or_default().to_owned(),
                pull.source_ip.clone().unwrap_or_else(|| "-".into()),
                format!("{}{tag}", pull.repository_name),
                format!("{digest}{}", if pull.is_index { " (index)" } else { "" }),
                pull.downloads.to_string(),
                pull.checks.to_string(),
            ]
        }),
    )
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

    #[tokio::test]
    async fn empty_pages_are_followed_and_everything_that_is_missing_is_noted() {
        let node = FakeNode::start(&[(200, EMPTY), (200, FOUND)]).await;
        let report = execute_line(&node, &["pulls", "team/app:1", "--limit", "1"]).await.unwrap();
        assert_eq!(
            report.text,
            "TIME                  WHO      FROM      IMAGE       DIGEST                       DOWNLOADS  CHECKS\n\
             2026-11-22T18:58:30Z  user/ci  10.0.0.1  team/app:1  sha256:0123456789ab (index)  0          2\n"
        );
        let notes = ["n3 is out", "older pulls may follow: raise --limit"].map(String::from);
        assert!(report.notes.ends_with(&notes), "{:?}", report.notes);
        assert_eq!(calls(&node)[1].1, r#"{"repositoryName":"team/app","imageTag":"1","nextToken":"x","maxResults":1}"#);
    }
}
