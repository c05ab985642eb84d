//! Tests that the work on a repository grows linearly with its size, by counting the rows that are read.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use flotilla_base::{
    LogIndex,
    store::{InMemoryStore, Row, Rows, Store, StoreError, Table},
};
use flotilla_registry::{Refusal, image::ImageId};

use super::{foreign_layers::world_at, recount};
use crate::{
    CommandBatch, DueImage, LifecycleRun, MAX_LEVEL, MAX_LIFECYCLE_IMAGES, Op, Overlay, apply, policy_hash,
    tests::support::*,
};

const APP: &str = "own/app";
/// Maximum number of rows that are read to delete one image.
const ROWS_PER_IMAGE: usize = 100;

struct CountedRows<'a>(&'a InMemoryStore, AtomicUsize);

impl Rows for CountedRows<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(table, key)
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        let page = self.0.page(table, from, limit)?;
        self.1.fetch_add(1 + page.len(), Ordering::Relaxed);
        Ok(page)
    }
}

/// Applies `op`, and returns the number of rows that it read.
fn rows_read_by(world: &mut World, op: Op) -> usize {
    rows_read_by_all(world, vec![op])
}

fn rows_read_by_all(world: &mut World, ops: Vec<Op>) -> usize {
    let commands = ops.into_iter().map(|op| world.command(op)).collect();
    let entry = CommandBatch { at: world.now, commands }.encode().unwrap();
    let rows = CountedRows(&world.replica.store, AtomicUsize::new(0));
    let mut overlay = Overlay::over(&rows).unwrap();
    for reply in apply(&mut overlay, &entry).unwrap() {
        reply.unwrap();
    }
    world.replica.store.write(overlay.finish(LogIndex(world.replica.applied), None).0).unwrap();
    rows.1.into_inner()
}

