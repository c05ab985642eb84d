//! The style sheet, script and icon, which are part of the binary.

use std::sync::LazyLock;

use bytes::Bytes;
use http::{HeaderValue, Response, header};

/// Each file's name, media type and content.
const FILES: [(&str, &str, &str); 3] = [
    ("console.css", "text/css; charset=utf-8", include_str!("../assets/console.css")),
    ("console.js", "text/javascript; charset=utf-8", include_str!("../assets/console.js")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];

/// A hash of all files. Pages put it into the files' URLs, so that a browser fetches them again after an upgrade.
pub(crate) static VERSION: LazyLock<String> =
    LazyLock::new(|| blake3::hash(FILES.map(|(.., content)| content).concat().as_bytes()).to_hex()[..12].to_owned());

pub(crate) fn find(name: &str, version: &str) -> Option<Response<Bytes>> {
    let (_, media_type, content) = FILES.iter().find(|(known, ..)| *known == name)?;
    // During a rolling upgrade, a page may come from a node with other files. This node's must not be kept for it.
    let caching = if version == *VERSION { "max-age=31536000, immutable" } else { "no-store" };
    let mut response = Response::new(Bytes::from_static(content.as_bytes()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static(caching));
    Some(response)
}
