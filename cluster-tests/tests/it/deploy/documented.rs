//! Reads the commands of a procedure from the manual, so that a test runs what a reader would type.

use std::{fs, path::Path};

/// Returns the `N` shell blocks of a section of a page in `docs`.
#[track_caller]
pub(super) fn blocks<const N: usize>(page: &str, heading: &str) -> [String; N] {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page)).unwrap();
    let (_, rest) = text.split_once(&format!("# {heading}\n")).unwrap_or_else(|| panic!("{page} lacks {heading}"));
    let section = rest.split("\n##").next().unwrap();
    let blocks = section.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap().to_owned());
    Vec::from_iter(blocks).try_into().unwrap_or_else(|blocks| panic!("{heading} must have {N} blocks: {blocks:?}"))
}
