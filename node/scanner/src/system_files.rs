//! Looks for signs of an operating system in a layer, because Trivy says nothing about a system that it does not know.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

const RELEASE_FILES: [&str; 2] = ["etc/os-release", "usr/lib/os-release"];
/// Images that Nix builds have packages, but no release file.
const PACKAGE_FOLDER: &str = "nix/store/";

/// Returns whether the layer at `path` has a file that only an operating system has. Call it only for a layer that
/// Trivy has read within its time limit, which rules out one that expands without bound. Blocks.
pub(crate) fn has_system(path: &Path) -> io::Result<bool> {
    let mut file = BufReader::new(File::open(path)?);
    let content: Box<dyn Read> = match file.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(file)?),
        _ => Box::new(file),
    };
    // Raw entries leave out long names, which would be read into memory whatever their size.
    for entry in tar::Archive::new(content).entries()?.raw(true).map_while(Result::ok) {
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let name = name.trim_start_matches("./").trim_start_matches('/');
        if RELEASE_FILES.contains(&name) || name.starts_with(PACKAGE_FOLDER) {
            return Ok(true);
        }
    }
    Ok(false)
}
