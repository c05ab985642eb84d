//! Tells a registry's denial from the 403 of a CDN or firewall in front of it, which usually passes.

use http::HeaderMap;

use crate::{net::http_client::Body, requests::headers};

/// Returns whether a 403 response is a web page, or the XML error of a storage service to which the request was
/// `redirected`. Consumes the start of `body`.
pub(crate) async fn is_block_page(headers: &HeaderMap, body: &mut Body, redirected: bool) -> bool {
    let chunk = body.chunk().await.and_then(Result::ok).unwrap_or_default();
    let text = chunk.trim_ascii_start();
    let starts_with = |start: &[u8]| text.get(..start.len()).is_some_and(|found| found.eq_ignore_ascii_case(start));
    // The body decides where it can, because some registries label their JSON as HTML.
    if starts_with(b"{") {
        return false;
    }
    headers::is_html(headers)
        || starts_with(b"<!doctype html")
        || starts_with(b"<html")
        || redirected && starts_with(b"<")
}
