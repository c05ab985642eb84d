//! Applies the gates to the layers that a writer downloads. A writer may look up a refused manifest, and would
//! otherwise get the whole image.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use flotilla_base::{
    Timestamp,
    store::{PAGE_ROWS, StoreError},
};
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::Flight;
use flotilla_state::View;
use tokio::time::{Instant, timeout_at};

use super::{Freshness, Pull};
use crate::{
    Permit, ServiceError,
    gates::{GatedPull, PULL_WAIT},
};

/// How long a node remembers to which served image a blob belongs.
const PASSED_TTL: Duration = Duration::from_secs(3600);

/// Maximum number of layers that are checked for the request of a config.
const MAX_TRIED_LAYERS: usize = 8;

/// How long a request waits for the other searches in its repository.
const SEARCH_WAIT: Duration = Duration::from_secs(50);

impl Pull {
    pub fn has_gate(&self, repository: &Name) -> bool {
        let view = self.context.view.load();
        view.documents.has_gates()
            && view.documents.gates_of(&view.names_of(repository)).iter().any(|it| !it.is_report_only)
    }

    /// Checks that a blob does not belong only to images that a gate refuses. Waits for pending checks as a pull does.
    ///
    /// Tools read a config to build an index, so that is served as long as a layer of its image is withheld.
    ///
    /// # Errors
    /// `Gated`, with the objection to one of those images.
    pub async fn check_layer(&self, permit: Permit<'_>, target: &Target, blob: &Digest) -> Result<(), ServiceError> {
        let (repository, deadline) = (&target.repository, Instant::now() + PULL_WAIT);
        let Some(image) = self.refused_owner(repository, *blob).await? else { return Ok(()) };
        if let [config, layers @ ..] = &*blobs_of(&self.context.view.load(), &image)?
            && config == blob
        {
            for layer in layers.iter().rev().filter(|layer| *layer != blob).take(MAX_TRIED_LAYERS) {
                if self.refused_owner(repository, *layer).await?.is_some() {
                    return Ok(());
                }
            }
        }
        let served = self.manifests.stored_manifest(&self.context.view.load(), repository, &image, Freshness::Hit);
        let served = served.map_err(|failure| failure.into_blob_error(repository, blob))?;
        let pull = GatedPull { caller: permit.caller(), target, fetcher: &self.signatures };
        self.context.servable.gates.admit(pull, None, &served, deadline).await
    }

    /// Returns the newest image with a blob, unless any image with it passes the gates.
    pub(crate) async fn refused_owner(&self, repository: &Name, blob: Digest) -> Result<Option<Digest>, ServiceError> {
        let gates = &self.context.servable.gates;
        let passes = async |image: &Digest| {
            Ok::<_, ServiceError>(
                gates.is_known_to_pass(repository, image) || gates.decide(repository, image).await?.refusal.is_none(),
            )
        };
        // A search lists the whole repository. Searches take turns, because the first one usually answers the others.
        let deadline = Instant::now() + SEARCH_WAIT;
        let _turn = loop {
            if let Some(image) = self.image_of_blob.get(&(repository.clone(), blob))
                && self.context.view.load().tables().image(repository, &image)?.is_some()
                && (self.context.view.load().tables().images_using(repository, &blob)? == 1
                    || !only_carries(&self.context.view.load(), repository, &image, &blob)?)
                && passes(&image).await?
            {
                return Ok(None);
            }
            match self.owner_searches.claim(repository.clone()) {
                Flight::Lead(turn) => break turn,
                Flight::Follow(mut other) => {
                    let busy = |_| ServiceError::Unavailable { retry_after: Duration::from_secs(5) };
                    let _ended = timeout_at(deadline, other.changed()).await.map_err(busy)?;
                }
            }
        };
        let (view, name, blocking) = (self.context.view.load(), repository.clone(), self.context.host.blocking);
        let (mut owners, mut newest) = (blocking.run(move || Owners::of(view, name, blob)).await?, None);
        loop {
            let (next, rest) = blocking.run(move || (owners.next(), owners)).await;
            let Some(image) = next? else { return Ok(newest) };
            if passes(&image).await? {
                for blob in blobs_of(&self.context.view.load(), &image)? {
                    self.image_of_blob.put((repository.clone(), blob), image, PASSED_TTL);
                }
                return Ok(None);
            }
            (owners, newest) = (rest, newest.or(Some(image)));
        }
    }
}

fn blobs_of(view: &View, image: &Digest) -> Result<Vec<Digest>, StoreError> {
    let manifest = Manifest::parse(None, &view.tables().manifest_bytes(image)?.unwrap_or_default());
    Ok(manifest.iter().flat_map(Manifest::named_blobs).map(|blob| blob.digest).collect())
}

/// Finds the images that name a blob, newest first. Attachments count only if no other image does.
struct Owners {
    view: Arc<View>,
    repository: Name,
    blob: Digest,
    /// The images whose manifests have not been read, oldest first.
    unread: Vec<(Timestamp, Digest)>,
    /// The number of those that name the blob.
    left: u64,
    /// The attachments with the blob, or `None` once another image was found.
    attachments: Option<VecDeque<Digest>>,
}

impl Owners {
    fn of(view: Arc<View>, repository: Name, blob: Digest) -> Result<Self, StoreError> {
        let (left, mut unread) = (view.tables().images_using(&repository, &blob)?, Vec::<(_, Digest)>::new());
        while left > 0
            && let page @ [_, ..] = &*view.tables().images(&repository, unread.last().map(|it| &it.1), PAGE_ROWS)?
        {
            unread.extend(page.iter().map(|image| (image.pushed_at, image.digest)));
        }
        unread.sort_unstable();
        Ok(Self { view, repository, blob, unread, left, attachments: Some(VecDeque::new()) })
    }

    fn next(&mut self) -> Result<Option<Digest>, StoreError> {
        while self.left > 0
            && let Some((_, image)) = self.unread.pop()
        {
            if !blobs_of(&self.view, &image)?.contains(&self.blob) {
                continue;
            }
            self.left -= 1;
            if !only_carries(&self.view, &self.repository, &image, &self.blob)? {
                self.attachments = None;
                return Ok(Some(image));
            }
            if let Some(attachments) = &mut self.attachments {
                attachments.push_back(image);
            }
        }
        Ok(self.attachments.as_mut().and_then(VecDeque::pop_front))
    }
}

/// Returns whether `image` is an attachment that has the blob as a file. Such a manifest passes the gates with any
/// files, so it cannot vouch for another image's layer.
fn only_carries(view: &View, repository: &Name, image: &Digest, blob: &Digest) -> Result<bool, StoreError> {
    let Ok(manifest) = Manifest::parse(None, &view.tables().manifest_bytes(image)?.unwrap_or_default()) else {
        return Ok(false);
    };
    Ok(manifest.is_inert()
        && manifest.blobs[0].digest != *blob
        && view.tables().tags_of(repository, image)?.iter().all(|tag| tag.subject().is_some()))
}
