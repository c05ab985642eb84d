//! Tests that the work on a repository grows linearly with its size, by counting the rows that are read.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use flotilla_base::{
    LogIndex,
    store::{InMemoryStore, Row, Rows, Store, StoreError, Table},
};

use super::foreign_layers::world_at;
use crate::{
    CommandBatch, DueImage, LifecycleRun, MAX_LEVEL, MAX_LIFECYCLE_IMAGES, Op, Overlay, apply, policy_hash, tags_hash,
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
    let entry = CommandBatch { at: world.now, commands: vec![world.command(op)] }.encode().unwrap();
    let rows = CountedRows(&world.replica.store, AtomicUsize::new(0));
    let mut overlay = Overlay::over(&rows).unwrap();
    apply(&mut overlay, &entry).unwrap().remove(0).unwrap();
    world.replica.store.write(overlay.finish(LogIndex(world.replica.applied), None).0).unwrap();
    rows.1.into_inner()
}

/// Returns a replicated repository with `count` tagged images, and each image as a lifecycle run names it.
fn with_images(count: usize) -> (World, Vec<DueImage>) {
    let (mut world, mut due) = (world_at(MAX_LEVEL), Vec::new());
    for number in 0..count {
        let image = Image::of(format!(r#"{{"config":{{"digest":"{}","size":{number}}}}}"#, blob(0)));
        let push = world.push_image(APP, Some(&format!("v{number}")), &image);
        due.push(DueImage { digest: image.digest, tags: tags_hash(push.tag.as_slice()), archive: false });
        world.ok(Op::PushImage(Box::new(push)));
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