/// Returns a replicated repository with `count` tagged images, and each image as a lifecycle run names it.
fn with_images(count: usize) -> (World, Vec<DueImage>) {
    let (mut world, mut due) = (world_at(MAX_LEVEL), Vec::new());
    for number in 0..count {
        let image = Image::of(format!(r#"{{"config":{{"digest":"{}","size":{number}}}}}"#, blob(0)));
        let push = world.push_image(APP, Some(&format!("v{number}")), &image);
        world.ok(Op::PushImage(Box::new(push)));
        due.push(world.due(APP, image.digest, false));
    }
    due.sort_by_key(|image| image.digest);
    (world, due)
}

#[test]
fn deleting_a_repository_reads_a_fixed_number_of_rows_per_image() {
    for count in [100, 800] {
        let (mut world, _) = with_images(count);
        let rows = rows_read_by(&mut world, Op::DeleteRepository { name: name(APP), force: true });
        assert!(rows <= count * ROWS_PER_IMAGE, "{rows} rows were read for {count} images");
    }
}

#[test]
fn a_lifecycle_run_reads_a_fixed_number_of_rows_per_image() {
    for count in [100, 800] {
        let ((mut world, due), mut rows) = (with_images(count), 0);
        world.ok(Op::PutLifecyclePolicy { name: name(APP), policy: Some("{}".into()) });
        let incarnation = world.tables().repository(&name(APP)).unwrap().unwrap().incarnation;
        for images in due.chunks(MAX_LIFECYCLE_IMAGES).map(<[DueImage]>::to_vec) {
            let run = LifecycleRun { repository: name(APP), incarnation, policy: policy_hash("{}"), images };
            rows += rows_read_by(&mut world, Op::RunLifecycle(Box::new(run)));
        }
        assert_eq!(world.tables().pushed_images(&name(APP)).unwrap(), 0);
        assert!(rows <= count * ROWS_PER_IMAGE, "{rows} rows were read for {count} images");
    }
}

#[test]
fn a_push_reads_the_same_rows_however_many_repositories_share_its_layers() {
    let (mut world, app) = (world_at(MAX_LEVEL), image(&[1, 2], None));
    let mut push = |repository: String| {
        world.ok(Op::CreateRepository { name: name(&repository), settings: Box::default() });
        for byte in 0..3 {
            let push = world.push_blob(&repository, blob(byte), 100);
            world.ok(Op::PushBlob(Box::new(push)));
        }
        let push = world.push_image(&repository, None, &app);
        rows_read_by(&mut world, Op::PushImage(Box::new(push)))
    };
    let rows: Vec<usize> = (100..200).map(|number| push(format!("team/{number}/app"))).collect();
    assert!(rows[99] <= rows[5], "{rows:?}");
}

#[test]
fn the_pushes_of_one_entry_read_their_shared_rows_once() {
    let rows_with = |layers: u8| {
        let mut world = world_at(MAX_LEVEL);
        for byte in 0..120 {
            let push = world.push_blob(APP, blob(byte), 100);
            world.ok(Op::PushBlob(Box::new(push)));
        }
        let images = (100..120).map(|own| image(&Vec::from_iter((1..layers).chain([own])), None));
        let pushes = images.map(|image| Op::PushImage(Box::new(world.push_image(APP, None, &image)))).collect();
        rows_read_by_all(&mut world, pushes)
    };
    let (few, many) = (rows_with(1), rows_with(11));
    assert!(many <= few + 10 * 20, "10 shared layers raised the reads from {few} to {many}");
}

#[test]
fn an_emptied_repository_shrinks_in_steps() {
    let (mut world, due) = with_images(300);
    let incarnation = world.tables().repository(&name(APP)).unwrap().unwrap().incarnation;
    let shrink = |incarnation| Op::ShrinkRepository { name: name(APP), incarnation };
    assert_eq!(world.run(shrink(incarnation)), Err(Refusal::RepositoryNotEmpty(name(APP))));
    for image in &due {
        let push = world.push_blob(APP, image.digest, 1);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    let images = due.iter().map(|image| ImageId { digest: Some(image.digest), tag: None }).collect();
    world.ok(Op::DeleteImages { repository: name(APP), images });
    assert_eq!(world.run(shrink(incarnation + 1)), Err(Refusal::Moved));
    assert!(world.tables().needs_shrinking(&name(APP)).unwrap());
    world.ok(shrink(incarnation));
    assert_eq!(world.tables().deleted_images(&name(APP), None, 1_000).unwrap().len(), 44);
    assert_eq!(world.tables().links_page(None, 1_000).unwrap().len(), 45);
    recount::check(&world.replica);
    assert!(!world.tables().needs_shrinking(&name(APP)).unwrap());
}

#[test]
fn a_listing_has_the_same_rows_as_single_lookups() {
    let (mut world, app) = (World::new(), name("hub/app"));
    for (repository, byte) in ["hub/ap", "hub/app", "hub/app2"].into_iter().flat_map(|it| (1..12).map(move |n| (it, n)))
    {
        let (child, absent) = (image(&[byte], None), image(&[byte, 99], None));
        world.pull(repository, None, &index(&[&child, &absent]));
        world.pull(repository, None, &child);
        for number in 1..byte {
            world.pull(repository, Some(&format!("v{byte}.{number}")), &child);
        }
        for digest in [index(&[&child, &absent]).digest, child.digest] {
            world.ok(Op::ArchiveImage { repository: name(repository), digest, archived: byte % 3 == 0 });
        }
    }
    let tables = world.tables();
    for limit in [1, 5, 100] {
        let (mut after, mut count) = (None, 0);
        while let page @ [.., last] = &*tables.image_rows(&app, after.as_ref(), limit).unwrap() {
            (after, count) = (Some(last.record.digest), count + page.len());
            for image in page {
                let digest = &image.record.digest;
                assert_eq!(image.tags, tables.tags_of(&app, digest).unwrap());
                assert_eq!(image.lists, tables.parent_lists(&app, digest).unwrap());
                assert_eq!(image.archive, tables.archive(&app, digest).unwrap().unwrap_or_default());
            }
        }
        assert_eq!(count, 22);
    }
}
