//! Recomputes the usage of every repository and prefix from the images, links and scans.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::{Prefix, document::ScanType, image::Provenance, scan::Severity};

use crate::{Usage, WorstFinding, format::*, tests::support::Replica, usage::BlobUse};

/// For each blob, its size and whether a pushed image names it.
type Blobs = BTreeMap<Digest, (u64, bool)>;

pub(super) fn check(replica: &Replica) {
    let tables = replica.tables();
    if !tables.meta().unwrap().knows_teams() {
        let is_empty = |table| replica.rows(table).is_empty();
        assert!([BLOB_USES, REPOSITORY_USAGE, PREFIX_USAGE, IMAGE_GRADES].into_iter().all(is_empty));
        return;
    }
    let (mut prefixes, mut references) = (BTreeMap::<Prefix, Blobs>::new(), 0);
    for name in tables.repositories(None, 1_000).unwrap().into_iter().map(|repository| repository.name) {
        let (usage, mut own, mut worst) = (tables.repository_usage(&name).unwrap(), Blobs::new(), None);
        let images = tables.images(&name, None, 1_000).unwrap();
        for image in &images {
            let blobs = tables.blobs_of(&name, &tables.parsed_manifest(image).unwrap().unwrap()).unwrap();
            for digest in blobs.iter().map(|blob| blob.digest).collect::<BTreeSet<_>>() {
                references += 1;
                for latest in tables.latest_images_using(&name, &digest).unwrap() {
                    let manifest = tables.parsed_manifest(&latest).unwrap().unwrap();
                    assert!(manifest.named_blobs().any(|blob| blob.digest == digest), "latest image of {digest}");
                    assert!(tables.meta().unwrap().level >= 26, "older nodes cannot read a row with a hint");
                }
                let Some(link) = tables.link(&name, &digest).unwrap() else { continue };
                let is_pushed = image.provenance == Provenance::Pushed;
                own.entry(digest).or_insert((link.size.0, false)).1 |= is_pushed;
                for prefix in Prefix::above(&name) {
                    prefixes.entry(prefix).or_default().entry(digest).or_insert((link.size.0, false)).1 |= is_pushed;
                }
            }
            assert!(usage.last_pulled_at >= image.last_pulled_at, "last pull of {name}");
            if tables.image_scan(&name, &image.digest).unwrap().is_some_and(|scan| scan.has_result) {
                let counts = tables.scan(&image.digest).unwrap().unwrap().result.unwrap().all_counts;
                worst = worst.max(Severity::ALL.into_iter().rfind(|severity| counts.get(*severity) > 0));
            }
        }
        assert_eq!(usage.bytes, total(&own), "usage of {name}");
        let found = usage.worst_finding(ScanType::Enhanced);
        assert_eq!(if let WorstFinding::Found(severity) = found { Some(severity) } else { None }, worst, "{name}");
        assert!(usage.images <= images.len() as u64, "images of {name}");
        assert!(usage.graded.iter().all(|counts| counts.iter().sum::<u64>() <= usage.images), "grades of {name}");
    }
    prefixes.retain(|_, blobs| total(blobs) != Usage::default());
    for (prefix, blobs) in &prefixes {
        assert_eq!(tables.prefix_usage(prefix).unwrap(), total(blobs), "usage of {prefix}");
    }
    assert_eq!(replica.rows(PREFIX_USAGE).len(), prefixes.len(), "a prefix without usage has a row");
    let counted = replica.rows(BLOB_USES).into_iter().map(|(_, row)| BlobUse::decode(&row).unwrap());
    assert_eq!(counted.map(|row| row.images).sum::<u64>(), references);
}

fn total(blobs: &Blobs) -> Usage {
    let pushed = blobs.values().filter(|(_, is_pushed)| *is_pushed).map(|(size, _)| size).sum();
    Usage { size: ByteLen(blobs.values().map(|(size, _)| size).sum()), pushed: ByteLen(pushed) }
}
