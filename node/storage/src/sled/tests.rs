use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use flotilla_base::store::{InMemoryStore, check_contract};
use proptest::prelude::*;

use super::{
    Batch, Bytes, FLUSH_BYTES, Row, Rows, Sled, Store, StoreError, Table,
    buffer::{Buffer, full_key},
    database, folders,
};

const T: Table = Table(3);

fn store() -> (tempfile::TempDir, PathBuf, Sled) {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("state");
    let store = Sled::open(&dir).unwrap();
    (folder, dir, store)
}

fn put(store: &Sled, key: impl Into<Vec<u8>>, value: impl Into<Bytes>) {
    let mut batch = Batch::default();
    batch.put(T, key, value);
    store.write(batch).unwrap();
}

#[test]
fn sled_satisfies_the_store_contract() {
    let (_folder, _, store) = store();
    check_contract(&store).unwrap();
}

#[test]
fn keys_with_a_common_prefix_keep_their_order() {
    let (_folder, _, store) = store();
    let keys: [&[u8]; 5] = [b"", b"a", b"a\0", b"a\0\0\0\0\0", b"b"];
    for key in keys {
        put(&store, key, [key, &[9; 20_000]].concat());
    }
    let page = store.page(T, b"", 10).unwrap();
    assert_eq!(page.len(), keys.len());
    for ((key, value), want) in page.iter().zip(keys) {
        assert_eq!(key, want);
        assert_eq!(&value[..want.len()], want);
    }
}

#[test]
fn synced_rows_survive_a_restart() {
    let (_folder, dir, store) = store();
    put(&store, "key", vec![1; 50_000]);
    store.make_durable().unwrap();
    drop(store);
    assert_eq!(Sled::open(&dir).unwrap().get(T, b"key").unwrap().unwrap(), vec![1; 50_000]);
}

#[test]
fn opening_a_locked_store_fails() {
    let (_folder, dir, _store) = store();
    let Err(StoreError::Io { source, .. }) = Sled::open(&dir) else { panic!("a second open must fail") };
    assert_eq!(source.kind(), io::ErrorKind::WouldBlock, "a locked store must not count as damaged");
}

#[test]
fn a_store_that_is_being_closed_is_waited_for() {
    let (_folder, dir, store) = store();
    drop(store);

    let closing = fs::File::open(dir.join("tree-0/db")).unwrap();
    closing.lock().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(closing);
        });
        Sled::open(&dir).unwrap();
    });
}

#[test]
fn a_panic_of_sled_at_open_is_an_error() {
    assert!(database::catching_panic::<()>(|| panic!("damaged log")).is_err());
}

#[test]
fn a_frozen_view_is_unaffected_by_concurrent_writes() {
    const KEYS: u32 = 3_000;
    let (_folder, _, store) = store();
    let value = |round: u32| Bytes::from(round.to_be_bytes().to_vec());
    let round = |round: u32| {
        let mut batch = Batch::default();
        // Each round stores its number under every second key, and removes the other keys.
        for n in (0..KEYS).filter(|n| n % 2 == round % 2) {
            batch.put(T, n.to_be_bytes(), value(round));
        }
        for n in (0..KEYS).filter(|n| n % 2 != round % 2) {
            batch.remove(T, n.to_be_bytes());
        }
        store.write(batch).unwrap();
        store.make_durable().unwrap();
    };
    round(0);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (1..).take_while(|_| !done.load(Ordering::Relaxed)).for_each(round);
        });
        for _ in 0..20 {
            let frozen = store.freeze().unwrap();
            let mut rows = Vec::new();
            let mut from = Vec::new();
            loop {
                let page = frozen.page(T, &from, 100).unwrap();
                let Some((last, _)) = page.last() else { break };
                from = [last.as_ref(), &[0]].concat();
                rows.extend(page);
            }
            assert_eq!(rows.len() as u32, KEYS / 2);
            let first = rows[0].1.clone();
            assert!(rows.iter().all(|(_, value)| *value == first), "all rows must come from one round of writes");
            assert_eq!(frozen.get(T, &rows[7].0).unwrap().unwrap(), first);
        }
        done.store(true, Ordering::Relaxed);
    });
}

fn all(rows: &dyn Rows) -> Vec<Row> {
    let mut all: Vec<Row> = Vec::new();
    loop {
        let from = all.last().map(|(key, _)| [&key[..], &[0]].concat()).unwrap_or_default();
        let page = rows.page(T, &from, 77).unwrap();
        if page.is_empty() {
            return all;
        }
        all.extend(page);
    }
}

/// Returns bytes that cannot be compressed.
fn noise(seed: u32, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&seed.to_be_bytes()).finalize_xof().fill(&mut bytes);
    bytes.into()
}

/// Returns a batch that gives each key a value of `len` bytes, or removes it.
fn batch_of(keys: impl IntoIterator<Item = u32>, len: Option<usize>) -> Batch {
    Batch(keys.into_iter().map(|key| ((T, key.to_be_bytes().to_vec()), len.map(|len| noise(key, len)))).collect())
}

