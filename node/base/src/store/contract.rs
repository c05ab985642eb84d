//! The test suite that every implementation of [`Store`] must pass.

use bytes::Bytes;

use super::{Batch, PAGE_BYTES, PAGE_ROWS, Row, Rows, Store, StoreError, Table};

/// Tests that `store`, which must be empty, satisfies the contract of [`Store`]. Panics if it does not.
///
/// # Errors
/// Returns any error of the store.
pub fn check_contract(store: &dyn Store) -> Result<(), StoreError> {
    const T: Table = Table(7);
    let mut batch = Batch::default();
    for n in 0u8..100 {
        batch.put(T, vec![n], vec![n; usize::from(n) * 700]);
    }
    batch.put(Table(6), *b"z", "below");
    batch.put(Table(8), *b"a", "above");
    store.write(batch)?;
    store.make_durable()?;
    assert_eq!(store.get(T, &[99])?.map(|v| v.len()), Some(99 * 700), "a large value is returned completely");
    assert_eq!(store.get(T, &[0])?, Some(Bytes::new()), "an empty value is not an absent one");
    assert_eq!(store.get(T, &[100])?, None);

    let page = store.page(T, &[98], 10)?;
    assert_eq!(page.iter().map(|(k, _)| k[0]).collect::<Vec<_>>(), [98, 99], "a page ends with its table");
    assert_eq!(page[1].1, vec![99u8; 99 * 700]);
    assert_eq!(store.page(T, &[], 3)?.len(), 3);

    let frozen = store.freeze()?;
    let mut batch = Batch::default();
    batch.put(T, [5], "new");
    batch.remove(T, [6]);
    batch.put(T, [200], "added");
    store.write(batch)?;
    assert_eq!(store.get(T, &[5])?, Some(Bytes::from("new")));
    assert_eq!(store.get(T, &[6])?, None);
    assert_eq!(frozen.get(T, &[5])?.map(|v| v.len()), Some(3500), "a frozen view must keep overwritten values");
    let keys: Vec<u8> = check_walk(&*frozen, T)?.iter().map(|(k, _)| k[0]).collect();
    assert_eq!(keys, (0..100).collect::<Vec<u8>>(), "a frozen view must keep removed rows and lack added ones");
    assert_eq!(frozen.get(T, &[200])?, None);

    const LONG: Table = Table(9);
    let mut batch = Batch::default();
    for n in 0u8..20 {
        batch.put(LONG, [n], vec![n; if n == 10 { 2 * PAGE_BYTES } else { PAGE_BYTES / 4 }]);
    }
    store.write(batch.clone())?;
    assert_eq!(store.page(LONG, &[10], PAGE_ROWS)?.len(), 1, "an oversized row is returned in a page of its own");
    assert_eq!(check_walk(store, LONG)?.len(), 20);
    let frozen = store.freeze()?;
    store.write(batch)?;
    assert_eq!(check_walk(&*frozen, LONG)?.len(), 20);

    let mut batch = Batch::default();
    for n in 0u8..=200 {
        batch.remove(T, [n]);
        batch.remove(LONG, [n]);
    }
    store.write(batch)?;
    assert!(store.page(T, &[], 10)?.is_empty(), "rows with large values are removed completely");
    Ok(())
}

/// Reads all rows of `table` page by page. Panics if a page exceeds its size limit.
fn check_walk(rows: &dyn Rows, table: Table) -> Result<Vec<Row>, StoreError> {
    let mut all = Vec::new();
    let mut from = Vec::new();
    loop {
        let page = rows.page(table, &from, PAGE_ROWS)?;
        let Some(((last, _), others)) = page.split_last() else { return Ok(all) };
        let bytes: usize = others.iter().map(|(key, value)| key.len() + value.len()).sum();
        assert!(bytes < PAGE_BYTES, "a page continues after {bytes} bytes");
        from = [last, [0].as_slice()].concat();
        all.extend(page);
    }
}
