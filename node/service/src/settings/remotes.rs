//! Manages remotes: the other registries that stand for destinations of replication rules.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_registry::{
    Refusal,
    document::{Destination, Document, Documents, Login, Remote, Replication},
    secret, upstream,
};
use flotilla_runtime::Published;
use flotilla_state::View;
use flotilla_transfer::Origins;

use super::rules::probe;
use crate::{Configuration, Parts, Permit, Rules, ServiceError};

pub struct Remotes {
    view: Published<View>,
    origins: Arc<Origins>,
    rules: Arc<Rules>,
    configuration: Configuration,
}

/// A request to store a remote. For an existing remote, `None` keeps the stored value.
#[derive(Clone, Debug)]
pub struct NewRemote {
    pub name: String,
    pub host: String,
    pub account_id: Option<String>,
    pub region: Option<String>,
    pub prefix: Option<String>,
    pub login: Login,
}

/// A remote, and the number of replication rules that name it.
#[derive(Clone, Debug)]
pub struct RemoteView {
    pub remote: Remote,
    pub rules: u64,
}

impl Remotes {
    pub(crate) fn new(parts: &Parts, rules: Arc<Rules>, configuration: Configuration) -> Self {
        Self { view: parts.view.clone(), origins: parts.origins.clone(), rules, configuration }
    }

    /// Creates a remote, or replaces its login. Nothing else can change, because the records of the images that were
    /// sent hold only for one place.
    ///
    /// # Errors
    /// - `Invalid` for a host that is not allowed, this cluster's own account, or a secret that serves for reading.
    /// - `Denied` for a secret that the caller may not read, or a role that the caller may not pass.
    /// - `Refused` if another remote has the destination, or the secret is missing or belongs to another host.
    pub async fn put(&self, permit: Permit<'_>, new: NewRemote) -> Result<RemoteView, ServiceError> {
        if !self.view.load().meta.knows_remotes() {
            return Err(Refusal::TooEarly.into());
        }
        let (host, login) = self.rules.check_writing_login(permit.caller(), &new.host, new.login.clone()).await?;
        let change = |stored: Option<Remote>| {
            let remote = Remote {
                name: new.name.clone(),
                host: host.clone(),
                destination: destination(&self.view.load(), &host, &new, stored.as_ref())?,
                prefix: new.prefix.clone().or_else(|| stored.as_ref()?.prefix.clone()),
                login: login.clone(),
                by: permit.caller().requester(),
            };
            stored.map_or(Ok(()), |stored| check_same_place(&stored, &remote)).map(|()| remote)
        };
        match self.configuration.update::<Remote, ServiceError>(permit, &new.name, &change).await {
            Ok(record) => match record.document {
                Document::Remote(remote) => Ok(self.with_rules(remote)),
                _ => Err(ServiceError::Unexpected("PutRemote")),
            },
            Err(ServiceError::Refused(Refusal::SecretPinned { secret, host }))
                if secret::written_host(&host).is_none() =>
            {
                let why = format!(
                    "secret '{secret}' is for reading from '{host}' with a cache rule or a migration, and a remote \
                     needs a secret of its own"
                );
                Err(ServiceError::Invalid { member: "credentialArn", why })
            }
            Err(error) => Err(error),
        }
    }

    pub fn list(&self, permit: Permit<'_>) -> Vec<RemoteView> {
        let remotes = self.configuration.list::<Remote>(permit, None, usize::MAX);
        remotes.into_iter().map(|remote| self.with_rules(remote)).collect()
    }

    /// Removes a remote. Its secret stays pinned.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if there is no such remote.
    pub async fn delete(&self, permit: Permit<'_>, name: &str) -> Result<RemoteView, ServiceError> {
        Ok(self.with_rules(self.configuration.delete(permit, name).await?))
    }

    /// Signs in to a remote. A failed result names the step and the cause.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if there is no such remote.
    pub async fn check(
        &self,
        permit: Permit<'_>,
        name: &str,
    ) -> Result<(RemoteView, Result<(), String>), ServiceError> {
        let remote: Remote = self.configuration.find(permit, name).await?;
        let result = match self.origins.remote(&remote) {
            Ok(writer) => writer.probe().await.map(drop).map_err(|error| probe::describe(&error)),
            Err(error) => Err(probe::describe_credential(&error)),
        };
        Ok((self.with_rules(remote), result))
    }

