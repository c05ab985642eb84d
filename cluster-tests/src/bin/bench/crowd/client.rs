//! The clients of a crowd. They compare each download with one shared copy in memory, which costs far less processor
//! time than a hash.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use cluster_tests::{Client, Content, Image, image::ACCEPT_ALL, wire::WireEnd};

/// The number of parallel layer downloads, which is Docker's default.
const PARALLEL_DOWNLOADS: usize = 3;
/// A pull that takes longer than this counts as failed.
const DEADLINE: Duration = Duration::from_secs(300);

/// The downloads that make up one pull.
pub struct Pull {
    manifest: Option<Download>,
    blobs: Vec<Download>,
}

struct Download {
    path: String,
    expected: Bytes,
}

impl Pull {
    pub fn of_blob(repository: &str, blob: &Content) -> Self {
        Self { manifest: None, blobs: vec![Download::of_blob(repository, blob)] }
    }

    pub fn of_image(repository: &str, tag: &str, image: &Image) -> Self {
        let manifest = Download { path: format!("/v2/{repository}/manifests/{tag}"), expected: image.manifest.bytes() };
        let blobs = image.blobs.iter().map(|blob| Download::of_blob(repository, blob)).collect();
        Self { manifest: Some(manifest), blobs }
    }

    /// Returns the total size of the blobs.
    pub fn bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.expected.len() as u64).sum()
    }

    /// Returns the concatenated blobs.
    pub fn content(&self) -> Vec<u8> {
        self.blobs.iter().map(|blob| &blob.expected[..]).collect::<Vec<_>>().concat()
    }

    /// Downloads the blobs one by one through the limited link of `machine`, which this process would bypass.
    pub fn run_with_curl(&self, machine: &WireEnd, endpoint: &str) -> io::Result<()> {
        for blob in &self.blobs {
            let mut curl = machine.command("curl");
            curl.args(["--silent", "--fail", "--noproxy", "*", "--max-time", &DEADLINE.as_secs().to_string()]);
            let output = curl.arg(format!("{endpoint}{}", blob.path)).output()?;
            if output.stdout != blob.expected {
                return Err(io::Error::other(format!("curl did not get the blob ({})", output.status)));
            }
        }
        Ok(())
    }

    /// Downloads the manifest and then the blobs, a few at a time. Returns the seconds that this took.
    ///
    /// # Errors
    /// Fails if a download is refused, wrong, incomplete or too late.
    pub fn run(&self, client: &Client) -> io::Result<f64> {
        let (began, next) = (Instant::now(), AtomicUsize::new(0));
        self.manifest.iter().try_for_each(|manifest| manifest.run(client, began + DEADLINE))?;
        let download_blobs = || {
            let mut remaining = std::iter::from_fn(|| self.blobs.get(next.fetch_add(1, Ordering::Relaxed)));
            remaining.try_for_each(|blob| blob.run(client, began + DEADLINE))
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..PARALLEL_DOWNLOADS).map(|_| scope.spawn(download_blobs)).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("a download does not panic"))
        })?;
        Ok(began.elapsed().as_secs_f64())
    }
}

impl Download {
    fn of_blob(repository: &str, blob: &Content) -> Self {
        Self { path: format!("/v2/{repository}/blobs/{}", blob.digest()), expected: blob.bytes() }
    }

    fn run(&self, client: &Client, deadline: Instant) -> io::Result<()> {
        let mut connection = client.connect()?;
        let status = connection.send("GET", &self.path, &[("Accept", ACCEPT_ALL)], b"")?.status;
        if status != 200 {
            return Err(io::Error::other(format!("status {status}")));
        }
        let (mut buffer, mut rest) = (vec![0; 256 << 10], &self.expected[..]);
        while Instant::now() < deadline {
            match connection.read_body(&mut buffer)? {
                0 if rest.is_empty() => return Ok(()),
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n if rest.starts_with(&buffer[..n]) => rest = &rest[n..],
                _ => return Err(io::Error::other("wrong bytes")),
            }
        }
        Err(io::Error::other(format!("{} bytes were missing after {DEADLINE:?}", rest.len())))
    }
}
