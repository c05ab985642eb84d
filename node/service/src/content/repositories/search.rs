//! Searches and sorts repositories. The summaries in memory yield *candidates* in the wanted order, and only those are
//! read from the store and checked against the policies.

use std::{cmp::Reverse, collections::HashMap};

use flotilla_base::{ByteLen, Timestamp, store::StoreError};
use flotilla_oci::Name;
use flotilla_registry::{Prefix, Refusal, Repository, access::Action, document::ScanType};
use flotilla_state::{RepositorySummary, View, WorstFinding};

use super::{MAX_SCANNED, Repositories};
use crate::{
    Authorizer, Permit, Reach, ServiceError, Within,
    scans::{READ_FINDINGS, scan_type},
};

/// Number of names that are taken from the view at a time.
const PAGE_SIZE: usize = 1_000;

/// Maximum number of names that one call examines in name order. The other orders must examine all names.
const MAX_NAMES: usize = 200_000;

const SEE: Action = Action("ecr:DescribeRepositories");
const READ_IMAGES: Action = Action("ecr:DescribeImages");
const READ_PULLS: Action = Action("flotilla:ListPulls");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositorySort {
    Name,
    Size,
    Pulls,
    LastPull,
    WorstFinding,
}

/// A place in a sorted list: the figure as a number, highest first, and then the name.
pub type ListPosition = (Reverse<u64>, Name);

#[derive(Clone, Debug)]
pub struct RepositoryQuery {
    /// A part of the name, in any case.
    pub text: String,
    pub prefix: Prefix,
    pub sort: RepositorySort,
    pub after: Option<ListPosition>,
    pub limit: usize,
    /// Whether the caller may read the metrics of the whole registry, which have the pulls of every repository.
    pub reads_metrics: bool,
}

/// A repository with the figures that the caller may read. Below level 14, only `pulls` is known.
#[derive(Clone, Debug)]
pub struct ListedRepository {
    pub repository: Repository,
    pub size: Option<ByteLen>,
    pub last_pulled_at: Option<Timestamp>,
    pub pulls: Option<u64>,
    pub worst_finding: Option<(WorstFinding, ScanType)>,
}

impl Repositories {
    /// Like [`Repositories::list`], but lists only the repositories whose name contains `text`, in any case.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn search(
        &self,
        permit: Permit<'_>,
        text: &str,
        after: Option<Name>,
        limit: usize,
    ) -> Result<(Vec<Repository>, Option<Name>), ServiceError> {
        let (text, after) = (text.to_owned(), after.map(|name| (Reverse(0), name)));
        let (prefix, sort) = (Prefix::Root, RepositorySort::Name);
        let query = RepositoryQuery { text, prefix, sort, after, limit, reads_metrics: false };
        let (found, next) = self.run_search(permit, query, |_, repository| Ok(repository)).await?;
        Ok((found, next.map(|(_, name)| name)))
    }

    /// Returns a page of repositories with their figures, and the position after which the next page starts. Sorting by
    /// a figure leaves out the repositories whose figure the caller may not read, because their place would reveal it.
    ///
    /// # Errors
    /// `Refused(TooEarly)` if the state does not have the figure to sort by yet.
    pub async fn summaries(
        &self,
        permit: Permit<'_>,
        query: RepositoryQuery,
    ) -> Result<(Vec<ListedRepository>, Option<ListPosition>), ServiceError> {
        if !self.view.load().meta.knows_teams() && !matches!(query.sort, RepositorySort::Name | RepositorySort::Pulls) {
            return Err(Refusal::TooEarly.into());
        }
        self.run_search(permit, query, |search, repository| search.with_figures(repository)).await
    }

    async fn run_search<T: Send + 'static>(
        &self,
        permit: Permit<'_>,
        mut query: RepositoryQuery,
        describe: fn(&Search<'_>, Repository) -> Result<T, StoreError>,
    ) -> Result<(Vec<T>, Option<ListPosition>), ServiceError> {
        let (view, policy, permit, now) =
            (self.view.load(), self.policy.clone(), permit.into_owned(), self.clock.now());
        // Names have no capital letters.
        query.text.make_ascii_lowercase();
        let run = move || -> Result<_, StoreError> {
            let permit = permit.as_permit();
            let authorizer = policy.authorizer(permit.caller())?;
            let mut search = Search::new(&view, &authorizer, &query, now);
            let next = if query.sort == RepositorySort::Name { search.by_name()? } else { search.by_figure()? };
            let found = std::mem::take(&mut search.found).into_iter();
            Ok((found.map(|repository| describe(&search, repository)).collect::<Result<_, _>>()?, next))
        };
        Ok(self.blocking.run(run).await?)
    }
}

