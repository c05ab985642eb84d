//! Recomputes the counters, indexes and hash that `apply` maintains from the primary records, and compares the two.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::store::Table;
use flotilla_oci::{Descriptor, Digest, Manifest, Name};
use flotilla_registry::{
    image::{ImageRecord, Provenance},
    kms::KeyId,
};

use crate::{
    Cluster, DeletedImage, KeyShare, LinkRecord, ReplicationRecord, ScanRecord, StateHash, TagRecord, WaitingImage,
    format::*, meta::Counters, tables::remotes::deleted_reference_key, tests::support::Replica,
};

/// Checks all derived data of the replica.
///
/// # Panics
/// If a counter, an index or the state hash disagrees with the primary records.
pub(crate) fn check(replica: &Replica) {
    let tables = replica.tables();
    let mut expected: BTreeMap<Table, BTreeSet<Vec<u8>>> = BTreeMap::new();
    let mut manifests: BTreeMap<Digest, u64> = BTreeMap::new();
    // For each blob, the number of cached references, pushed references and links.
    let mut blobs: BTreeMap<Digest, (u64, u64, u64)> = BTreeMap::new();
    let repositories = tables.repositories(None, 1_000).unwrap();
    for repository in &repositories {
        let name = &repository.name;
        let images = tables.images(name, None, 1_000).unwrap();
        for image in &images {
            *manifests.entry(image.digest).or_default() += 1;
            let bytes =
                tables.manifest_bytes(&image.digest).unwrap().expect("every image must have its manifest's bytes");
            let manifest = Manifest::parse(None, &bytes).unwrap();
            let referenced = referenced(replica, name, &manifest);
            for layer in manifest.foreign_layers.iter().filter(|layer| !referenced.contains(&layer.digest)) {
                expected.entry(ABSENT_LAYERS).or_default().insert(digest_pair_key(name, &layer.digest, &image.digest));
            }
            for blob in referenced {
                let counted = blobs.entry(blob).or_default();
                match image.provenance {
                    Provenance::Cached => counted.0 += 1,
                    Provenance::Pushed => counted.1 += 1,
                }
            }
            for child in &manifest.children {
                expected.entry(CHILDREN).or_default().insert(digest_pair_key(name, &child.digest, &image.digest));
            }
            if let Some(subject) = &manifest.subject {
                expected.entry(REFERRERS).or_default().insert(digest_pair_key(name, &subject.digest, &image.digest));
            }
            assert_eq!(image.size.0, size(&images, &manifest), "size of {}", image.digest);
        }
        let pushed = images.iter().filter(|image| image.provenance == Provenance::Pushed).count() as u64;
        assert_eq!(tables.pushed_images(name).unwrap(), pushed, "pushed images of {name}");
        for (tag, record) in tables.tags(name, None, 1_000).unwrap() {
            assert!(tables.image(name, &record.digest).unwrap().is_some(), "tag {tag} names no image");
            expected.entry(TAGS_BY_DIGEST).or_default().insert(digest_tag_key(name, &record.digest, &tag));
        }
    }
    let deleted = deleted(replica, &mut blobs);
    check_scans(replica, &mut blobs);
    for (key, row) in replica.rows(LINKS) {
        let record: LinkRecord = decode_row(LINKS, &row).unwrap();
        let at = key.iter().position(|byte| *byte == 0).unwrap();
        let digest = read_digest(LINKS, &key[at + 1..]).unwrap();
        assert_eq!(tables.blob(&digest).unwrap().unwrap().size, Some(record.size));
        blobs.entry(digest).or_default().2 += 1;
    }

    for table in [TAGS_BY_DIGEST, CHILDREN, REFERRERS, ABSENT_LAYERS] {
        let keys: BTreeSet<Vec<u8>> = replica.rows(table).into_iter().map(|(key, _)| key.to_vec()).collect();
        assert_eq!(keys, expected.remove(&table).unwrap_or_default(), "{table:?}");
    }
    let keys = |table| BTreeSet::from_iter(replica.rows(table).into_iter().map(|(key, _)| key.to_vec()));
    for (part, whole) in
        [(TAG_SOURCES, TAGS), (DELETED_TAG_ORIGINS, DELETED_IMAGES), (FORMER_REPLICATIONS, UNSENT_TAGS)]
    {
        assert!(keys(part).is_subset(&keys(whole)), "{part:?}");
    }
    let mut stored: BTreeSet<Vec<u8>> = manifests.keys().chain(&deleted).map(Digest::key).collect();
    let blocked = keys(BLOCKED_MANIFESTS);
    stored.extend(keys(MANIFESTS).into_iter().filter(|key| blocked.iter().any(|row| row.starts_with(key))));
    for table in [MANIFESTS, MANIFEST_BYTES] {
        assert_eq!(keys(table), stored, "{table:?}");
    }
    for digest in manifests.keys().chain(&deleted) {
        let references = manifests.get(digest).copied().unwrap_or_default();
        assert_eq!(tables.manifest(digest).unwrap().unwrap().references, references);
    }
    for (key, _) in replica.rows(BLOBS) {
        let digest = read_digest(BLOBS, &key).unwrap();
        let record = tables.blob(&digest).unwrap().unwrap();
        let counted = blobs.remove(&digest).unwrap_or_default();
        assert_eq!((record.cached_references, record.pushed_references, record.links), counted, "{digest}");
        assert_eq!(record.unreferenced_since.is_none(), counted != (0, 0, 0), "{digest}");
    }
    assert!(blobs.is_empty(), "blobs without a record: {blobs:?}");
    // No row may belong to a deleted repository.
    let names: BTreeSet<&[u8]> = repositories.iter().map(|repository| repository.name.as_str().as_bytes()).collect();
    let tables_of_names = [
        TAGS,
        TAGS_BY_DIGEST,
        IMAGES,
        LINKS,
        CHILDREN,
        REFERRERS,
        ARCHIVED_IMAGES,
        LIFECYCLE_RUNS,
        PUSHED_IMAGES,
        REPLICATIONS,
        DELETED_IMAGES,
        RETAINED_LAYERS,
        REPOSITORY_USAGE,
        IMAGE_GRADES,
        ARRIVALS,
        MIGRATED,
    ];
    for table in tables_of_names {
        for (key, _) in replica.rows(table) {
            assert!(key.split(|byte| *byte == 0).next().is_some_and(|name| names.contains(name)), "{table:?}");
        }
    }
    let rows = |table| replica.rows(table).len() as u64;
    let counters = Counters {
        rules: rows(CACHE_RULES),
        templates: rows(TEMPLATES),
        repositories: rows(REPOSITORIES),
        idempotency: rows(IDEMPOTENCY),
    };
    assert_eq!(tables.counters().unwrap(), counters);
    assert_eq!(rows(IDEMPOTENCY), rows(IDEMPOTENCY_BY_TIME));
    for (key, _) in replica.rows(BLOB_ROOTS) {
        let digest = read_digest(BLOB_ROOTS, &key).unwrap();
        assert!(tables.blob(&digest).unwrap().is_some(), "blob {digest} has a root but no record");
    }
    for (key, _) in replica.rows(ARCHIVED_IMAGES) {
        let mut images = replica.rows(IMAGES).into_iter().chain(replica.rows(DELETED_IMAGES));
        assert!(images.any(|(image, _)| image == key), "an archive record has no image");
        let (name, digest) = read_digest_key(ARCHIVED_IMAGES, &key).unwrap();
        let is_archived = |digest: &Digest| tables.archive(&name, digest).unwrap().is_some_and(|it| it.archived);
        let is_needed = !tables.holds_signatures(&name, &digest).unwrap();
        if tables.meta().unwrap().restores_whole_images() && is_archived(&digest) && is_needed {
            let indexes = tables.parent_lists(&name, &digest).unwrap();
            assert!(indexes.iter().all(is_archived), "an active index lists the archived image {digest}");
        }
    }
    check_replication(replica);
    check_remote_deletions(replica);
    check_key_shares(replica);
    super::usage_recount::check(replica);
    let events = tables.event_range().unwrap();
    let kept: Vec<u64> = tables.events(0, 1_000).unwrap().into_iter().map(|(number, _)| number).collect();
    assert_eq!(kept, (events.first..events.next).collect::<Vec<_>>());
    check_cluster(replica);
    assert_eq!(tables.hash().unwrap(), rehash(replica));
}

