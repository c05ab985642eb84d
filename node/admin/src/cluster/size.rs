//! Warns when the registry has outgrown the supported size. Nothing is refused because of that.

use std::{sync::Arc, time::Duration};

use flotilla_base::{causes, store::StoreError};
use flotilla_runtime::{Blocking, Published, Publisher};
use flotilla_service::Parts;
use flotilla_state::View;
use tokio::time::sleep;

const SUPPORTED_REPOSITORIES: u64 = 40_000;
const SUPPORTED_IMAGES: u64 = 1_000_000;
/// The time from the start to the first count.
const FIRST_DELAY: Duration = Duration::from_secs(60);
const COUNT_INTERVAL: Duration = Duration::from_secs(3600);
const PAGE_PAUSE: Duration = Duration::from_millis(50);

/// Returns the warnings for the current numbers of repositories and container images, and the last count of the indexes
/// and other artifacts.
pub(super) fn warnings((repositories, images): (u64, u64), others: u64) -> Vec<String> {
    let sizes = [
        (repositories, SUPPORTED_REPOSITORIES, "repositories"),
        (images + others, SUPPORTED_IMAGES, "images, indexes and artifacts"),
    ];
    let warning = |(count, supported, what)| {
        format!("the registry has {count} {what}, more than the supported {supported}: delete some, or split it")
    };
    sizes.into_iter().filter(|(count, supported, _)| count > supported).map(warning).collect()
}

/// Starts the check, which publishes the number of indexes and other artifacts.
pub(crate) fn spawn_size_check(parts: &Parts) -> Published<u64> {
    let (publisher, others) = Publisher::new(0);
    let state = (parts.host.clone(), parts.view.clone(), Arc::new(publisher), others.clone());
    parts.host.tasks.spawn_job("check the size", state, |(host, view, publisher, others)| async move {
        let check = async {
            sleep(FIRST_DELAY).await;
            loop {
                match count_others(host.blocking, &view).await {
                    Ok(count) => publisher.publish(count),
                    Err(error) => tracing::warn!(error = causes(&error), "failed to count the images"),
                }
                for warning in warnings(view.load().repository_names.counts(), *others.load()) {
                    tracing::warn!("{warning}");
                }
                sleep(COUNT_INTERVAL).await;
            }
        };
        host.tasks.drain().unless_begun::<()>(check).await;
    });
    others
}

/// Counts the indexes and other artifacts. Each costs as much as a container image, but the state has no sum of them.
async fn count_others(blocking: Blocking, view: &Published<View>) -> Result<u64, StoreError> {
    let images = || view.load().repository_names.counts().1;
    let (images_before, mut all, mut from) = (images(), 0u64, Vec::new());
    loop {
        let view = view.load();
        let Some((count, next)) = blocking.run(move || view.tables().count_images(&from)).await? else {
            // Container images that were deleted during the count must not pass for artifacts.
            return Ok(all.saturating_sub(images().max(images_before)));
        };
        (all, from) = (all + count, next);
        sleep(PAGE_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_base::{ByteLen, store::PAGE_ROWS};
    use flotilla_oci::{Algorithm, Digest, MediaType};
    use flotilla_peer::MemoryNetwork;
    use flotilla_state::{Op, PushImage};
    use futures_util::{StreamExt, stream};

    use super::*;
    use crate::{
        cluster::tests::{Node, ONE},
        sha256::sha256,
    };

    #[tokio::test]
    async fn indexes_count_towards_the_supported_size() {
        let node = Node::new(&MemoryNetwork::default(), ONE, None).await;
        node.propose(Op::CreateRepository { name: "app".parse().unwrap(), settings: Box::default() }).await;
        let push = |number| {
            let text = format!(r#"{{"schemaVersion":2,"manifests":[],"annotations":{{"n":"{number}"}}}}"#);
            node.propose(Op::PushImage(Box::new(PushImage {
                repository: "app".parse().unwrap(),
                incarnation: 1,
                tag: None,
                digest: Digest::from_hash(Algorithm::Sha256, &sha256(text.as_bytes())).unwrap(),
                media_type: MediaType(MediaType::OCI_INDEX.into()),
                len: ByteLen(text.len() as u64),
                bytes: Some(text.into()),
            })))
        };
        stream::iter(0..=PAGE_ROWS).for_each_concurrent(32, push).await;
        let Parts { host, view, .. } = &node.machine.parts;
        assert_eq!(view.load().repository_names.counts(), (1, 0), "the metric must count only container images");
        let others = count_others(host.blocking, view).await.unwrap();
        assert!(matches!(&warnings((1, 999_000), others)[..], [one] if one.contains("1000001 images")), "{others}");
    }

    #[test]
    fn only_more_than_the_supported_size_causes_a_warning() {
        assert!(warnings((40_000, 1_000_000), 0).is_empty());
        assert!(matches!(&warnings((40_001, 1_000_000), 0)[..], [one] if one.contains("40001 repositories")));
        assert!(matches!(&warnings((40_000, 1_000_001), 0)[..], [one] if one.contains("1000001 images")));
    }
}
