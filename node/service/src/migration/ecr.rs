//! The parts of a migration that need ECR's API: the lists of repositories and images, and the source's settings.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_aws::{
    ecr::{
        DescribeImages, DescribeImagesInput, DescribeRepositories, DescribeRepositoriesInput, ImageDetail,
        ImagesFilter, PullThroughCacheRule,
    },
    flotilla::{MigrationMode, MigrationNote},
};
use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{document::Login, replica::ImageTimes};
use flotilla_runtime::{BoxFuture, Published};
use flotilla_state::{Arrival, View};
use flotilla_transfer::Origins;
use flotilla_upstream::{EcrCallError, Upstream, UpstreamError};
use tokio::sync::OnceCell;

use super::planned::Planned;
use crate::{Caller, ServiceError};

/// Number of repositories or images that one call asks for. It is ECR's maximum.
const PAGE_ITEMS: i64 = 1000;
/// Maximum number of repositories in a source. It is twice ECR's default quota.
const MAX_REPOSITORIES: usize = 200_000;
/// Maximum number of pages in the list of repositories. It ends a list whose pages are empty or repeat.
const MAX_PAGES: usize = 2000;
const MAX_NAME_BYTES: usize = 256;
/// Number of this cluster's images that are read before other tasks get a turn.
const IMAGES_PER_TURN: usize = 200;