/// Returns the blobs that an image requires, and its linked foreign layers.
fn referenced(replica: &Replica, name: &Name, manifest: &Manifest) -> BTreeSet<Digest> {
    let is_linked = |layer: &&Descriptor| replica.tables().link(name, &layer.digest).unwrap().is_some();
    manifest.blobs.iter().chain(manifest.foreign_layers.iter().filter(is_linked)).map(|blob| blob.digest).collect()
}

/// Returns the blobs that are kept for a deleted image.
fn retained(replica: &Replica, name: &Name, image: &Digest, manifest: &Manifest) -> BTreeSet<Digest> {
    let is_kept = |layer: &&Descriptor| {
        let key = digest_pair_key(name, image, &layer.digest);
        replica.rows(RETAINED_LAYERS).iter().any(|(stored, _)| *stored == key)
    };
    manifest.blobs.iter().chain(manifest.foreign_layers.iter().filter(is_kept)).map(|blob| blob.digest).collect()
}

/// Checks the tables of deleted but restorable images, and returns their digests. Each such image counts as one link of
/// its blobs in `blobs`.
fn deleted(replica: &Replica, blobs: &mut BTreeMap<Digest, (u64, u64, u64)>) -> BTreeSet<Digest> {
    let tables = replica.tables();
    let (mut by_time, mut manifests) = (BTreeSet::new(), BTreeMap::<Digest, u64>::new());
    for (key, row) in replica.rows(DELETED_IMAGES) {
        let (name, digest) = read_digest_key(DELETED_IMAGES, &key).unwrap();
        assert!(
            tables.image(&name, &digest).unwrap().is_none(),
            "image {digest} is both deleted and in its repository"
        );
        let record: DeletedImage = decode_row(DELETED_IMAGES, &row).unwrap();
        by_time.insert(deletion_key(record.deleted_at, &name, &digest));
        *manifests.entry(digest).or_default() += 1;
        let bytes = tables.manifest_bytes(&digest).unwrap().expect("a restorable image must keep its manifest");
        let manifest = Manifest::parse(None, &bytes).unwrap();
        for blob in retained(replica, &name, &digest, &manifest) {
            blobs.entry(blob).or_default().2 += 1;
        }
    }
    let keys: BTreeSet<Vec<u8>> = replica.rows(DELETED_BY_TIME).into_iter().map(|(key, _)| key.to_vec()).collect();
    assert_eq!(keys, by_time);
    let counted = replica.rows(DELETED_MANIFESTS).into_iter().map(|(key, row)| {
        let count: u64 = decode_row(DELETED_MANIFESTS, &row).unwrap();
        (read_digest(DELETED_MANIFESTS, &key).unwrap(), count)
    });
    assert_eq!(counted.collect::<BTreeMap<_, _>>(), manifests);
    manifests.into_keys().collect()
}

