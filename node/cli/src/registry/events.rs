//! `flotilla events`: shows image events and manages the webhooks that receive them.

mod tail;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use flotilla_aws::{
    flotilla::{
        DeleteEventRule, DeleteEventRuleInput, EventRule, ListEventRules, ListEventRulesInput, ListEventRulesOutput,
        PutEventRule, PutEventRuleInput, TestEventRule, TestEventRuleInput,
    },
    secretsmanager::Sensitive,
};
use flotilla_base::{Timestamp, shell_quote};
pub use tail::TailOptions;
pub(crate) use tail::follow;

use super::conflicts::repeat_on_conflict;
use crate::{
    access::secret::read_file,
    error::CliError,
    output::{age, facts, plain, table},
    session::{Report, Session, WARNING},
};

#[derive(Subcommand, Clone, Debug)]
pub enum EventsCommand {
    /// Show what happened to images: the latest events, or new ones as they happen
    #[command(alias = "tail")]
    List(TailOptions),
    /// Webhooks that receive events
    #[command(subcommand)]
    Rule(EventRuleCommand),
}

#[derive(Subcommand, Clone, Debug)]
pub enum EventRuleCommand {
    /// Send events to a webhook from now on; replaces a rule of that name, and warns of the options that it loses
    #[command(after_long_help = "Examples:\n  \
        flotilla events rule create ops --url https://hooks.example.com/ecr\n  \
        flotilla events rule create prod --url https://ci.example.com/x --type 'ECR Image Action' \
        --repositories prod/\n\n\
        Deliveries are signed with a secret that is shown only once; docs/events.md shows how a receiver verifies \
        them.")]
    Create {
        /// Where events are posted to
        #[arg(long)]
        url: String,
        #[command(flatten)]
        options: EventRuleOptions,
    },
    /// Change a rule; whatever the options do not name stays as it is
    Update {
        /// Where events are posted to
        #[arg(long)]
        url: Option<String>,
        #[command(flatten)]
        options: EventRuleOptions,
        /// Send events again
        #[arg(long, conflicts_with = "disabled")]
        enabled: bool,
    },
    /// List the webhooks, and how many events are waiting for each
    List,
    /// Stop sending events to a webhook
    Delete {
        /// Name of the rule
        name: String,
    },
    /// Send a test event to a webhook now, and report the result
    Test {
        /// Name of the rule
        name: String,
    },
}

#[derive(Args, Clone, Debug)]
pub struct EventRuleOptions {
    /// Name of the rule
    name: String,
    /// Only events of these types, such as 'ECR Image Action'
    #[arg(long = "type", value_name = "TYPE", num_args = 1..)]
    types: Vec<String>,
    /// Only events of repositories whose names begin like this, such as shop/ or shop/*
    #[arg(long, value_name = "TEXT", num_args = 1..)]
    repositories: Vec<String>,
    /// Only image scan events with findings of these severities, such as HIGH
    #[arg(long, value_name = "SEVERITY", num_args = 1..)]
    severities: Vec<String>,
    /// File with the secret that signs deliveries; default: keep the rule's secret, or create one for a new rule
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Store the rule but send no events, until `flotilla events rule update --enabled`
    #[arg(long)]
    disabled: bool,
}

pub(crate) async fn run(command: EventsCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        EventsCommand::List(options) => tail::latest(&options, session).await,
        EventsCommand::Rule(EventRuleCommand::Create { url, options }) => create(url, options, session).await,
        EventsCommand::Rule(EventRuleCommand::Update { url, options, enabled }) => {
            repeat_on_conflict(|| update(url.clone(), options.clone(), enabled, session)).await
        }
        EventsCommand::Rule(EventRuleCommand::List) => {
            let listed = session.call::<ListEventRules>(&ListEventRulesInput {}).await?;
            Ok(session.report(&listed, || list(&listed, session.now)))
        }
        EventsCommand::Rule(EventRuleCommand::Delete { name }) => {
            let input = DeleteEventRuleInput { rule_name: name.clone() };
            let done = session.call::<DeleteEventRule>(&input).await?;
            Ok(session.report(&done, || format!("removed {}\n", plain(&name))))
        }
        EventsCommand::Rule(EventRuleCommand::Test { name }) => {
            let tested = session.call::<TestEventRule>(&TestEventRuleInput { rule_name: name.clone() }).await?;
            let mut report = session.report(&tested, || match tested.delivered {
                true => format!("{} accepted the event\n", plain(&name)),
                false => String::new(),
            });
            if !tested.delivered {
                let why = plain(tested.failure.as_deref().unwrap_or("no reason given"));
                report.outcome = Err(CliError::Outcome(format!("{} did not accept the event: {why}", plain(&name))));
            }
            Ok(report)
        }
    }
}

