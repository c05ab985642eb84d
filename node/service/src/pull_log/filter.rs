//! Decides which lines a search returns: the ones that match its query, in repositories that its caller may see.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
};

use flotilla_base::{RequestId, Timestamp, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name, Tag, looks_like_host};
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_state::View;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{PullOutcome, line::Line};
use crate::{Caller, LogPosition};

pub const LIST_PULLS: Action = Action("flotilla:ListPulls");

/// Maximum number of repositories about which one search remembers its decision.
const MAX_KNOWN_REPOSITORIES: usize = 16_384;

/// Maximum number of indexes that are searched for together with a manifest that they list.
const MAX_INDEXES: usize = 10_000;

/// Number of an image's manifests and blobs after which no further manifest of it is read.
const MAX_PARTS: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullQuery {
    pub repository: Option<Name>,
    /// Matches the names below this one.
    pub prefix: Option<Name>,
    pub tag: Option<Tag>,
    /// Matches this manifest and the indexes that list it, because a client that has the image asks only for those.
    pub digest: Option<Digest>,
    /// Matches a substring.
    pub principal: Option<String>,
    pub network: Option<IpNet>,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// The position to continue from: only older lines are returned.
    pub after: Option<LogPosition>,
    pub limit: u16,
}

impl PullQuery {
    /// Returns the first and the last time that a matching line can have.
    pub(super) fn period(&self) -> (Timestamp, Timestamp) {
        let until = self.until.map_or(u64::MAX, |until| until.0.saturating_sub(1));
        (self.since.unwrap_or_default(), Timestamp(self.after.as_ref().map_or(until, |after| until.min(after.time.0))))
    }
}

/// The facts about a caller that policies can test. Each node checks the permissions for its own lines, so that a
/// member of a small team does not have to page through the pulls of all others.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Reader {
    principal: PrincipalArn,
    session_policy: Option<String>,
    source_ip: Option<IpAddr>,
    private: bool,
    region: Option<String>,
}

impl Reader {
    pub(super) fn of(caller: &Caller) -> Self {
        Self {
            principal: caller.principal.clone(),
            session_policy: caller.session_policy.as_deref().map(str::to_owned),
            source_ip: caller.source_ip,
            private: caller.private,
            region: caller.region.clone(),
        }
    }

    pub(super) fn into_caller(self) -> Caller {
        let Self { principal, session_policy, source_ip, private, region } = self;
        let session_policy = session_policy.map(Into::into);
        Caller { session_policy, source_ip, private, region, ..Caller::internal(principal, RequestId(0)) }
    }
}

pub(super) struct Filter<'a> {
    query: &'a PullQuery,
    view: &'a View,
    may_see: &'a dyn Fn(&Name) -> bool,
    /// The names of the wanted repository. A pull from Docker Hub can fail with or without `library/`.
    spellings: Vec<Name>,
    /// Texts that every matching line contains.
    needles: Vec<String>,
    /// The wanted digests of each repository, sorted. `None` stands for a repository that the caller may not see.
    repositories: HashMap<String, Option<Vec<String>>>,
    /// The digests of the wanted image's manifests and blobs, in the repositories in which a line needed them.
    parts: HashMap<String, HashSet<String>>,
}

impl<'a> Filter<'a> {
    pub(super) fn new(
        query: &'a PullQuery,
        outcome: PullOutcome,
        view: &'a View,
        may_see: &'a dyn Fn(&Name) -> bool,
    ) -> Self {
        let is_plain = |text: &String| !text.contains(|c: char| c.is_control() || c == '"' || c == '\\');
        // All spellings begin alike, except with an upstream's host, or below a rule for Docker Hub at `ROOT`.
        let folder = query.prefix.as_ref().and_then(|prefix| prefix.as_str().split('/').next());
        let spellings = query.repository.as_ref().map(|name| view.rules.spellings(name)).unwrap_or_default();
        let needles = [
            query.repository.as_ref().map(|name| match outcome == PullOutcome::Failed || spellings.len() > 1 {
                // Only the last segment is the same in all spellings, and without a mirrored registry.
                true => format!("{}\"", name.as_str().rsplit_once('/').map_or(name.as_str(), |it| it.1)),
                false => format!("\"{name}\""),
            }),
            folder.filter(|it| !looks_like_host(it) && *it != "library").map(|folder| format!("\"{folder}/")),
            query.tag.as_ref().filter(|_| outcome == PullOutcome::Served).map(|tag| format!("\"{tag}\"")),
            query.principal.clone().filter(is_plain),
            query.network.filter(|it| it.prefix_len() == it.max_prefix_len()).map(|it| it.addr().to_string()),
        ];
        let needles = needles.into_iter().flatten().collect();
        Self { query, view, may_see, spellings, needles, parts: HashMap::new(), repositories: HashMap::new() }
    }