/// Checks the queue of scans against the repositories that wait. Each result counts as one link of its blobs in
/// `blobs` for each of its keys.
fn check_scans(replica: &Replica, blobs: &mut BTreeMap<Digest, (u64, u64, u64)>) {
    let (tables, mut queue) = (replica.tables(), BTreeSet::new());
    for (digest, name, scan) in tables.image_scans(None, 1_000).unwrap() {
        assert!(tables.image(&name, &digest).unwrap().is_some(), "{digest} has a scan but no image");
        assert!(scan.pending.is_none() || tables.scan(&digest).unwrap().unwrap().task.is_some());
    }
    for (key, _) in replica.rows(SCANS) {
        let digest = read_digest(SCANS, &key).unwrap();
        let record: ScanRecord = tables.scan(&digest).unwrap().unwrap();
        let scans = tables.scans_of_manifest(&digest).unwrap();
        assert!(!scans.is_empty(), "no repository has asked for the scan of {digest}");
        assert_eq!(record.task.is_some(), scans.iter().any(|(_, scan)| scan.pending.is_some()));
        queue.extend(record.task.map(|task| scan_queue_key(task.priority, &digest)));
        for blob in record.result.iter().flat_map(|result| result.blobs()) {
            blobs.entry(blob.digest).or_default().2 += scan_keys(replica, &digest).len() as u64;
        }
    }
    assert_eq!(tables.queued_scans().unwrap(), queue.len() as u64);
    assert_eq!(replica.rows(SCAN_QUEUE).into_iter().map(|(key, _)| key.to_vec()).collect::<BTreeSet<_>>(), queue);
}

