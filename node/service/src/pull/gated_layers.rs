//! Applies the gates to the layers that a writer downloads. A writer may look up a refused manifest, and would otherwise
//! get the whole image.

use std::time::Duration;

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::cache_rule::Target;
use flotilla_state::View;
use tokio::time::Instant;

use super::{Freshness, Pull, ServedManifest};
use crate::{
    Permit, ServiceError,
    gates::{GatedPull, PULL_WAIT},
};

/// How long a node remembers to which served image a blob belongs.
const PASSED_TTL: Duration = Duration::from_secs(3600);

impl Pull {
    pub fn has_gate(&self, repository: &Name) -> bool {
        let view = self.context.view.load();
        view.documents.has_gates()
            && view.documents.gates_of(&view.names_of(repository)).iter().any(|it| !it.is_report_only)
    }

    /// Checks that a blob is not only a layer of images that a gate refuses. Waits for pending checks as a pull does.
    ///
    /// # Errors
    /// `Gated`, with the objection to one of those images.
    pub async fn check_layer(&self, permit: Permit<'_>, target: &Target, blob: &Digest) -> Result<(), ServiceError> {
        let (gates, repository, deadline) =
            (&self.context.servable.gates, &target.repository, Instant::now() + PULL_WAIT);
        let pull = GatedPull { caller: permit.caller(), target, fetcher: &self.signatures };
        let passes = async |image: &Digest| {
            Ok::<_, ServiceError>(
                gates.is_known_to_pass(repository, image) || gates.decide(repository, image).await?.refusal.is_none(),
            )
        };
        if let Some(image) = self.image_of_blob.get(&(repository.clone(), *blob))
            && passes(&image).await?
        {
            return Ok(());
        }
        let (view, name, blob) = (self.context.view.load(), repository.clone(), *blob);
        let images = self.context.host.blocking.run(move || images_with_layer(&view, &name, &blob)).await?;
        let mut candidate = images.first();
        for image in &images {
            if passes(image).await? {
                candidate = Some(image);
                break;
            }
        }
        let Some(image) = candidate else { return Ok(()) };
        let served = self.manifests.stored_manifest(&self.context.view.load(), repository, image, Freshness::Hit);
        let served = served.map_err(|failure| failure.into_blob_error(repository, &blob))?;
        gates.admit(pull, None, &served, deadline).await.map(|()| self.note_passed(repository, &served))
    }

    /// Spares the downloads of this image's blobs the search for an image that passes.
    fn note_passed(&self, repository: &Name, served: &ServedManifest) {
        for blob in Manifest::parse(None, &served.bytes).iter().flat_map(Manifest::named_blobs) {
            self.image_of_blob.put((repository.clone(), blob.digest), served.digest, PASSED_TTL);
        }
    }
}

/// Returns the images that have a layer, newest first. A config has none, because tools read it to build an index.
fn images_with_layer(view: &View, repository: &Name, blob: &Digest) -> Result<Vec<Digest>, StoreError> {
    let (tables, mut images, mut found) = (view.tables(), Vec::<(_, Digest)>::new(), Vec::new());
    let users = tables.images_using(repository, blob)?;
    while users > 0
        && let page @ [_, ..] = &*tables.images(repository, images.last().map(|it| &it.1), PAGE_ROWS)?
    {
        images.extend(page.iter().map(|image| (image.pushed_at, image.digest)));
    }
    images.sort_unstable();
    while (found.len() as u64) < users
        && let Some((_, image)) = images.pop()
    {
        let manifest = Manifest::parse(None, &tables.manifest_bytes(&image)?.unwrap_or_default());
        match manifest.iter().flat_map(Manifest::named_blobs).position(|named| named.digest == *blob) {
            Some(0) => return Ok(Vec::new()),
            Some(_) => found.push(image),
            None => {}
        }
    }
    Ok(found)
}
