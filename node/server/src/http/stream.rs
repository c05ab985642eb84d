//! The kinds of sockets on which the server speaks HTTP.

use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::server::TlsStream;

const SHORT_QUEUE_BYTES: u32 = 64 << 10;

/// Marks a response whose body must be read about as fast as the network carries it. The kernel would otherwise take
/// megabytes ahead. The connection keeps its short queue afterwards.
#[derive(Clone, Copy)]
pub(crate) struct ShortQueue;

/// A TCP, TLS or Unix socket connection. It is passed as a trait object, so that hyper is compiled once for all three.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {
    /// Limits the bytes that wait in the kernel to be sent.
    fn shorten_queue(&self) {}
}

impl Stream for TcpStream {
    fn shorten_queue(&self) {
        // A failure costs only speed.
        let _ = SockRef::from(self).set_tcp_notsent_lowat(SHORT_QUEUE_BYTES);
    }
}

impl Stream for TlsStream<TcpStream> {
    fn shorten_queue(&self) {
        self.get_ref().0.shorten_queue();
    }
}

impl Stream for UnixStream {}

#[cfg(test)]
impl Stream for tokio::io::DuplexStream {}