fn scan_keys(replica: &Replica, digest: &Digest) -> Vec<Option<KeyId>> {
    replica.tables().row(SCAN_KEYS, &digest.key()).unwrap().unwrap_or(vec![None])
}

/// Checks the counts of each blob's links and references by key.
fn check_key_shares(replica: &Replica) {
    let (tables, mut expected) = (replica.tables(), BTreeMap::<(Digest, KeyId), (u64, u64)>::new());
    let mut add = |key: Option<KeyId>, blob: Digest, is_link: bool| {
        let Some(key) = key else { return };
        let (links, references) = expected.entry((blob, key)).or_default();
        *(if is_link { links } else { references }) += 1;
    };
    for table in [LINKS, IMAGES, DELETED_IMAGES] {
        for (row_key, _) in replica.rows(table) {
            let (name, digest) = read_digest_key(table, &row_key).unwrap();
            let key = tables.repository(&name).unwrap().unwrap().settings.encryption.key();
            let mut blobs = BTreeSet::from([digest]);
            if table != LINKS {
                let manifest = Manifest::parse(None, &tables.manifest_bytes(&digest).unwrap().unwrap());
                blobs = match table {
                    IMAGES => referenced(replica, &name, &manifest.unwrap()),
                    _ => retained(replica, &name, &digest, &manifest.unwrap()),
                };
            }
            let key = key.or((table == DELETED_IMAGES).then_some(KeyId::CLUSTER));
            blobs.into_iter().for_each(|blob| add(key, blob, table != IMAGES));
        }
    }
    for (row_key, _) in replica.rows(SCAN_KEYS) {
        let digest = read_digest(SCAN_KEYS, &row_key).unwrap();
        let result = tables.scan(&digest).unwrap().unwrap().result.unwrap();
        for key in scan_keys(replica, &digest) {
            result.blobs().for_each(|blob| add(key, blob.digest, true));
        }
    }
    let stored = replica.rows(BLOB_KEYS).into_iter().flat_map(|(key, row)| {
        let (digest, shares) = (read_digest(BLOB_KEYS, &key).unwrap(), decode_row::<Vec<KeyShare>>(BLOB_KEYS, &row));
        shares.unwrap().into_iter().map(move |share| ((digest, share.key), (share.links, share.references)))
    });
    let mut stored = stored.collect::<BTreeMap<_, _>>();
    // The cluster's key counts only those restorable images whose layer had moved when they were deleted.
    for (share, (at_most, _)) in expected.extract_if(.., |(_, key), _| *key == KeyId::CLUSTER) {
        let (links, references) = stored.remove(&share).unwrap_or_default();
        assert!(links <= at_most && references == 0, "{share:?} has {links} links, for {at_most} restorable images");
    }
    assert_eq!(stored, expected);
}

/// Checks that every replication record belongs to an image, and that exactly the waiting records are in their region's
/// queue.
fn check_replication(replica: &Replica) {
    let mut queue = BTreeSet::new();
    for (key, row) in replica.rows(REPLICATIONS) {
        let name_ends = key.iter().position(|byte| *byte == 0).unwrap();
        let (place, region) = key.split_at(name_ends + 1 + Digest::Sha256([0; 32]).key().len());
        let (repository, digest) = read_digest_key(REPLICATIONS, place).unwrap();
        assert!(
            replica.tables().image(&repository, &digest).unwrap().is_some(),
            "{digest} has a replication record but no image"
        );
        let record: ReplicationRecord = decode_row(REPLICATIONS, &row).unwrap();
        if record.is_waiting() {
            let image = WaitingImage { wanted_at: record.wanted_at, repository, digest };
            queue.insert(waiting_key(std::str::from_utf8(&region[1..]).unwrap(), &image));
        }
    }
    let waiting: BTreeSet<Vec<u8>> = replica.rows(REPLICATION_QUEUE).into_iter().map(|(key, _)| key.to_vec()).collect();
    assert_eq!(waiting, queue);
}

