//! The calls that one step of a migration makes at the source and here, and the notes that it leaves.

use std::{net::Ipv4Addr, time::Duration};

use flotilla_aws::{
    ErrorCode, Operation,
    ecr::{DescribeRepositoryCreationTemplates, DescribeRepositoryCreationTemplatesInput},
    flotilla::{MigrationMode, MigrationNote, MigrationNoteKind},
    json,
};
use flotilla_base::causes;
use flotilla_registry::{Prefix, Quota, upstream::EcrHost};
use flotilla_server::{AppState, RequestContext};
use flotilla_service::{Brought, ServiceError, SettingsJob};
use flotilla_upstream::{EcrCallError, UpstreamError};

use crate::aws::{self, AwsError, Handle};

/// Maximum number of pages in the source's list of templates or cache rules.
const MAX_PAGES: usize = 100;
/// Maximum number of templates or cache rules in a source.
const MAX_LISTED: usize = 10_000;
/// Number of attempts at a call that this cluster asks to repeat, as it does during an election.
const ATTEMPTS: usize = 4;
const MAX_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Step<'a> {
    pub(super) app: &'a AppState,
    pub(super) job: &'a SettingsJob,
    pub(super) brought: Brought,
    context: RequestContext,
}

/// The reason why a setting here is not the source's.
pub(super) struct Problem {
    kind: MigrationNoteKind,
    pub(super) text: String,
    /// Whether the source denies the read.
    pub(super) is_denial: bool,
    throttled: Option<Box<UpstreamError>>,
}

impl Problem {
    /// Describes a problem that another run would have too.
    pub(super) fn lasting(text: impl Into<String>) -> Self {
        Self { kind: MigrationNoteKind::NotBrought, text: text.into(), is_denial: false, throttled: None }
    }

    pub(super) fn failure(text: impl Into<String>) -> Self {
        Self::lasting(text).into_failure()
    }

    pub(super) fn into_failure(self) -> Self {
        Self { kind: MigrationNoteKind::Failure, ..self }
    }

    pub(super) fn into_lasting(self) -> Self {
        Self { kind: MigrationNoteKind::NotBrought, ..self }
    }
}

impl From<AwsError> for Problem {
    fn from(error: AwsError) -> Self {
        let text = format!("this registry answers: {}", error.message());
        let may_pass = error.retry_after().is_some() || error.code() == ErrorCode::SERVER;
        if may_pass { Self::failure(text) } else { Self::lasting(text) }
    }
}

impl<'a> Step<'a> {
    pub(super) fn new(app: &'a AppState, job: &'a SettingsJob) -> Self {
        let client = job.caller.source_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let context = RequestContext::in_process(client, job.caller.private, job.caller.request);
        Self { app, job, brought: Brought::default(), context }
    }

    pub(super) fn note(&mut self, subject: &str, setting: &str, Problem { kind, text, throttled, .. }: Problem) {
        if let Some(error) = throttled {
            self.brought.throttled = Some(*error);
        }
        let reason = if setting.is_empty() { text } else { format!("{setting}: {text}") };
        self.brought.notes.push(MigrationNote { kind, subject: subject.to_owned(), reason });
    }

    pub(super) fn note_if_failed(&mut self, subject: &str, setting: &str, result: Result<(), Problem>) {
        if let Err(problem) = result {
            self.note(subject, setting, problem);
        }
    }

    /// Describes a setting that is another one here. Only a comparison counts that against its result, because the
    /// operator may have chosen it.
    pub(super) fn differs(&self, text: impl Into<String>) -> Problem {
        match self.job.mode {
            MigrationMode::Compare => Problem { kind: MigrationNoteKind::Difference, ..Problem::lasting(text) },
            MigrationMode::Copy | MigrationMode::DryRun => Problem::lasting(text),
        }
    }

    pub(super) fn service_problem(&self, error: &ServiceError) -> Problem {
        AwsError::from_service(error, &self.app.account_id()).into()
    }

    /// Reads a setting of the source. Returns `None` if the source has none.
    pub(super) async fn there<O: Operation>(&self, input: &O::Input) -> Result<Option<O::Output>, Problem> {
        // The client is fetched for each call, because the secret may be rotated during a run.
        let source = self.job.origins.source(&self.job.host, &self.job.login);
        let source = source.map_err(|error| Problem::failure(error.to_string()))?;
        match source.ecr::<O>(input).await {
            Ok(output) => Ok(Some(output)),
            Err(EcrCallError::Refused { code, .. }) if means_absent(&code) => Ok(None),
            Err(error) => Err(self.unreadable(O::NAME, &error)),
        }
    }

    fn unreadable(&self, operation: &str, error: &EcrCallError) -> Problem {
        match error {
            EcrCallError::Refused { code, .. } if code.starts_with("AccessDenied") => {
                let problem = Problem::lasting(format!("the source denies ecr:{operation} to the credential"));
                Problem { is_denial: true, ..self.unchecked(problem) }
            }
            EcrCallError::Upstream(pause @ (UpstreamError::Throttled { .. } | UpstreamError::Busy { .. })) => {
                Problem { throttled: Some(Box::new(pause.clone())), ..Problem::failure(pause.to_string()) }
            }
            _ => Problem::failure(format!("ecr:{operation} failed at the source: {}", causes(error))),
        }
    }

    /// Makes a failed read count against a comparison, which must not pass for what it has not seen.
    fn unchecked(&self, problem: Problem) -> Problem {
        if self.job.mode == MigrationMode::Compare { problem.into_failure() } else { problem }
    }

