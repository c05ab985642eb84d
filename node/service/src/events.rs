//! Lists recent image events, and manages the rules that send them to webhooks. A job on the leader does the delivery.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{Secret, causes};
use flotilla_registry::{
    Encrypted, Refusal,
    document::{DocumentId, DocumentRecord, DocumentType},
    event::{CONNECTION_PURPOSE, Envelope, EventKind, EventPattern, EventRule, WEBHOOK_PURPOSE},
};
use flotilla_runtime::{Clock, Entropy, Published};
use flotilla_state::{Op, View};
use flotilla_storage::Keyring;
use flotilla_upstream::{WebhookAuth, Webhooks};

use crate::{Parts, Permit, PolicyEngine, Proposer, ServiceError, Visibility, scans::READ_FINDINGS};

/// Maximum attempts to change a rule that is being changed concurrently.
const MAX_ATTEMPTS: u32 = 8;
/// Maximum number of events that one listing reads in search of those that its caller may see.
const MAX_SCANNED: usize = 5_000;

pub struct Events {
    clock: Clock,
    entropy: Entropy,
    view: Published<View>,
    keyring: Arc<Keyring>,
    webhooks: Webhooks,
    policy: Arc<PolicyEngine>,
    proposer: Proposer,
}

/// The requested settings of an event rule.
#[derive(Clone, Debug, Default)]
pub struct EventRuleOptions {
    pub name: String,
    pub detail_types: Vec<String>,
    pub repository_prefixes: Vec<String>,
    pub severities: Vec<String>,
    pub url: String,
    /// The webhook's signing secret. `None` keeps the existing secret, or generates one for a new rule.
    pub secret: Option<Secret>,
    pub enabled: bool,
    /// The revision that the stored rule must have. Any other gives `Refused(Moved)`.
    pub expect_revision: Option<u64>,
}

/// An event rule and the number of events that it has not processed yet.
#[derive(Clone, Debug)]
pub struct EventRuleView {
    pub record: DocumentRecord,
    pub rule: EventRule,
    pub waiting: u64,
}

/// One page of events, oldest first.
#[derive(Clone, Debug, Default)]
pub struct EventPage {
    pub events: Vec<(u64, Envelope)>,
    /// The number of the first event on the next page.
    pub next: u64,
    /// Number of requested events that are missing from this page, because the bounded event log has already discarded
    /// them.
    pub missed: u64,
}

impl Events {
    pub(crate) fn new(parts: &Parts, policy: Arc<PolicyEngine>, proposer: Proposer) -> Self {
        Self {
            clock: parts.host.clock.clone(),
            entropy: parts.host.entropy.clone(),
            view: parts.view.clone(),
            keyring: parts.keyring.clone(),
            webhooks: parts.upstreams.webhooks(),
            policy,
            proposer,
        }
    }