struct Search<'a> {
    view: &'a View,
    authorizer: &'a Authorizer<'a>,
    query: &'a RepositoryQuery,
    now: Timestamp,
    scan_type: ScanType,
    /// The text with which all wanted names begin.
    beginning: String,
    /// The permissions that a listed repository needs, and the reach of each.
    actions: Vec<Action>,
    reaches: Vec<Reach>,
    /// Whether a repository policy might allow the caller anything, by the policy's hash.
    policies: HashMap<u64, bool>,
    found: Vec<Repository>,
    /// The number of candidates that the caller may not see.
    hidden: usize,
    /// The last candidate that was listed or hidden.
    last: Option<ListPosition>,
}

impl<'a> Search<'a> {
    fn new(view: &'a View, authorizer: &'a Authorizer<'a>, query: &'a RepositoryQuery, now: Timestamp) -> Self {
        let of_figure = match query.sort {
            RepositorySort::Name => None,
            RepositorySort::Size | RepositorySort::LastPull => Some(READ_IMAGES),
            RepositorySort::Pulls => (!query.reads_metrics).then_some(READ_PULLS),
            RepositorySort::WorstFinding => Some(READ_FINDINGS),
        };
        let actions: Vec<Action> = [SEE].into_iter().chain(of_figure).collect();
        Self {
            view,
            authorizer,
            query,
            now,
            scan_type: scan_type(view),
            beginning: query.prefix.beginning(),
            reaches: actions.iter().map(|action| authorizer.reach(*action)).collect(),
            actions,
            policies: HashMap::new(),
            found: Vec::new(),
            hidden: 0,
            last: None,
        }
    }

    fn by_name(&mut self) -> Result<Option<ListPosition>, StoreError> {
        let mut after = self.query.after.clone().map(|(_, name)| name).max(self.first_name());
        for _ in 0..MAX_NAMES / PAGE_SIZE {
            let mut candidates = Vec::new();
            after = self.add_candidates(after.as_ref(), None, &mut candidates)?;
            if self.fill_page(candidates)? {
                return Ok(self.last.take());
            } else if after.is_none() {
                break;
            }
        }
        Ok(after.map(|name| (Reverse(0), name)))
    }

    fn by_figure(&mut self) -> Result<Option<ListPosition>, StoreError> {
        // No page can use more candidates than this, so the others are dropped on the way.
        let kept = self.query.limit.saturating_add(MAX_SCANNED);
        let (mut candidates, mut after, mut cutoff) = (Vec::new(), self.first_name(), None);
        while let Some(last) = self.add_candidates(after.as_ref(), cutoff.as_ref(), &mut candidates)? {
            after = Some(last);
            if candidates.len() / 2 > kept {
                cutoff = Some(candidates.select_nth_unstable(kept).1.clone());
                candidates.truncate(kept + 1);
            }
        }
        Ok(if self.fill_page(candidates)? { self.last.take() } else { None })
    }

    /// Returns a name that sorts before all names below the prefix.
    fn first_name(&self) -> Option<Name> {
        if let Prefix::Below(name) = &self.query.prefix { Some(name.clone()) } else { None }
    }