fn disk_bytes(store: &Sled) -> u64 {
    store.inner.live.read().layers.tree.disk_bytes().unwrap()
}

fn sled_keys(store: &Sled) -> usize {
    store.inner.live.read().layers.tree.db.len()
}

fn compact_step(store: &Sled) -> bool {
    store.inner.flusher.lock().compact(&store.inner, 0)
}

#[derive(Clone, Debug)]
enum Step {
    Write { first: u32, count: usize, stride: usize, len: Option<usize> },
    Flush,
    Freeze,
    Thaw,
    Compact,
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let write = (0u32..400, 1usize..150, 1usize..4, proptest::option::weighted(0.6, 0usize..600));
    prop_oneof![
        10 => write.prop_map(|(first, count, stride, len)| Step::Write { first, count, stride, len }),
        6 => Just(Step::Flush),
        2 => Just(Step::Freeze),
        1 => Just(Step::Thaw),
        2 => Just(Step::Compact),
        1 => Just(Step::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn the_store_and_its_frozen_views_equal_a_map(steps in proptest::collection::vec(step(), 60)) {
        let (_folder, dir, mut store) = store();
        let (model, mut views) = (InMemoryStore::default(), Vec::new());
        for step in steps {
            match step {
                Step::Write { first, count, stride, len } => {
                    let mut batch = batch_of((first..).step_by(stride).take(count), len);
                    batch.put(Table(T.0 + 1), first.to_be_bytes(), "another table");
                    store.write(batch.clone()).unwrap();
                    model.write(batch).unwrap();
                }
                Step::Flush => store.make_durable().unwrap(),
                Step::Freeze => views.insert(0, (store.freeze().unwrap(), model.freeze().unwrap())),
                Step::Thaw => drop(views.pop()),
                Step::Compact => drop(compact_step(&store)),
                Step::Reopen => {
                    views.clear();
                    drop(store);
                    store = Sled::open(&dir).unwrap();
                }
            }
            let frozen = views.iter().map(|(view, model)| (&**view, &**model));
            for (rows, model) in frozen.chain([(&store as &dyn Rows, &model as &dyn Rows)]) {
                prop_assert!(all(rows) == all(model));
                for key in (0u32..800).step_by(13).map(u32::to_be_bytes) {
                    prop_assert_eq!(rows.get(T, &key).unwrap(), model.get(T, &key).unwrap());
                }
            }
        }
    }
}

#[test]
fn a_frozen_view_outlasts_the_deletion_of_a_hundred_mebibytes() {
    let (_folder, _, store) = store();
    let value = Bytes::from(vec![7; 100 << 10]);
    (0..1024u32).for_each(|key| put(&store, key.to_be_bytes(), value.clone()));
    store.make_durable().unwrap();
    let frozen = store.freeze().unwrap();
    store.write(batch_of(0..1024, None)).unwrap();
    store.make_durable().unwrap();
    assert_eq!(all(&*frozen).iter().filter(|(_, found)| *found == value).count(), 1024);

    drop(frozen);
    put(&store, "key", "value");
    store.make_durable().unwrap();
    assert_eq!(sled_keys(&store), 2, "only one pack and the totals may remain");
    assert!(store.size().0 < 100);
}

#[test]
fn neither_the_buffer_nor_sled_holds_each_row() {
    let (_folder, _, store) = store();
    for first in (0..150_000).step_by(1000) {
        store.write(batch_of(first..first + 1000, Some(20))).unwrap();
        assert!(store.inner.buffered_bytes() < 4 * FLUSH_BYTES);
    }
    store.make_durable().unwrap();
    assert!(sled_keys(&store) < 5_000);
}

#[test]
fn a_store_shrinks_while_it_is_written_to() {
    let (_folder, dir, store) = store();
    let model = InMemoryStore::default();
    let write = |batch: Batch| {
        model.write(batch.clone()).unwrap();
        store.write(batch).unwrap();
        store.make_durable().unwrap();
    };
    write(batch_of(0..3000, Some(10_000)));
    assert!(!compact_step(&store), "a store without garbage stays as it is");
    write(batch_of(1000..3000, None));
    let (before, frozen, expected) = (disk_bytes(&store), store.freeze().unwrap(), all(&model));
    let mut steps = 0;
    while compact_step(&store) {
        steps += 1;
        write(batch_of([steps, 999 - steps, 5000 + steps], Some(500)));
        write(batch_of([100 + steps, 900 - steps], None));
    }
    assert!(disk_bytes(&store) < before / 2 && all(&store) == all(&model) && all(&*frozen) == expected);
    drop((frozen, store));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "the old tree must be gone");
    assert!(all(&Sled::open(&dir).unwrap()) == all(&model));
}

#[test]
fn the_copy_of_an_interrupted_compaction_is_removed() {
    let (_folder, dir, store) = store();
    put(&store, "key", "value");
    drop(store);
    drop(database::open(&dir.join("tree-1")).unwrap());
    assert_eq!(Sled::open(&dir).unwrap().get(T, b"key").unwrap().unwrap(), "value");
    assert!(!dir.join("tree-1").exists());
}

/// Fills a store, and begins a flush that splits, joins and removes packs. Does `count` of its writes, and checks the
/// rows after each one. Returns the rows before and after the flush.
fn interrupt_a_flush(dir: &Path, count: usize) -> (Vec<Row>, Vec<Row>) {
    let (model, mut buffer) = (InMemoryStore::default(), Buffer::default());
    model.write(batch_of((0..600).step_by(3), Some(100))).unwrap();
    Sled::open(dir).unwrap().write(batch_of((0..600).step_by(3), Some(100))).unwrap();
    let before = all(&model);
    for batch in [batch_of((1..150).step_by(3), Some(300)), batch_of(200..400, None), batch_of([500], Some(900))] {
        batch.0.iter().for_each(|((table, key), value)| buffer.set(full_key(*table, key), value.clone()));
        model.write(batch).unwrap();
    }
    let tree = folders::open_tree(dir).unwrap();
    for write in tree.begin_flush(&mut buffer.changes(&[]), &[1]).unwrap().take(count) {
        tree.write(&write).unwrap();
        for (key, value) in before.iter().map(|(key, value)| (full_key(T, key), Some(value.clone()))) {
            assert_eq!(tree.get(&key, 1).unwrap(), value, "a frozen view must keep every row");
            assert!(tree.get(&key, 2).unwrap() == value || buffer.get(&key).is_some());
        }
    }
    (before, all(&model))
}

#[test]
fn a_flush_can_be_read_and_interrupted_at_any_write() {
    for count in [0, 2, 17, usize::MAX] {
        let folder = tempfile::tempdir().unwrap();
        let (_, after) = interrupt_a_flush(&folder.path().join("0"), count);
        assert!(all(&Sled::open(&folder.path().join("0")).unwrap()) == after, "after {count} writes");
    }
}

#[test]
fn a_flush_with_a_torn_journal_has_no_effect() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("0");
    let (before, _) = interrupt_a_flush(&dir, 0);
    database::open_file(&dir.join("tree-0/journal")).unwrap().set_len(5000).unwrap();
    assert!(all(&Sled::open(&dir).unwrap()) == before);
}