/// Checks the index and the counts of the waiting deletions, and that none of them would undo a push.
fn check_remote_deletions(replica: &Replica) {
    let (tables, mut numbers) = (replica.tables(), BTreeMap::new());
    for to in tables.deleting_destinations().unwrap() {
        let waiting = tables.remote_deletions(&to, None, 1_000).unwrap();
        assert_eq!(tables.remote_deletion_counts(&to).unwrap().waiting, waiting.len() as u64);
        for deletion in waiting {
            let (name, digest) = (&deletion.repository, &deletion.digest);
            let is_back = match &deletion.tag {
                Some(tag) => tables.tags_of(name, digest).unwrap().contains(tag),
                None => tables.image(name, digest).unwrap().is_some(),
            };
            assert!(!is_back, "{deletion:?} would undo a push");
            let route = tables.route(&to, name).unwrap();
            assert!(route.is_some_and(|route| route.deleted.is_some()), "no rule asks for {deletion:?}");
            numbers.insert(deleted_reference_key(&to, name, digest, deletion.tag.as_ref()), deletion.number);
        }
    }
    assert_eq!(numbers.len(), replica.rows(REMOTE_DELETIONS).len());
    let stored = replica.rows(REMOTE_DELETION_NUMBERS).into_iter();
    let stored = stored.map(|(key, row)| (key.to_vec(), decode_row::<u64>(REMOTE_DELETION_NUMBERS, &row).unwrap()));
    assert_eq!(stored.collect::<BTreeMap<_, _>>(), numbers);
}

/// Checks that the ring matches the node records, and that no two members share a name or a key pair.
fn check_cluster(replica: &Replica) {
    let tables = replica.tables();
    let cluster = tables.cluster(&Cluster::default()).unwrap();
    let meta = tables.meta().unwrap();
    if meta.cluster.is_none() {
        return;
    }
    let epochs: Vec<u64> = cluster.map.epochs().collect();
    assert!(epochs.len() <= 9 && epochs.first() == Some(&meta.ring_epoch), "{epochs:?}");
    let sharing = cluster.nodes.values().filter(|node| node.weight() > 0).map(|node| (node.id(), node.weight()));
    let on_ring = cluster.map.nodes().iter().filter(|node| node.weight > 0).map(|node| (node.id, node.weight));
    assert_eq!(on_ring.collect::<BTreeMap<_, _>>(), sharing.collect::<BTreeMap<_, _>>());
    let settled = epochs.last().copied().unwrap_or_default();
    let placed = cluster.active(None).filter(|node| node.weight() > 0);
    let placed = placed.map(|node| node.member.as_ref().map_or(0, |member| member.placed)).min().unwrap_or_default();
    assert!(
        epochs.len() == 1 || epochs[epochs.len() - 2] > placed,
        "ring {settled} must be dropped, because all nodes have placed epoch {placed}"
    );
    let names: BTreeSet<&str> = cluster.present().map(|node| node.record.name.as_str()).collect();
    assert_eq!(names.len(), cluster.present().count());
    let pins = || cluster.present().filter_map(|node| Some(node.member.as_ref()?.spki)).filter(|spki| *spki != [0; 32]);
    assert_eq!(pins().collect::<BTreeSet<_>>().len(), pins().count());
}

/// Returns the expected size of an image: its config plus its layers, or for an index its largest stored child.
fn size(images: &[ImageRecord], manifest: &Manifest) -> u64 {
    let children = manifest.children.iter().map(|child| child.digest);
    let present = children.filter_map(|child| images.iter().find(|image| image.digest == child));
    let largest = present.map(|image| image.size.0).max().unwrap_or_default();
    manifest.blobs.iter().map(|blob| blob.size.0).sum::<u64>().max(largest)
}

fn rehash(replica: &Replica) -> StateHash {
    let mut hash = StateHash::default();
    for table in TABLES.into_iter().filter(|table| *table != BOOKKEEPING) {
        for (key, row) in replica.rows(table) {
            hash.replace(table, &key, None, Some(&row));
        }
    }
    hash
}

/// Returns every tag of every repository, by row key.
pub(crate) fn all_tags(replica: &Replica) -> BTreeMap<Vec<u8>, TagRecord> {
    replica.rows(TAGS).into_iter().map(|(key, row)| (key.to_vec(), decode_row(TAGS, &row).unwrap())).collect()
}

/// Returns all rows except those that even a refused operation changes, such as stored replies and the time.
pub(crate) fn content_rows(replica: &Replica) -> Vec<(Table, Vec<flotilla_base::store::Row>)> {
    let kept = [BOOKKEEPING, META, PROCESSES, REPLIES];
    TABLES.into_iter().filter(|table| !kept.contains(table)).map(|table| (table, replica.rows(table))).collect()
}
