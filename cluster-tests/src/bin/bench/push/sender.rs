use std::{io, time::Duration};

use cluster_tests::{
    Client, Content, Image,
    http::{Connection, Head},
};

use super::REPOSITORY;

/// The response timeout. It is long because a slow disk may have to sync gibibytes from several clients before the
/// first response.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A push client that reuses one connection.
pub struct Pusher {
    connection: Connection,
    /// The server's base URL, which is stripped from absolute `Location` headers.
    origin: String,
    authorization: Option<String>,
    repository: &'static str,
}

impl Pusher {
    /// Connects to the server of `client`.
    ///
    /// # Errors
    /// Fails if the connection cannot be opened.
    pub fn new(client: &Client, authorization: Option<String>) -> io::Result<Self> {
        let connection = client.clone().with_timeout(TIMEOUT).connect()?;
        Ok(Self { connection, origin: format!("http://{}", client.address()), authorization, repository: REPOSITORY })
    }

    /// Pushes to `repository` instead of [`REPOSITORY`].
    pub fn to(self, repository: &'static str) -> Self {
        Self { repository, ..self }
    }

    /// Uploads a blob with POST, PATCH and PUT.
    ///
    /// # Errors
    /// Fails if the server refuses a request or the connection breaks.
    pub fn blob(&mut self, blob: &Content) -> io::Result<()> {
        const BYTES: &str = "application/octet-stream";
        let nothing = Content::from_bytes("");
        let begun = self.request("POST", &format!("/v2/{}/blobs/uploads/", self.repository), BYTES, &nothing, 202)?;
        let sent = self.request("PATCH", &self.location(&begun)?, BYTES, blob, 202)?;
        let upload = self.location(&sent)?;
        let separator = if upload.contains('?') { '&' } else { '?' };
        self.request("PUT", &format!("{upload}{separator}digest={}", blob.digest()), BYTES, &nothing, 201)?;
        Ok(())
    }

    /// Pushes the image's blobs and then its manifest.
    ///
    /// # Errors
    /// See [`Pusher::blob`].
    pub fn image(&mut self, tag: &str, image: &Image) -> io::Result<()> {
        for blob in &image.blobs {
            self.blob(blob)?;
        }
        self.manifest(tag, image)
    }

    /// Like [`Pusher::image`], but skips the blobs that the server has, as docker does.
    ///
    /// # Errors
    /// See [`Pusher::blob`].
    pub fn missing_parts(&mut self, tag: &str, image: &Image) -> io::Result<()> {
        for blob in &image.blobs {
            let path = format!("/v2/{}/blobs/{}", self.repository, blob.digest());
            let mut headers = vec![("User-Agent", "docker/27.0.0")];
            headers.extend(self.authorization.as_deref().map(|value| ("Authorization", value)));
            if self.connection.send_content("HEAD", &path, &headers, &Content::from_bytes(""))?.status != 200 {
                self.blob(blob)?;
            }
        }
        self.manifest(tag, image)
    }

    /// Pushes only the manifest. The image's blobs must already be uploaded.
    ///
    /// # Errors
    /// See [`Pusher::blob`].
    pub fn manifest(&mut self, tag: &str, image: &Image) -> io::Result<()> {
        let path = format!("/v2/{}/manifests/{tag}", self.repository);
        self.request("PUT", &path, image.media_type, &image.manifest, 201)?;
        Ok(())
    }

    /// Sends any request, and reads its response.
    ///
    /// # Errors
    /// Fails if the status is not `expected` or the connection breaks.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        media_type: &str,
        body: &Content,
        expected: u16,
    ) -> io::Result<Head> {
        let mut headers = vec![("Content-Type", media_type)];
        headers.extend(self.authorization.as_deref().map(|value| ("Authorization", value)));
        let head = self.connection.send_content(method, path, &headers, body)?;
        let (mut answer, mut buffer) = (Vec::new(), [0; 4096]);
        loop {
            match self.connection.read_body(&mut buffer)? {
                0 => break,
                n => answer.extend_from_slice(&buffer[..n]),
            }
        }
        if head.status != expected {
            let answer = String::from_utf8_lossy(&answer);
            return Err(io::Error::other(format!("{method} {path}: {} {answer}", head.status)));
        }
        Ok(head)
    }

    /// Returns the path at which the upload continues. The `Location` header may be a path or an absolute URL.
    fn location(&self, head: &Head) -> io::Result<String> {
        let location = head.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("location"));
        let (_, location) = location.ok_or_else(|| io::Error::other("an upload without a location"))?;
        Ok(location.strip_prefix(&self.origin).unwrap_or(location).to_owned())
    }
}
