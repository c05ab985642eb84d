//! The file in the bucket that says since when nothing has needed each object.

use std::{collections::BTreeMap, fmt::Write};

use flotilla_base::Timestamp;
use flotilla_runtime::{Bucket, BucketError};
use flotilla_state::View;
use flotilla_transfer::keep_lists::read_text;

const FIRST_LINE: &str = "flotilla unneeded objects 1";
const LAST_LINE: &str = "end";
/// Maximum number of objects in the file. Further ones begin their grace period later.
pub(super) const MAX_OBJECTS: usize = 2_000_000;
const MAX_BYTES: u64 = 128 << 20;

/// The start of each object's grace period, by its nonce.
pub(super) type Unneeded = BTreeMap<u64, Timestamp>;

fn name(view: &View) -> String {
    format!("unneeded/{}-{}", view.meta.cluster.unwrap_or_default(), view.meta.cluster_epoch.0)
}

/// Reads the file. A missing or damaged one counts as empty, which only delays deletions.
pub(super) async fn read(bucket: &dyn Bucket, view: &View) -> Result<Unneeded, BucketError> {
    match read_text(bucket, &name(view), MAX_BYTES).await {
        Err(BucketError::NotFound(_)) => Ok(Unneeded::new()),
        text => Ok(text?.and_then(|text| parse(&text)).unwrap_or_default()),
    }
}

pub(super) async fn write(bucket: &dyn Bucket, view: &View, objects: &Unneeded) -> Result<(), BucketError> {
    let mut text = format!("{FIRST_LINE}\n");
    objects.iter().for_each(|(nonce, since)| writeln!(text, "{nonce:016x} {}", since.0).unwrap_or_default());
    text.extend([LAST_LINE, "\n"]);
    bucket.put_bytes(&name(view), text.into()).await
}

fn parse(text: &str) -> Option<Unneeded> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    if lines.next() != Some(FIRST_LINE) || lines.next_back() != Some(LAST_LINE) {
        return None;
    }
    let object = |line: &str| {
        let (nonce, since) = line.split_once(' ')?;
        Some((u64::from_str_radix(nonce, 16).ok()?, Timestamp(since.parse().ok()?)))
    };
    lines.map(object).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_file_is_believed() {
        let text = "flotilla unneeded objects 1\n00000000000000ff 1700000000000\nend\n";
        for whole in [text, &text.replace('\n', " \r\n\r\n")] {
            assert_eq!(parse(whole), Some([(255, Timestamp(1_700_000_000_000))].into()));
        }
        assert!((0..text.len() - 1).all(|len| parse(&text[..len]).is_none()), "a cut time would seem long ago");
    }
}