    /// Returns the parsed line if it matches. The line's time and position are not examined.
    pub(super) fn matching<'l>(&mut self, text: &'l str) -> Result<Option<Line<'l>>, StoreError> {
        // Looking for a text is many times faster than parsing.
        let is_candidate = self.needles.iter().all(|needle| text.contains(needle.as_str()));
        let line = is_candidate.then(|| Line::read(text)).flatten();
        let Some(line) = line.filter(|line| self.has_wanted_members(line)) else { return Ok(None) };
        if !self.repositories.contains_key(line.repository) {
            if self.repositories.len() >= MAX_KNOWN_REPOSITORIES {
                self.repositories.clear();
                self.parts.clear();
            }
            let digests = self.wanted_digests(line.repository)?;
            self.repositories.insert(line.repository.to_owned(), digests);
        }
        let Some(digests) = &self.repositories[line.repository] else { return Ok(None) };
        let has_tag = self.query.tag.as_ref().is_none_or(|tag| Some(tag.as_str()) == line.tag);
        let has_digest =
            self.query.digest.is_none() || digests.binary_search_by(|digest| digest.as_str().cmp(line.digest)).is_ok();
        Ok(((has_tag && has_digest) || self.is_failed_part(&line)?).then_some(line))
    }

    /// Returns whether a layer or a platform of the wanted image has failed. Its request does not name that image.
    fn is_failed_part(&mut self, line: &Line<'_>) -> Result<bool, StoreError> {
        let Some(failure) = line.failure.as_ref().filter(|_| line.tag.is_none()) else { return Ok(false) };
        if !self.parts.contains_key(line.repository) {
            let Ok(name) = line.repository.parse() else { return Ok(false) };
            self.parts.insert(line.repository.to_owned(), self.wanted_parts(&name)?);
        }
        Ok(self.parts[line.repository].contains(failure.layer.as_deref().unwrap_or(line.digest)))
    }

    fn wanted_parts(&self, repository: &Name) -> Result<HashSet<String>, StoreError> {
        let tables = self.view.tables();
        let tagged = self.query.tag.as_ref().map(|tag| tables.tag(repository, tag)).transpose()?.flatten();
        let mut unread = Vec::from_iter(self.query.digest.or(tagged.map(|tag| tag.digest)));
        let mut parts = HashSet::new();
        while let Some(digest) = unread.pop().filter(|_| parts.len() < MAX_PARTS) {
            if parts.insert(digest.to_string())
                && let Some(image) = tables.image(repository, &digest)?
                && let Some(bytes) = tables.manifest_bytes(&digest)?
                && let Ok(manifest) = Manifest::parse(Some(&image.media_type.0), &bytes)
            {
                parts.extend(manifest.blobs.iter().map(|blob| blob.digest.to_string()));
                unread.extend(manifest.children.iter().map(|child| child.digest));
            }
        }
        Ok(parts)
    }

    fn has_wanted_members(&self, line: &Line<'_>) -> bool {
        let query = self.query;
        let unmapped = line.failure.as_ref().and_then(|failure| Some((failure.namespace.as_deref()?, line.repository)));
        let is_unmapped = |name: &Name| unmapped.is_some() && name.as_str().split_once('/') == unmapped;
        let is_named = self.spellings.iter().any(|name| name.as_str() == line.repository);
        let is_below = |prefix: &Name| {
            let begins = |name: &str| name.strip_prefix(prefix.as_str()).is_some_and(|rest| rest.starts_with('/'));
            let others = |name: Name| self.view.rules.names_for_search(&name, prefix.as_str());
            begins(line.repository)
                || unmapped.is_some_and(|(host, name)| begins(&format!("{host}/{name}")))
                || line.repository.parse().is_ok_and(|name| others(name).iter().any(|it| begins(it.as_str())))
        };
        query.repository.as_ref().is_none_or(|name| is_named || is_unmapped(name))
            && query.prefix.as_ref().is_none_or(is_below)
            && query.principal.as_ref().is_none_or(|text| line.principal.contains(text.as_str()))
            && query.network.is_none_or(|network| line.address.is_some_and(|address| network.contains(&address)))
    }

    fn wanted_digests(&self, repository: &str) -> Result<Option<Vec<String>>, StoreError> {
        let Ok(name) = repository.parse() else { return Ok(None) };
        if !(self.may_see)(&name) {
            return Ok(None);
        }
        let (mut digests, mut examined) = (Vec::from_iter(self.query.digest), 0);
        while let Some(child) = digests.get(examined).filter(|_| digests.len() < MAX_INDEXES) {
            let indexes = self.view.tables().parent_lists(&name, child)?;
            digests.extend(indexes);
            examined += 1;
        }
        let mut digests: Vec<_> = digests.iter().map(Digest::to_string).collect();
        digests.sort_unstable();
        Ok(Some(digests))
    }
}