    /// Creates or replaces an event rule. If the rule has no webhook secret, one is generated and returned. It cannot
    /// be retrieved later.
    ///
    /// # Errors
    /// - `Invalid` if events may not be sent to the URL.
    /// - `Refused(Limit)` if the rule is new and there are already too many.
    pub async fn put_rule(
        &self,
        permit: Permit<'_>,
        options: EventRuleOptions,
    ) -> Result<(EventRuleView, Option<Secret>), ServiceError> {
        self.check_url("url", &options.url)?;
        if options.expect_revision.is_some() {
            self.proposer.barrier().await?;
        }
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.record(&options.name);
            let stored_secret = stored.as_ref().and_then(|(_, rule)| rule.secret.clone());
            let (encrypted, generated) = match (&options.secret, stored_secret) {
                (Some(secret), _) => (self.keyring.encrypt(WEBHOOK_PURPOSE, secret.expose()), None),
                (None, Some(encrypted)) => (encrypted, None),
                (None, None) => {
                    let secret = Secret::from(hex::encode(self.entropy.bytes::<32>()));
                    (self.keyring.encrypt(WEBHOOK_PURPOSE, secret.expose()), Some(secret))
                }
            };
            let rule = EventRule {
                name: options.name.clone(),
                detail_types: options.detail_types.clone(),
                repository_prefixes: options.repository_prefixes.clone(),
                severities: options.severities.clone(),
                url: options.url.clone(),
                secret: Some(encrypted),
                enabled: options.enabled,
            };
            let expect_revision = stored.map_or(0, |(record, _)| record.revision);
            if options.expect_revision.is_some_and(|expected| expected != expect_revision) {
                break;
            }
            let op = Op::PutDocument { expect_revision, document: Box::new(rule.into()) };
            match self.proposer.propose_without_key(permit, op).await {
                Ok(_) => return Ok((self.rule_view(&options.name)?, generated)),
                Err(ServiceError::Refused(Refusal::Moved | Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {
                    self.proposer.barrier().await?;
                }
                Err(error) => return Err(error),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Checks that events may be sent to `url`, which the caller gave as `member`.
    ///
    /// # Errors
    /// `Invalid` if they may not.
    pub fn check_url(&self, member: &'static str, url: &str) -> Result<(), ServiceError> {
        self.webhooks.check(url).map_err(|error| ServiceError::Invalid { member, why: causes(&error) })
    }

    /// Checks that every node can apply a pattern, because any of them may come to deliver its rule's events.
    ///
    /// # Errors
    /// `NotNow` if the pattern needs a level that the cluster has not reached.
    pub fn check_pattern(&self, pattern: &EventPattern) -> Result<(), ServiceError> {
        if pattern.has_cidr_or_escapes() && !self.view.load().meta.knows_remotes() {
            let why = "patterns can have \"cidr\" and escaped wildcards from level 15 on: upgrade all nodes, and see \
                `flotilla upgrade status`";
            return Err(ServiceError::NotNow(why.into()));
        }
        Ok(())
    }

    /// Encrypts the value of the header with which an EventBridge connection authenticates its deliveries.
    pub fn encrypt_header(&self, _: Permit<'_>, value: &Secret) -> Encrypted {
        self.keyring.encrypt(CONNECTION_PURPOSE, value.expose())
    }

    /// Deletes an event rule, which stops the deliveries to its webhook.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if there is no rule with this name.
    pub async fn delete_rule(&self, permit: Permit<'_>, name: &str) -> Result<(), ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            let expect_revision = self.existing(name).await?.0.revision;
            let op = Op::DeleteDocument { id: DocumentId::of::<EventRule>(name), expect_revision };
            match self.proposer.propose(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved)) => {
                    self.proposer.barrier().await?;
                }
                done => return done.map(|_| ()),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Lists all event rules, ordered by name.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn rules(&self, _: Permit<'_>) -> Result<Vec<EventRuleView>, ServiceError> {
        let view = self.view.load();
        view.documents.all::<EventRule>().map(|(record, rule)| rule_view(&view, record, rule)).collect()
    }

    /// Sends a test event from this node to the rule's webhook, without retries. The inner result says whether it was
    /// delivered.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the rule does not exist, and `Decrypt` if its signing secret cannot be decrypted.
    pub async fn test_rule(&self, _: Permit<'_>, name: &str) -> Result<Result<(), String>, ServiceError> {
        let (_, rule) = self.existing(name).await?;
        let open = |encrypted| self.keyring.decrypt(WEBHOOK_PURPOSE, encrypted);
        let secret = rule.secret.as_ref().map(open).transpose();
        let secret = secret.map_err(|error| ServiceError::Decrypt(error.to_string()))?;
        let envelope = Envelope::test(&self.view.load().registrar(), name, self.clock.now());
        let body = serde_json::to_vec(&envelope).map_err(|_| ServiceError::Unexpected("serializing an event"))?;
        let auth = secret.map_or(WebhookAuth::None, WebhookAuth::Signature);
        let sent = self.webhooks.post(&rule.url, &auth, &envelope.id, Bytes::from(body)).await;
        Ok(sent.map_err(|error| causes(&error)))
    }

    /// Lists at most `limit` events starting at number `from`, or the latest events if `from` is `None`. Leaves
    /// out the repositories that the caller is denied, and the findings that the caller may not read.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn list_events(&self, permit: Permit<'_>, from: Option<u64>, limit: usize) -> Result<EventPage, ServiceError> {
        let (view, authorizer) = (self.view.load(), self.policy.authorizer(permit.caller())?);
        let (range, visibility) = (view.events, Visibility::new(&self.policy, permit)?);
        let is_shown = |what: &EventKind| -> Result<bool, ServiceError> {
            Ok(match what {
                EventKind::Finding(finding) | EventKind::FindingGroup(finding, _) => {
                    let repository = view.tables().repository(&finding.repository)?;
                    visibility.shows(&finding.repository)
                        && repository.map_or(Ok(false), |it| authorizer.is_allowed(READ_FINDINGS, &it))?
                }
                EventKind::Block { what, .. } => visibility.shows_image(what),
                other => other.repository().is_none_or(|repository| visibility.shows(repository)),
            })
        };
        // Nearly always, the caller may see the first events that are read.
        let (mut page, mut shown) = (EventPage::default(), Vec::new());
        for count in [limit, MAX_SCANNED.max(limit)] {
            let latest = range.next.saturating_sub(count as u64).max(range.first);
            // `from` may lie beyond the last event, because restoring a backup resets the numbering.
            let wanted = from.map_or(latest, |from| from.min(range.next));
            let first = wanted.max(range.first);
            let stored = view.tables().events(first, count)?;
            let is_exhausted = stored.len() < count;
            page.missed = stored.first().map_or(first, |(number, _)| *number).saturating_sub(wanted);
            page.next = first;
            shown.clear();
            for (number, event) in stored {
                if from.is_some() && shown.len() == limit {
                    break;
                }
                page.next = number.saturating_add(1);
                if is_shown(&event.what)? {
                    shown.push((number, event));
                }
            }
            if is_exhausted || shown.len() >= limit {
                break;
            }
        }
        let (registrar, latest) = (view.registrar(), &shown[shown.len().saturating_sub(limit)..]);
        page.events =
            latest.iter().map(|(number, event)| (*number, Envelope::of(&registrar, *number, event))).collect();
        Ok(page)
    }

    fn record(&self, name: &str) -> Option<(DocumentRecord, EventRule)> {
        let view = self.view.load();
        let record = view.documents.record(&DocumentId::of::<EventRule>(name))?;
        Some(((**record).clone(), EventRule::of(&record.document)?.clone()))
    }

    /// Finds an event rule. Before reporting it as missing, this node catches up with the leader, because the rule may
    /// have just been created (invariant 13 in `docs/invariants.md`).
    async fn existing(&self, name: &str) -> Result<(DocumentRecord, EventRule), ServiceError> {
        if let Some(stored) = self.record(name) {
            return Ok(stored);
        }
        self.proposer.barrier().await?;
        self.record(name).ok_or_else(|| Refusal::NoDocument(DocumentId::of::<EventRule>(name)).into())
    }

    fn rule_view(&self, name: &str) -> Result<EventRuleView, ServiceError> {
        let (record, rule) = self.record(name).ok_or(ServiceError::Unexpected("PutDocument"))?;
        rule_view(&self.view.load(), &record, &rule)
    }
}

fn rule_view(view: &View, record: &DocumentRecord, rule: &EventRule) -> Result<EventRuleView, ServiceError> {
    let position = view.tables().event_position(&rule.name)?.unwrap_or_default();
    let waiting = view.events.next.saturating_sub(position.max(view.events.first));
    Ok(EventRuleView { record: record.clone(), rule: rule.clone(), waiting })
}