#[test]
fn a_read_reports_damage_and_so_do_later_writes() {
    let damages: [fn(&Path, &Sled); 3] = [
        |dir, _| fs::write(dir.join("tree-0/values"), []).unwrap(),
        |dir, _| fs::write(dir.join("tree-0/values"), noise(0, 1 << 20)).unwrap(),
        |_, store| drop(store.inner.live.read().layers.tree.db.pop_min().unwrap()),
    ];
    for damage in damages {
        let (_folder, dir, store) = store();
        store.write(batch_of(0..500, Some(1000))).unwrap();
        store.make_durable().unwrap();
        damage(&dir, &store);
        for error in [store.get(T, &[0; 4]).unwrap_err(), store.write(batch_of([1], None)).unwrap_err()] {
            assert!(matches!(error, StoreError::Io { source, .. } if source.kind() == io::ErrorKind::InvalidData));
        }
    }
}

#[test]
fn the_layout_of_older_releases_is_converted_whenever_it_has_rows() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("0");
    let write_old = |dir: &Path, rows: &[(&[u8], &[u8])]| {
        let db = database::open(dir).unwrap();
        rows.iter().for_each(|(key, value)| drop(db.insert(key, *value).unwrap()));
        db.flush().unwrap();
    };
    let rows: [(&[u8], &[u8]); 5] = [
        (b"\0", b"the size"),
        (b"\0\x03a", b"\0short"),
        (b"\0\x03b", b"\x01\0\0\0\x04"),
        (b"\x01\x03\0\0\0\x01b\0\0\0\0", b"lo"),
        (b"\x01\x03\0\0\0\x01b\0\0\0\x01", b"ng"),
    ];
    let expected: [Row; 2] = [("a".into(), "short".into()), ("b".into(), "long".into())];
    write_old(&dir.with_extension("old"), &rows);
    assert_eq!(all(&Sled::open(&dir).unwrap()), expected);

    write_old(&dir, &[]);
    assert_eq!(all(&Sled::open(&dir).unwrap()), expected, "an older release that did not start must cost no rows");
    write_old(&dir, &rows[..2]);
    assert!(Sled::fingerprint(&dir).is_err());
    assert_eq!(all(&Sled::open(&dir).unwrap()), expected[..1], "the rows of the release that ran last must win");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);

    write_old(&dir, &rows[..4]);
    assert!(Sled::open(&dir).is_err() && dir.join("db").exists(), "a failed conversion must keep its source");
}

#[test]
fn damage_that_a_compaction_finds_fails_later_writes() {
    let (_folder, dir, store) = store();
    store.write(batch_of(0..10, Some(1000))).unwrap();
    store.make_durable().unwrap();
    fs::write(dir.join("tree-0/values"), noise(0, 1 << 20)).unwrap();
    while compact_step(&store) {}
    assert!(store.write(batch_of([1], None)).is_err());
}
