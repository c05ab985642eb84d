//! Looks for signs of an operating system in a layer, because Trivy says nothing about a system that it does not know.

use std::io::{self, BufRead, BufReader, Read};

use bytes::{Buf, Bytes};
use flotilla_base::causes;
use flotilla_runtime::{Blocking, ByteStream};
use tokio::runtime::Handle;

const RELEASE_FILES: [&str; 2] = ["etc/os-release", "usr/lib/os-release"];
/// Images that Nix or Guix builds have packages, but no release file.
const PACKAGE_FOLDERS: [&str; 2] = ["nix/store/", "gnu/store/"];

/// Returns whether a layer has a file that only an operating system has. Call it only for a layer that Trivy has read
/// within its time limit, which rules out one that expands without bound.
///
/// # Errors
/// Says why `layer` broke off.
pub async fn has_system_files(blocking: Blocking, layer: ByteStream) -> Result<bool, String> {
    let mut reader = Reader { layer, chunk: Bytes::new(), runtime: Handle::current(), failure: None };
    let search = move || {
        // What is no archive has no files.
        let is_found = search(BufReader::new(&mut reader)).unwrap_or(false);
        reader.failure.map_or(Ok(is_found), Err)
    };
    blocking.run(search).await
}

fn search(mut layer: impl BufRead) -> io::Result<bool> {
    let archive: Box<dyn Read> = match layer.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(layer)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(layer)?),
        _ => Box::new(layer),
    };
    // Raw entries leave out long names, which would be read into memory whatever their size.
    for entry in tar::Archive::new(archive).entries()?.raw(true) {
        let name = String::from_utf8_lossy(&entry?.path_bytes()).into_owned();
        let name = name.trim_start_matches("./").trim_start_matches('/');
        if RELEASE_FILES.contains(&name) || PACKAGE_FOLDERS.iter().any(|folder| name.starts_with(folder)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads a stream from a thread that may block.
struct Reader {
    layer: ByteStream,
    chunk: Bytes,
    runtime: Handle,
    failure: Option<String>,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.runtime.block_on(self.layer.chunk()) {
                Some(Ok(chunk)) => self.chunk = chunk,
                Some(Err(error)) => return Err(io::Error::other(self.failure.insert(causes(&error)).clone())),
                None => return Ok(0),
            }
        }
        (&mut self.chunk).reader().read(buffer)
    }
}
