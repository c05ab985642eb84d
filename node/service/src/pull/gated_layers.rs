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
        // A search may list the whole repository. Searches take turns, because the first usually answers the others.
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

fn manifest_of(view: &View, image: &Digest) -> Result<Option<Manifest>, StoreError> {
    Ok(Manifest::parse(None, &view.tables().manifest_bytes(image)?.unwrap_or_default()).ok())
}

fn blobs_of(view: &View, image: &Digest) -> Result<Vec<Digest>, StoreError> {
    Ok(manifest_of(view, image)?.iter().flat_map(Manifest::named_blobs).map(|blob| blob.digest).collect())
}

/// Finds the images that name a blob, newest first. Attachments come last, and count only if all other images with the
/// blob are inert. An attachment passes with any files, so it could otherwise unlock a refused image or chart.
struct Owners {
    view: Arc<View>,
    repository: Name,
    blob: Digest,
    /// The images that are tried before the repository is listed, or `None` once it is.
    latest: Option<Vec<Digest>>,
    /// The known images whose manifests have not been read, oldest first.
    unread: Vec<(Timestamp, Digest)>,
    /// The number of images that name the blob and have not been found.
    left: u64,
    /// The attachments with the blob, or `None` once an image was found that is not inert.
    attachments: Option<VecDeque<Digest>>,
}

impl Owners {
    fn of(view: Arc<View>, repository: Name, blob: Digest) -> Result<Self, StoreError> {
        let latest = view.tables().latest_images_using(&repository, &blob)?;
        let mut unread = Vec::from_iter(latest.iter().map(|image| (image.pushed_at, image.digest)));
        unread.sort_unstable();
        let latest = Some(latest.iter().map(|image| image.digest).collect());
        let left = view.tables().images_using(&repository, &blob)?;
        Ok(Self { view, repository, blob, latest, unread, left, attachments: Some(VecDeque::new()) })
    }

    fn next_unread(&mut self) -> Result<Option<Digest>, StoreError> {
        let (tables, unread) = (self.view.tables(), &mut self.unread);
        if let Some(tried) = self.latest.take_if(|_| unread.is_empty()) {
            while let page @ [_, ..] = &*tables.images(&self.repository, unread.last().map(|it| &it.1), PAGE_ROWS)? {
                unread.extend(page.iter().map(|image| (image.pushed_at, image.digest)));
            }
            unread.retain(|(_, image)| !tried.contains(image));
            unread.sort_unstable();
        }
        Ok(unread.pop().map(|(_, image)| image))
    }

    fn next(&mut self) -> Result<Option<Digest>, StoreError> {
        while self.left > 0
            && let Some(image) = self.next_unread()?
        {
            if !blobs_of(&self.view, &image)?.contains(&self.blob) {
                continue;
            }
            self.left -= 1;
            if !only_carries(&self.view, &self.repository, &image, &self.blob)? {
                if !manifest_of(&self.view, &image)?.is_some_and(|manifest| manifest.is_inert()) {
                    self.attachments = None;
                }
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
    let Some(manifest) = manifest_of(view, image)? else { return Ok(false) };
    Ok(manifest.is_inert()
        && manifest.blobs[0].digest != *blob
        && view.tables().tags_of(repository, image)?.iter().all(|tag| tag.subject().is_some()))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use flotilla_base::{ByteLen, NodeId};
    use flotilla_oci::{Algorithm, MediaType};
    use flotilla_peer::MemoryNetwork;
    use flotilla_state::{Op, PushBlob, PushImage};
    use serde_json::json;

    use super::*;
    use crate::{Services, ServicesConfig, test_machine::NetworkedMachine};

    #[tokio::test]
    async fn a_repository_is_listed_only_for_the_earlier_images_of_a_shared_layer() {
        let machine = NetworkedMachine::start(&MemoryNetwork::default(), NodeId(1), None).await;
        let services = Services::new(&machine.parts, ServicesConfig::default(), &mut Default::default());
        let propose = async |op| drop(services.pull.context.proposer.propose_as_node(op).await.unwrap());
        let (name, blob) = (|| "app".parse::<Name>().unwrap(), |byte| Digest::Sha256([byte; 32]));
        propose(Op::CreateRepository { name: name(), settings: Box::default() }).await;
        let mut images = Vec::new();
        for byte in 0..3 {
            let (size, home, copies) = (ByteLen(1), "local".into(), vec![NodeId(1)]);
            let push =
                PushBlob { repository: name(), incarnation: 1, digest: blob(byte), size, home, copies, from: None };
            propose(Op::PushBlob(Box::new(push))).await;
            let [config, layer] =
                [0, byte].map(|it| json!({"mediaType": "a/b", "digest": blob(it).to_string(), "size": 1}));
            let text = json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string();
            let digest = Digest::from_hash(Algorithm::Sha256, digest(&SHA256, text.as_bytes()).as_ref()).unwrap();
            let (media_type, len) = (MediaType(MediaType::OCI_MANIFEST.into()), ByteLen(text.len() as u64));
            let (tag, bytes) = (byte.to_string().parse().ok(), Some(text.into()));
            propose(Op::PushImage(Box::new(PushImage {
                repository: name(),
                incarnation: 1,
                tag,
                digest,
                media_type,
                len,
                bytes,
            })))
            .await;
            images.push(Some(digest));
        }
        let [mut shared, mut own] =
            [0, 1].map(|byte| Owners::of(machine.parts.view.load(), name(), blob(byte)).unwrap());
        assert_eq!([own.next(), own.next(), shared.next()].map(Result::unwrap), [images[1], None, images[2]]);
        assert!(own.latest.is_some() && shared.latest.is_some(), "neither search may have listed the repository");
        let rest = [(); 3].map(|()| shared.next().unwrap());
        assert!([images[0], images[1], None].iter().all(|image| rest.contains(image)), "{rest:?}");
    }
}