impl EventRuleOptions {
    /// Returns each filter's flag, its given values, and those of the `stored` rule.
    fn filters(&mut self, stored: EventRule) -> [(&'static str, &mut Vec<String>, Vec<String>); 3] {
        [
            ("--type", &mut self.types, stored.detail_types),
            ("--repositories", &mut self.repositories, stored.repository_prefixes),
            ("--severities", &mut self.severities, stored.severities),
        ]
    }
}

async fn find(name: &str, session: &Session) -> Result<Option<EventRule>, CliError> {
    let listed = session.call::<ListEventRules>(&ListEventRulesInput {}).await?;
    Ok(listed.event_rules.into_iter().find(|rule| rule.rule_name == name))
}

async fn create(url: String, mut options: EventRuleOptions, session: &Session) -> Result<Report, CliError> {
    // A caller may store rules without being allowed to list them.
    let Ok(Some(stored)) = find(&options.name, session).await else { return put(url, options, None, session).await };
    let mut lost = Vec::from_iter((!stored.enabled && !options.disabled).then(|| "--disabled".to_owned()));
    for (flag, given, earlier) in options.filters(stored) {
        if given.is_empty() && !earlier.is_empty() {
            lost.push(earlier.iter().fold(flag.to_owned(), |text, value| format!("{text} {}", shell_quote(value))));
        }
    }
    let mut report = put(url, options, None, session).await?;
    report.notes.push(match lost.join(" ").as_str() {
        "" => "the rule already existed, and is replaced".to_owned(),
        lost => {
            format!("{WARNING}the rule is replaced, and has lost {lost}; `flotilla events rule update` keeps options")
        }
    });
    Ok(report)
}

async fn update(
    url: Option<String>,
    mut options: EventRuleOptions,
    enabled: bool,
    session: &Session,
) -> Result<Report, CliError> {
    let Some(stored) = find(&options.name, session).await? else {
        return Err(CliError::Outcome(format!("there is no rule '{}'; see `flotilla events rule list`", options.name)));
    };
    let (url, version) = (url.unwrap_or_else(|| stored.url.clone()), stored.version);
    options.disabled |= !stored.enabled && !enabled;
    for (_, given, earlier) in options.filters(stored) {
        if given.is_empty() {
            *given = earlier;
        }
    }
    put(url, options, version, session).await
}

async fn put(
    url: String,
    add: EventRuleOptions,
    expected_version: Option<u64>,
    session: &Session,
) -> Result<Report, CliError> {
    let secret = add.secret_file.as_deref().map(read_file).transpose()?;
    let note = secret.as_deref().and_then(crate::access::secret::note_on_spaces);
    let input = PutEventRuleInput {
        rule_name: add.name,
        url,
        detail_types: add.types,
        repository_prefixes: add.repositories.iter().map(|text| text.trim_end_matches('*').to_owned()).collect(),
        severities: add.severities,
        expected_version,
        signing_secret: secret.map(Sensitive),
        enabled: add.disabled.then_some(false),
    };
    let put = session.call::<PutEventRule>(&input).await?;
    let mut report = session.report(&put, || {
        let secret = put.signing_secret.as_ref().map(|Sensitive(secret)| secret.clone());
        let has_secret = secret.is_some();
        let rule = put.event_rule.rule_name.clone();
        let mut text = facts([("rule", Some(rule)), ("secret", secret)]);
        if has_secret {
            text += "the secret is not shown again; the receiver checks signatures with it\n";
        }
        text
    });
    report.notes.extend(note);
    Ok(report)
}

fn list(listed: &ListEventRulesOutput, now: Timestamp) -> String {
    let some = |list: &[String]| if list.is_empty() { "all".to_owned() } else { list.join(", ") };
    table(
        ["RULE", "STATE", "TYPES", "REPOSITORIES", "WAITING", "URL", "AGE"],
        listed.event_rules.iter().map(|rule| {
            [
                rule.rule_name.clone(),
                if rule.enabled { "enabled" } else { "disabled" }.to_owned(),
                some(&rule.detail_types),
                some(&rule.repository_prefixes),
                rule.waiting.to_string(),
                rule.url.clone(),
                age(rule.created_at, now),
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

    #[tokio::test]
    async fn a_webhook_is_added_with_its_filters_and_its_secret_is_shown_once() {
        let made = r#"{"eventRule": {"ruleName": "ops", "enabled": true}, "signingSecret": "hush"}"#;
        let (none, again) = ((200, "{}"), (200, r#"{"eventRule": {"ruleName": "ops"}}"#));
        let node = FakeNode::start(&[none, (200, made), none, again, none]).await;
        let add = ["events", "rule", "add", "ops", "--url", "https://h.example"];
        let filters = ["--type", "ECR Image Action", "--repositories", "a/", "b/"];
        let report = execute_line(&node, &[&add[..], &filters].concat()).await.unwrap();
        assert_eq!(
            report.text,
            "rule    ops\nsecret  hush\nthe secret is not shown again; the receiver checks signatures with it\n"
        );
        let report = execute_line(&node, &add).await.unwrap();
        assert_eq!(report.text, "rule  ops\n");
        let body = r#"{"ruleName":"ops","url":"https://h.example","detailTypes":["ECR Image Action"],"repositoryPrefixes":["a/","b/"]}"#;
        assert_eq!(calls(&node)[1], ("PutEventRule".to_owned(), body.to_owned()));
        let wrong = execute_line(&node, &[&add[..], &["--type", "pushes"]].concat()).await.unwrap_err();
        assert!(wrong.code() == 2 && wrong.to_string().contains("ECR Image Action"), "{wrong}");
    }

    #[tokio::test]
    async fn an_update_keeps_the_options_that_a_repeated_create_reports_as_lost() {
        let listed = r#"{"eventRules": [{"ruleName": "ops", "url": "https://h", "repositoryPrefixes": ["a/"]}]}"#;
        let node = FakeNode::answering(move |_| Some((200, listed.to_owned()))).await;
        let run = async |line: &str| execute_line(&node, &Vec::from_iter(line.split(' '))).await;
        let kept = r#"{"ruleName":"ops","url":"https://h","repositoryPrefixes":["a/"]"#;
        for (flag, rest) in [("--severities=HIGH", r#","severities":["HIGH"],"enabled":false}"#), ("--enabled", "}")] {
            run(&format!("events rule update ops {flag}")).await.unwrap();
            assert_eq!(calls(&node).pop().unwrap().1, format!("{kept}{rest}"));
        }
        assert_eq!(run("events rule update other").await.unwrap_err().code(), 1);
        let notes = run("events rule create ops --url https://h").await.unwrap().notes;
        assert!(notes[0].contains("has lost --disabled --repositories a/;"), "{notes:?}");
    }

    #[tokio::test]
    async fn webhooks_are_listed_and_tested() {
        let listed = r#"{"eventRules": [{"ruleName": "ops", "url": "https://h", "enabled": true, "waiting": 3,
            "repositoryPrefixes": ["a/"], "createdAt": 9e12}]}"#;
        let failed = r#"{"delivered": false, "failure": "the receiver answered 500"}"#;
        let node = FakeNode::start(&[(200, listed), (200, r#"{"delivered": true}"#), (200, failed)]).await;
        let report = execute_line(&node, &["events", "rule", "list"]).await.unwrap();
        assert_eq!(
            report.text,
            "RULE  STATE    TYPES  REPOSITORIES  WAITING  URL        AGE\n\
             ops   enabled  all    a/            3        https://h  0s\n"
        );
        let report = execute_line(&node, &["events", "rule", "test", "ops"]).await.unwrap();
        assert_eq!((report.text.as_str(), report.outcome.is_ok()), ("ops accepted the event\n", true));
        let report = execute_line(&node, &["events", "rule", "test", "ops"]).await.unwrap();
        assert!(report.outcome.unwrap_err().to_string().ends_with("the receiver answered 500"));
    }
}