    /// Returns each destination of another account that has no remote, with a sentence that says what to do.
    pub fn unserved(&self, _: Permit<'_>) -> Vec<(Destination, String)> {
        let view = self.view.load();
        let advise = |to: &Destination| (to.clone(), advice(&view.documents, to));
        unserved_destinations(&view).into_iter().map(advise).collect()
    }

    fn with_rules(&self, remote: Remote) -> RemoteView {
        let view = self.view.load();
        let rules = view.documents.only::<Replication>().into_iter().flat_map(|replication| &replication.rules);
        RemoteView {
            rules: rules.filter(|rule| rule.destinations.contains(&remote.destination)).count() as u64,
            remote,
        }
    }
}

/// Returns the destinations of other accounts that the rules name and no remote stands for.
pub fn unserved_destinations(view: &View) -> BTreeSet<&Destination> {
    let rules = view.documents.only::<Replication>().into_iter().flat_map(|replication| &replication.rules);
    let named = rules.flat_map(|rule| &rule.destinations);
    named.filter(|to| to.account_id != view.settings.account_id && view.documents.remote_for(to).is_none()).collect()
}

/// Says how to serve `to`. A remote of the same account in another region does not serve it, because at ECR each
/// region is a registry of its own.
fn advice(documents: &Documents, to: &Destination) -> String {
    let Destination { account_id, region } = to;
    let add = format!("`flotilla remote create NAME HOST --account {account_id} --region {region}`");
    let start = format!("a replication rule names account {account_id} in {region}, but nothing is sent there");
    match documents.all::<Remote>().find(|(_, remote)| remote.destination.account_id == *account_id) {
        Some((_, Remote { name, destination, .. })) => format!(
            "{start}: remote '{name}' stands for that account in {0}, so name {0} in the rule, or run {add}",
            destination.region
        ),
        None => format!("{start}: name the registry that stands for it with {add}"),
    }
}

/// Determines the account and region for which a remote stands.
fn destination(view: &View, host: &str, new: &NewRemote, stored: Option<&Remote>) -> Result<Destination, ServiceError> {
    let invalid = |member, why: String| ServiceError::Invalid { member, why };
    let of_ecr = upstream::EcrHost::parse(host).zip(host.split('.').next());
    let (ecr_region, ecr_account) = of_ecr.map(|(ecr, account)| (ecr.region, account)).unzip();
    let agreed = |member, given: &Option<String>, implied: Option<&str>| match (given.as_deref(), implied) {
        (Some(given), Some(implied)) if given != implied => {
            Err(invalid(member, format!("must be absent or {implied}, which the host names")))
        }
        (given, implied) => Ok(given.or(implied).map(str::to_owned)),
    };
    let stored = stored.map(|stored| &stored.destination);
    let account_id = agreed("registryId", &new.account_id, ecr_account)?.or_else(|| Some(stored?.account_id.clone()));
    let account_id = account_id.ok_or_else(|| {
        let why = "must be given (--account): it is the other cluster's account, or any 12 digits for a registry \
                   that has none";
        invalid("registryId", why.to_owned())
    })?;
    if account_id == view.settings.account_id {
        let why = format!("must not be this cluster's own account {account_id}: the other registry needs another one");
        return Err(invalid("registryId", why));
    }
    let region = agreed("region", &new.region, ecr_region)?.or_else(|| Some(stored?.region.clone()));
    let named: Vec<_> = unserved_destinations(view).into_iter().filter(|to| to.account_id == account_id).collect();
    let region = match (region, named.as_slice()) {
        (Some(region), _) => region,
        (None, []) => view.settings.home_region.clone(),
        (None, [only]) => only.region.clone(),
        (None, _) => return Err(invalid("region", "must be given, because rules name the account in several".into())),
    };
    Ok(Destination { region, account_id })
}

fn check_same_place(stored: &Remote, new: &Remote) -> Result<(), ServiceError> {
    if (&stored.host, &stored.prefix, &stored.destination) == (&new.host, &new.prefix, &new.destination) {
        return Ok(());
    }
    let Remote { name, host, prefix, destination: Destination { account_id, region }, .. } = stored;
    let path = prefix.as_ref().map(|prefix| format!("/{prefix}")).unwrap_or_default();
    let why = format!(
        "remote '{name}' is {host}{path} for account {account_id} in {region}, and only its credential can change: \
         remove it first"
    );
    Err(ServiceError::Invalid { member: "name", why })
}
