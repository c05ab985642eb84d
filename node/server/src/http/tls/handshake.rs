//! Accepts a connection on a TLS port, and tells a client that speaks plain HTTP there to use HTTPS.

use std::io;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

/// The first sentence is that of Go's HTTP server, which clients and operators know. `flotilla` commands look for it.
const HINT: &str =
    "Client sent an HTTP request to an HTTPS server. This port expects TLS: use https:// instead of http://\n";
/// Maximum bytes of a plain request that are read and dropped.
const DISCARD_LIMIT_BYTES: u64 = 8 << 20;

/// Performs the TLS handshake. The caller limits its time.
///
/// # Errors
/// Fails if the handshake fails, or if the client sent plain HTTP.
pub(in crate::http) async fn accept(tls: &TlsAcceptor, mut stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    // An HTTP request begins with its method, and a TLS handshake with the byte 22.
    if !first[0].is_ascii_uppercase() {
        return tls.accept(stream).await;
    }
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{HINT}",
        HINT.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread bytes would reset the connection, and the client could lose the response.
    tokio::io::copy(&mut stream.take(DISCARD_LIMIT_BYTES), &mut tokio::io::sink()).await?;
    Err(io::Error::other("the client sent plain HTTP"))
}