    /// Checks that the credential is not of another account than the source. The calls about a whole registry cannot
    /// name an account, and would describe the credential's own.
    pub(super) async fn check_own_registry(&self) -> Result<(), Problem> {
        let host = &self.job.host;
        if EcrHost::parse(host).is_none() {
            return Ok(());
        }
        let templates = DescribeRepositoryCreationTemplatesInput { max_results: Some(1), ..Default::default() };
        let account = match self.there::<DescribeRepositoryCreationTemplates>(&templates).await {
            Ok(answer) => answer.map(|it| it.registry_id),
            // No template is brought then, and the other settings get only notes.
            Err(problem) if problem.is_denial => None,
            Err(problem) => return Err(problem),
        };
        match account.filter(|account| !host.starts_with(account.as_str())) {
            Some(_) => Err(self.unchecked(Problem::lasting("a credential of another account cannot read them"))),
            None => Ok(()),
        }
    }

    /// Reads all pages of one of the source's lists. `page` returns a page's items and the next page's token.
    pub(super) async fn list_there<O: Operation, T>(
        &self,
        input: impl Fn(Option<String>) -> O::Input,
        page: impl Fn(O::Output) -> (Vec<T>, Option<String>),
    ) -> Result<Vec<T>, Problem> {
        let (mut all, mut token) = (Vec::new(), None);
        for _ in 0..MAX_PAGES {
            let (items, next) = self.there::<O>(&input(token)).await?.map(&page).unwrap_or_default();
            all.extend(items);
            token = next.filter(|next| !next.is_empty());
            if all.len() > MAX_LISTED {
                break;
            } else if token.is_none() {
                return Ok(all);
            }
        }
        Err(Problem::failure(format!("the source's answer to ecr:{} is too long", O::NAME)))
    }

    /// Reads a setting of this registry. Returns `None` if it has none.
    pub(super) async fn here<O: Operation>(&self, input: &O::Input) -> Result<Option<O::Output>, Problem> {
        match self.call(O::NAME, &json::encode(input)).await {
            Ok(output) => json::decode(&output).map(Some).map_err(|error| Problem::failure(error.to_string())),
            Err(error) if means_absent(error.code().0) => Ok(None),
            Err(error) => Err(self.unchecked(error.into())),
        }
    }

    /// Makes a setting that is absent, and counts it. A dry run checks the input and the permission instead, and a
    /// comparison reports the absence.
    pub(super) async fn make<O: Handle>(&mut self, input: &O::Input) -> Result<(), Problem> {
        self.make_within::<O>(None, input).await
    }

    /// Like [`Step::make`], for a setting whose name counts against a quota.
    pub(super) async fn make_within<O: Handle>(
        &mut self,
        quota: Option<(Quota, &str)>,
        input: &O::Input,
    ) -> Result<(), Problem> {
        O::check(input).map_err(AwsError::from)?;
        match self.job.mode {
            MigrationMode::Compare => return Err(self.differs("it is missing here")),
            MigrationMode::DryRun => {
                let demand = aws::demand_of::<O>(input).map_err(AwsError::from)?;
                self.app.services.access.try_out(&self.job.caller, &demand).map_err(|it| self.service_problem(&it))?;
                if let Some((quota, name)) = quota {
                    self.job.planned.add(&self.job.view.load(), quota, name).map_err(|it| self.service_problem(&it))?;
                }
            }
            MigrationMode::Copy => match self.call(O::NAME, &json::encode(input)).await {
                // An earlier attempt, or an earlier leader, has made it in the meantime.
                Err(error) if error.code().0.ends_with("AlreadyExistsException") => return Ok(()),
                result => drop(result?),
            },
        }
        self.brought.settings += 1;
        Ok(())
    }

    async fn call(&self, operation: &str, input: &[u8]) -> Result<Vec<u8>, AwsError> {
        let (service, mut attempts) = (flotilla_aws::Service::Ecr, 1);
        loop {
            let result = aws::call(self.app, &self.context, &self.job.caller, service, operation, input).await;
            match result.as_ref().err().and_then(AwsError::retry_after) {
                Some(pause) if attempts < ATTEMPTS => tokio::time::sleep(pause.min(MAX_PAUSE)).await,
                _ => return result,
            }
            attempts += 1;
        }
    }

    /// Returns whether the migration's filters select the prefix as a whole, rather than some names below it.
    pub(super) fn selects(&self, prefix: &Prefix) -> bool {
        // No pattern matches `%` except with a wildcard.
        (self.job.selects)(&format!("{}%/%", prefix.beginning()))
    }

    /// Maps a prefix of the source to this registry. `ROOT` becomes the target prefix.
    pub(super) fn target_prefix(&self, prefix: &Prefix) -> Result<Prefix, Problem> {
        let text = match (&self.job.prefix, prefix) {
            (None, _) => return Ok(prefix.clone()),
            (Some(target), Prefix::Root) => target.clone(),
            (Some(target), Prefix::Below(name)) => format!("{target}/{name}"),
        };
        text.parse().map_err(|_| Problem::lasting("its prefix is too long below the target prefix"))
    }

    /// Notes how many templates or cache rules the filters have left out.
    pub(super) fn note_unselected(&mut self, subject: &str, count: usize) {
        if count > 0 {
            let text = format!("{count} left out, because the migration does not select their prefixes as a whole");
            self.note(subject, "", Problem::lasting(text));
        }
    }
}

/// Returns whether an error code says that there is no such setting. A region that lacks an operation has none either.
fn means_absent(code: &str) -> bool {
    code.ends_with("NotFoundException") || code == ErrorCode::UNKNOWN_OPERATION.0
}