/// The reason why a list of the source is not complete.
#[derive(Debug, thiserror::Error)]
pub enum ListingError {
    #[error(transparent)]
    Call(#[from] EcrCallError),
    #[error("the source's list cannot be used: {0}")]
    Unusable(&'static str),
}

/// A manifest that the source lists. The children of indexes and the referrers are listed too, usually without a tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EcrImage {
    pub digest: Digest,
    /// The tags as the source spells them. ECR allows longer ones than the OCI API does.
    pub tags: Vec<String>,
    pub times: ImageTimes,
    /// Whether the image is archived or is being restored. The source serves it in neither state.
    pub is_archived: bool,
}

/// One run of a migration, as the source's settings concern it. All calls of a run should share one value.
pub struct SettingsJob {
    pub caller: Caller,
    pub origins: Arc<Origins>,
    pub login: Login,
    /// The source's host, as in [`Arrival::Migrated`].
    pub host: String,
    pub view: Published<View>,
    pub mode: MigrationMode,
    /// The target prefix, without a trailing slash.
    pub prefix: Option<String>,
    pub selects: NameFilter,
    /// The source's cache rules, which are read once. Start with the default.
    pub cache_rules: OnceCell<Vec<PullThroughCacheRule>>,
    pub planned: Arc<Planned>,
}

impl SettingsJob {
    /// Returns whether the repository has an image that no migration from this source brought.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn has_other_images(&self, name: &Name) -> Result<bool, ServiceError> {
        let mut after = None;
        loop {
            {
                let view = self.view.load();
                let images = view.tables().images(name, after.as_ref(), IMAGES_PER_TURN)?;
                for image in &images {
                    let arrival = view.tables().arrival(name, &image.digest)?;
                    if !matches!(arrival, Some(Arrival::Migrated { host, .. }) if host == self.host) {
                        return Ok(true);
                    }
                }
                let Some(last) = images.last() else { return Ok(false) };
                after = Some(last.digest);
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Tests a text against the migration's list of repositories and its name patterns. The text need not be a valid name.
pub type NameFilter = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// The result of one step. A step that is repeated changes nothing again.
#[derive(Clone, Debug, Default)]
pub struct Brought {
    pub settings: u64,
    /// A setting that could not be read or stored for a reason that may pass has a note of the kind `Failure`.
    pub notes: Vec<MigrationNote>,
    /// Whether the run must leave this repository out: neither its images nor `after_images` follow. A note says why.
    pub skips_repository: bool,
    /// The error with which the source has asked for a pause. The run should wait, and repeat the step.
    pub throttled: Option<UpstreamError>,
}

/// Brings the settings of a source that has ECR's API. The API layer implements it, because a setting must pass the
/// same checks as the call that would make it.
pub trait SourceSettings: Send + Sync {
    /// Brings the templates and cache rules, and notes the registry's other settings. It follows all repositories.
    fn registry<'a>(&'a self, job: &'a SettingsJob) -> BoxFuture<'a, Brought>;

    /// Creates the repository `name` with the settings of the source's repository.
    fn before_images<'a>(&'a self, job: &'a SettingsJob, source: &'a Name, name: &'a Name) -> BoxFuture<'a, Brought>;

    /// Brings the repository's policy, and its lifecycle policy if `all_arrived`.
    fn after_images<'a>(
        &'a self,
        job: &'a SettingsJob,
        source: &'a Name,
        name: &'a Name,
        all_arrived: bool,
    ) -> BoxFuture<'a, Brought>;
}

/// Lists the names of all of the source's repositories.
///
/// # Errors
/// Fails if any page cannot be read, so that a part of the list never passes for the whole.
pub async fn repositories(source: &Upstream) -> Result<BTreeSet<String>, ListingError> {
    let mut names = BTreeSet::new();
    let mut input = DescribeRepositoriesInput { max_results: Some(PAGE_ITEMS), ..Default::default() };
    for _ in 0..MAX_PAGES {
        let page = source.ecr::<DescribeRepositories>(&input).await?;
        if page.repositories.iter().any(|repository| repository.repository_name.len() > MAX_NAME_BYTES) {
            return Err(ListingError::Unusable("a repository's name is longer than ECR allows"));
        }
        names.extend(page.repositories.into_iter().map(|repository| repository.repository_name));
        if names.len() > MAX_REPOSITORIES {
            return Err(ListingError::Unusable("it has too many repositories; name them in several migrations"));
        }
        input.next_token = next_page(input.next_token.as_deref(), page.next_token)?;
        if input.next_token.is_none() {
            return Ok(names);
        }
    }
    Err(ListingError::Unusable("it has too many pages"))
}

/// Lists one page of a repository's images, and returns the token of the next page.
///
/// # Errors
/// Fails if the page cannot be read or has an invalid digest.
pub async fn images(
    source: &Upstream,
    name: &Name,
    page_token: Option<String>,
) -> Result<(Vec<EcrImage>, Option<String>), ListingError> {
    let input = DescribeImagesInput {
        repository_name: name.to_string(),
        next_token: page_token,
        max_results: Some(PAGE_ITEMS),
        // ECR leaves archived images out unless it is asked for them.
        filter: Some(ImagesFilter { tag_status: None, image_status: Some("ANY".to_owned()) }),
        ..Default::default()
    };
    let page = source.ecr::<DescribeImages>(&input).await?;
    let images = page.image_details.into_iter().map(EcrImage::of).collect::<Result<_, _>>()?;
    Ok((images, next_page(input.next_token.as_deref(), page.next_token)?))
}

fn next_page(asked: Option<&str>, next: Option<String>) -> Result<Option<String>, ListingError> {
    match next.filter(|token| !token.is_empty()) {
        Some(token) if asked == Some(&token) => Err(ListingError::Unusable("a page names itself as the next one")),
        next => Ok(next),
    }
}

impl EcrImage {
    fn of(detail: ImageDetail) -> Result<Self, ListingError> {
        Ok(Self {
            digest: detail.image_digest.parse().map_err(|_| ListingError::Unusable("an image's digest is invalid"))?,
            tags: detail.image_tags.unwrap_or_default(),
            times: ImageTimes {
                pushed_at: time(detail.image_pushed_at),
                activated_at: detail.last_activated_at.and_then(time),
                pulled_at: detail.last_recorded_pull_time.and_then(time),
            },
            is_archived: detail.image_status.is_some_and(|status| status != "ACTIVE"),
        })
    }
}

/// Converts seconds since 1970. A missing member reads as zero, which is no time.
fn time(seconds: f64) -> Option<Timestamp> {
    let millis = std::time::Duration::try_from_secs_f64(seconds + 0.0005).ok()?.as_millis();
    u64::try_from(millis).ok().filter(|millis| *millis > 0).map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_ends_with_an_empty_token_and_must_not_stand_still() {
        let next = |asked, next: &str| next_page(asked, Some(next.to_owned())).map_err(drop);
        assert_eq!(
            [next(None, ""), next(Some("a"), "b"), next(Some("a"), "a")],
            [Ok(None), Ok(Some("b".into())), Err(())]
        );
    }

    #[test]
    fn times_keep_their_milliseconds_and_impossible_ones_are_dropped() {
        for millis in (1_700_000_000_000..).take(1000) {
            assert_eq!(time(Timestamp(millis).seconds()), Some(Timestamp(millis)));
        }
        assert_eq!([0.0, -1.0, 1e18, f64::MAX].map(time), [None; 4]);
    }
}
