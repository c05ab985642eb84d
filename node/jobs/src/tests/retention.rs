//! Tests of deleting cached images and repositories that are no longer used.

use bytes::Bytes;
use flotilla_oci::{Digest, MediaType};
use flotilla_registry::{cache_rule::Origin, repository::Mutability};
use flotilla_state::{ImageMark, ImportImage, MarkChange, MarkChanges, Op, TagUpdate, UsageReport};
use flotilla_storage::Evictable;
use flotilla_transfer::EvictionPolicy;

use super::{fleet::digest_of, *};
use crate::retention::{DeletedCounts, delete_unused};

const HOUR: Duration = Duration::from_secs(3600);

impl Fleet {
    /// Imports a unique image into `hub/NAME`, by tag or by digest.
    pub(super) fn import(&self, name: &str, tag: Option<&str>) -> Digest {
        self.import_with(name, tag, &format!("{name}{tag:?}"))
    }

    fn import_with(&self, name: &str, tag: Option<&str>, config: &str) -> Digest {
        let config = digest_of(config.as_bytes());
        let manifest = format!(
            r#"{{"schemaVersion":2,"mediaType":"{}","config":{{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"{config}","size":2}},"layers":[]}}"#,
            MediaType::OCI_MANIFEST
        );
        self.import_manifest(name, tag, MediaType::OCI_MANIFEST, manifest)
    }

    fn import_manifest(&self, name: &str, tag: Option<&str>, media_type: &str, manifest: String) -> Digest {
        let (view, rule) = (self.view(), "hub".parse().unwrap());
        let repository = format!("hub/{name}").parse().unwrap();
        let digest = digest_of(manifest.as_bytes());
        self.run(Op::ImportImage(Box::new(ImportImage {
            expect_incarnation: view.tables().repository(&repository).unwrap().map(|held| held.incarnation),
            repository,
            expect_rule_version: view.rules.get(&rule).unwrap().version,
            origin: Origin { rule, name: name.parse().unwrap() },
            tag: tag.map(|tag| TagUpdate { tag: tag.parse().unwrap(), expect_version: 0 }),
            digest,
            media_type: MediaType(media_type.into()),
            len: ByteLen(manifest.len() as u64),
            bytes: Some(Bytes::from(manifest)),
        })));
        digest
    }

    pub(super) fn is_image(&self, name: &str, digest: &Digest) -> bool {
        let repository = format!("hub/{name}").parse().unwrap();
        self.view().tables().image(&repository, digest).unwrap().is_some()
    }

    fn is_repository(&self, name: &str) -> bool {
        self.view().tables().repository(&format!("hub/{name}").parse().unwrap()).unwrap().is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn unused_untagged_images_are_deleted_along_with_emptied_repositories() {
    let fleet = Fleet::founded(RepairConfig::default()).await;
    let (tagged, untagged) = (fleet.import("app", Some("v1")), fleet.import("app", None));
    let (alone, frozen) = (fleet.import("old", None), fleet.import("frozen", None));
    let mutability = Mutability::Immutable;
    fleet.run(Op::PutMutability { name: "hub/frozen".parse().unwrap(), mutability });
    let run = async || delete_unused(&**fleet.world(), &fleet.world().views, HOUR * 2).await.unwrap();
    fleet.advance_clock(HOUR);
    assert_eq!(run().await, DeletedCounts::default(), "nothing must be deleted within the retention period");
    fleet.advance_clock(HOUR);
    let young = fleet.import("app", Some("v2"));
    assert_eq!(run().await, DeletedCounts { images: 3, repositories: 1 });
    assert!(fleet.is_image("app", &tagged) && fleet.is_image("app", &young) && !fleet.is_image("app", &untagged));
    assert!(!fleet.is_image("old", &alone) && !fleet.is_repository("old"));
    assert!(
        !fleet.is_image("frozen", &frozen) && fleet.is_repository("frozen"),
        "an emptied repository with changed settings must stay"
    );

    // Without its rule the image could not be fetched again, so it is kept.
    let last = fleet.import("last", None);
    fleet.run(Op::DeleteCacheRule { prefix: "hub".parse().unwrap() });
    fleet.advance_clock(HOUR);
    fleet.advance_clock(HOUR);
    assert_eq!(run().await, DeletedCounts::default());
    assert!(fleet.is_image("last", &last));
}

#[tokio::test(start_paused = true)]
async fn an_idle_image_in_use_keeps_its_record_and_its_blobs() {
    let fleet = Fleet::founded(RepairConfig::default()).await;
    let (running, idle) = (fleet.import("running", None), fleet.import("idle", None));
    let policy = EvictionPolicy::new(fleet.world().views.clone());
    let configs = [digest_of(b"runningNone"), digest_of(b"idleNone")];
    assert_eq!(policy.in_use(&configs), [false, false]);
    let changes = vec![("hub/running".parse().unwrap(), running, MarkChange::Put(ImageMark::default()))];
    let report = MarkChanges { cluster: "prod".into(), by: String::new(), completes: true, changes };
    fleet.run(Op::ChangeMarks(Box::new(report)));
    assert_eq!(policy.in_use(&configs), [true, false]);
    fleet.advance_clock(HOUR);
    let deleted = delete_unused(&**fleet.world(), &fleet.world().views, HOUR).await.unwrap();
    assert_eq!(deleted, DeletedCounts { images: 1, repositories: 1 });
    assert!(fleet.is_image("running", &running) && !fleet.is_image("idle", &idle));
}

#[tokio::test(start_paused = true)]
async fn a_run_stops_deleting_when_the_rule_goes_offline() {
    let fleet = Fleet::founded(RepairConfig::default()).await;
    let images = Vec::from_iter((0..250).map(|number| fleet.import_with("app", None, &number.to_string())));
    fleet.advance_clock(HOUR);
    let count = || images.iter().filter(|digest| fleet.is_image("app", digest)).count();
    let switch = async {
        while count() == images.len() {
            tokio::task::yield_now().await;
        }
        fleet.take_rule_offline();
        count()
    };
    let (run, left) = tokio::join!(delete_unused(&**fleet.world(), &fleet.world().views, HOUR), switch);
    assert!(run.is_ok() && left > 0);
    assert_eq!(count(), left, "the last copy of an image must stay");
}

#[tokio::test(start_paused = true)]
async fn an_index_stays_while_one_of_its_children_is_pulled() {
    let fleet = Fleet::founded(RepairConfig::default()).await;
    let [pulled, idle] = ["pulled", "idle"].map(|config| fleet.import_with("app", None, config));
    let [kept, deleted] = [pulled, idle].map(|child| {
        let entry = format!(r#"{{"mediaType":"{}","digest":"{child}","size":2}}"#, MediaType::OCI_MANIFEST);
        let index = format!(r#"{{"schemaVersion":2,"mediaType":"{}","manifests":[{entry}]}}"#, MediaType::OCI_INDEX);
        fleet.import_manifest("app", None, MediaType::OCI_INDEX, index)
    });
    fleet.advance_clock(HOUR);
    let pulls = vec![("hub/app".parse().unwrap(), pulled, fleet.view().meta.time)];
    fleet.run(Op::RecordUse(UsageReport { pulled: pulls, ..UsageReport::default() }));
    delete_unused(&**fleet.world(), &fleet.world().views, HOUR).await.unwrap();
    assert!(fleet.is_image("app", &kept), "a gate finds the child's signature through its index");
    assert!(!fleet.is_image("app", &deleted));
}
