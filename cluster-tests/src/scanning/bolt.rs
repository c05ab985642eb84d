//! Writes a file in the format of bbolt, the key-value store that holds Trivy's database. Each bucket is one leaf page,
//! which overflows into as many pages as it needs.

use std::collections::BTreeMap;

const PAGE_BYTES: usize = 4096;
const HEADER_BYTES: usize = 16;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;
const MAGIC: u32 = 0xED0C_DAED;

#[derive(Clone, Debug, Default)]
pub(super) struct Bucket {
    buckets: BTreeMap<String, Bucket>,
    values: BTreeMap<String, String>,
}

impl Bucket {
    /// Stores `value` under the last part of `path`, in the buckets that the other parts name.
    pub(super) fn put(&mut self, path: &[&str], value: String) {
        match path {
            [key] => drop(self.values.insert((*key).to_owned(), value)),
            [bucket, rest @ ..] => self.buckets.entry((*bucket).to_owned()).or_default().put(rest, value),
            [] => {}
        }
    }

    /// Returns a database file with this bucket as its root.
    pub(super) fn to_file(&self) -> Vec<u8> {
        let mut file = vec![0; 3 * PAGE_BYTES];
        let root = self.append(&mut file);
        let pages = (file.len() / PAGE_BYTES) as u64;
        file[2 * PAGE_BYTES..][..HEADER_BYTES].copy_from_slice(&header(2, FREE_LIST, 0, 0));
        for id in 0..2 {
            let mut meta = [MAGIC, 2, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
            meta.extend([root, 0, 2, pages, id].map(u64::to_le_bytes).concat());
            let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
            meta.extend(meta.iter().fold(0xcbf2_9ce4_8422_2325, fnv).to_le_bytes());
            let page = [header(id, META, 0, 0), meta].concat();
            file[id as usize * PAGE_BYTES..][..page.len()].copy_from_slice(&page);
        }
        file
    }

    /// Appends the bucket's pages, and returns the number of the first.
    fn append(&self, file: &mut Vec<u8>) -> u64 {
        let mut entries: BTreeMap<&str, (u32, Vec<u8>)> = BTreeMap::new();
        for (key, bucket) in &self.buckets {
            entries.insert(key, (1, [bucket.append(file), 0].map(u64::to_le_bytes).concat()));
        }
        entries.extend(self.values.iter().map(|(key, value)| (key.as_str(), (0, value.clone().into_bytes()))));
        let (mut elements, mut data) = (Vec::new(), Vec::new());
        for (at, (key, (flags, value))) in entries.iter().enumerate() {
            let offset = (entries.len() - at) * HEADER_BYTES + data.len();
            elements
                .extend([*flags, offset as u32, key.len() as u32, value.len() as u32].map(u32::to_le_bytes).concat());
            data.extend([key.as_bytes(), value].concat());
        }
        let (id, pages) = (file.len() / PAGE_BYTES, (HEADER_BYTES + elements.len() + data.len()).div_ceil(PAGE_BYTES));
        let count = u16::try_from(entries.len()).expect("a page has at most 65,535 entries");
        file.extend([header(id as u64, LEAF, count, pages as u32 - 1), elements, data].concat());
        file.resize((id + pages) * PAGE_BYTES, 0);
        id as u64
    }
}

fn header(id: u64, flags: u16, count: u16, overflow: u32) -> Vec<u8> {
    [&id.to_le_bytes()[..], &flags.to_le_bytes(), &count.to_le_bytes(), &overflow.to_le_bytes()].concat()
}