    /// Adds the candidates among the next names that come before `cutoff`. Returns the name to continue after, unless
    /// no candidate can follow.
    fn add_candidates(
        &mut self,
        after: Option<&Name>,
        cutoff: Option<&ListPosition>,
        candidates: &mut Vec<ListPosition>,
    ) -> Result<Option<Name>, StoreError> {
        let mut doubtful = Vec::new();
        let last = self.view.repository_names.visit(after, PAGE_SIZE, |name, summary| {
            let (text, rank) = (name.as_str(), Reverse(self.rank(summary)));
            let is_wanted = cutoff.is_none_or(|(at, last)| (rank, name) < (*at, last))
                && self.query.after.as_ref().is_none_or(|(at, last)| (rank, name) > (*at, last))
                && text.starts_with(&self.beginning)
                && text.contains(&self.query.text);
            if !is_wanted {
                return;
            }
            match (self.reaches.iter().map(|reach| reach.of_name(text)).min(), summary.policy) {
                (Some(Within::Maybe), _) => candidates.push((rank, name.clone())),
                (Some(Within::ByRepositoryPolicy), Some(policy)) => doubtful.push((policy, (rank, name.clone()))),
                _ => {}
            }
        });
        for (policy, candidate) in doubtful {
            if self.might_be_allowed_by(policy, &candidate.1)? {
                candidates.push(candidate);
            }
        }
        Ok(last.filter(|last| last.as_str() < self.beginning.as_str() || last.as_str().starts_with(&self.beginning)))
    }

    fn might_be_allowed_by(&mut self, policy: u64, name: &Name) -> Result<bool, StoreError> {
        match self.policies.get(&policy) {
            Some(known) => return Ok(*known),
            None if self.policies.len() >= MAX_SCANNED => return Ok(true),
            None => {}
        }
        // If the repository has changed meanwhile, it says nothing about others that have the earlier policy.
        let text = self.view.tables().repository(name)?.and_then(|repository| repository.settings.policy);
        let Some(text) = text.filter(|text| RepositorySummary::hash_policy(text) == policy) else { return Ok(true) };
        Ok(*self.policies.entry(policy).or_insert(self.authorizer.might_be_allowed_by(&text, &self.actions)))
    }

    /// Lists the candidates that the caller may see, in order. Returns whether the page ends before they do.
    fn fill_page(&mut self, mut candidates: Vec<ListPosition>) -> Result<bool, StoreError> {
        candidates.sort_unstable();
        for candidate in candidates {
            let repository = self.view.tables().repository(&candidate.1)?;
            match repository.map(|repository| self.if_allowed(repository)).transpose()?.flatten() {
                Some(_) if self.found.len() == self.query.limit => return Ok(true),
                Some(repository) => self.found.push(repository),
                None => self.hidden += 1,
            }
            self.last = Some(candidate);
            if self.hidden == MAX_SCANNED {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn if_allowed(&self, repository: Repository) -> Result<Option<Repository>, StoreError> {
        for action in &self.actions {
            if !self.authorizer.is_allowed(*action, &repository)? {
                return Ok(None);
            }
        }
        Ok(Some(repository))
    }

    fn rank(&self, summary: &RepositorySummary) -> u64 {
        match self.query.sort {
            RepositorySort::Name => 0,
            RepositorySort::Size => summary.size.0,
            RepositorySort::Pulls => summary.pulls.recent(self.now),
            RepositorySort::LastPull => summary.last_pulled_at.map_or(0, |at| at.0),
            RepositorySort::WorstFinding => match summary.worst_finding(self.scan_type) {
                WorstFinding::None => 0,
                WorstFinding::PartlyScanned => 1,
                WorstFinding::NotScanned => 2,
                WorstFinding::Found(severity) => 3 + severity as u64,
            },
        }
    }

    fn with_figures(&self, repository: Repository) -> Result<ListedRepository, StoreError> {
        let summary = self.view.repository_names.summary(&repository.name).unwrap_or_default();
        let (may, is_known) = (|action| self.authorizer.is_allowed(action, &repository), self.view.meta.knows_teams());
        let sees_images = is_known && may(READ_IMAGES)?;
        let worst_finding = (summary.worst_finding(self.scan_type), self.scan_type);
        Ok(ListedRepository {
            size: sees_images.then_some(summary.size),
            last_pulled_at: summary.last_pulled_at.filter(|_| sees_images),
            pulls: (self.query.reads_metrics || may(READ_PULLS)?).then(|| summary.pulls.recent(self.now)),
            worst_finding: (is_known && may(READ_FINDINGS)?).then_some(worst_finding),
            repository,
        })
    }
}
