//! The real network between agents: one TCP connection with TLS for each request. A message is its length in two bytes,
//! followed by its JSON.

mod accept;
mod tls;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use flotilla_fleet::{Key, Parent};
use flotilla_runtime::{BoxFuture, ByteStream, StreamError};
use futures_util::stream;
use parking_lot::Mutex;
use rustls::ClientConfig;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsConnector;

use self::tls::Identity;
use crate::{Agent, Connection, Network, ParentReply, Request, http::Endpoints};

/// Maximum size of a message. The largest is a request whose ticket replaces 16 agents.
const MAX_MESSAGE_BYTES: u16 = 8 << 10;
/// Maximum size of a chunk that is read from a parent.
const MAX_CHUNK_BYTES: usize = 256 << 10;

pub(crate) struct Port {
    identity: Identity,
    bound: SocketAddr,
    endpoints: Arc<Endpoints>,
    /// The address that was last advertised.
    advertised: Mutex<IpAddr>,
}

impl Port {
    pub(crate) fn new(bound: SocketAddr, endpoints: Arc<Endpoints>) -> Result<Self, rustls::Error> {
        Ok(Self { identity: Identity::generate()?, bound, endpoints, advertised: Mutex::new(bound.ip()) })
    }

    /// Serves other agents on `listener`, until the agent stops.
    pub(crate) fn serve(&self, listener: TcpListener, agent: &Arc<Agent>) {
        let accepting = accept::accept(listener, self.identity.server.clone().into(), agent.clone());
        agent.host.tasks.spawn("agents", accepting);
    }
}

/// Returns whether an agent at `own` may connect to `other`. Any machine can advertise any address, and must not be
/// able to point others at their own loopback services or at a cloud's metadata.
fn may_connect(own: IpAddr, other: IpAddr) -> bool {
    let is_local_link = match other.to_canonical() {
        IpAddr::V4(other) => other.is_link_local() || other.is_broadcast(),
        IpAddr::V6(other) => other.is_unicast_link_local(),
    };
    let other = other.to_canonical();
    !(is_local_link || other.is_unspecified() || other.is_multicast() || (other.is_loopback() && !own.is_loopback()))
}

impl Network for Port {
    fn identity(&self) -> BoxFuture<'_, (SocketAddr, Key)> {
        Box::pin(async {
            if self.bound.ip().is_unspecified()
                && let Some(address) = self.endpoints.local_address().await
            {
                *self.advertised.lock() = address;
            }
            (SocketAddr::new(*self.advertised.lock(), self.bound.port()), self.identity.fingerprint)
        })
    }

    #[expect(clippy::disallowed_methods, reason = "an agent has no egress rules, and `may_connect` checks the address")]
    fn connect(&self, parent: &Parent) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let (address, tls) = (parent.address, self.identity.client_for(parent.fingerprint));
        let is_allowed = may_connect(*self.advertised.lock(), address.ip());
        Box::pin(async move {
            if !is_allowed {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(Dialled { stream, address, tls: tls.map_err(io::Error::other)? }) as _)
        })
    }
}

struct Dialled {
    stream: TcpStream,
    address: SocketAddr,
    tls: Arc<ClientConfig>,
}

impl Connection for Dialled {
    fn call(self: Box<Self>, request: Request) -> BoxFuture<'static, io::Result<(ParentReply, ByteStream)>> {
        Box::pin(async move {
            let mut stream = TlsConnector::from(self.tls).connect(self.address.ip().into(), self.stream).await?;
            write_message(&mut stream, &request).await?;
            let reply = read_message(&mut stream).await?;
            Ok((reply, ByteStream::new(stream::poll_fn(move |cx| poll_chunk(Pin::new(&mut stream), cx)))))
        })
    }
}

/// Returns all bytes that have arrived, so that a fast parent's units are verified and written many at a time.
fn poll_chunk(
    mut stream: Pin<&mut impl AsyncBufRead>,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, StreamError>>> {
    let mut chunk = BytesMut::new();
    while chunk.len() < MAX_CHUNK_BYTES {
        match stream.as_mut().poll_fill_buf(cx) {
            Poll::Ready(Ok(bytes)) if !bytes.is_empty() => {
                let len = bytes.len();
                // A second record means that more are waiting.
                chunk.reserve(if chunk.is_empty() { len } else { (MAX_CHUNK_BYTES - chunk.len()).max(len) });
                chunk.extend_from_slice(bytes);
                stream.as_mut().consume(len);
            }
            _ if !chunk.is_empty() => break,
            Poll::Ready(Ok(_)) => return Poll::Ready(None),
            Poll::Ready(Err(error)) => return Poll::Ready(Some(Err(StreamError(Box::new(error))))),
            Poll::Pending => return Poll::Pending,
        }
    }
    Poll::Ready(Some(Ok(chunk.freeze())))
}

async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let text = serde_json::to_vec(message)?;
    let len = u16::try_from(text.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes()[..], &text].concat()).await?;
    stream.flush().await
}

async fn read_message<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let len = stream.read_u16().await?;
    if len > MAX_MESSAGE_BYTES {
        return Err(io::Error::other("the message is too long"));
    }
    let mut text = vec![0; len.into()];
    stream.read_exact(&mut text).await?;
    Ok(serde_json::from_slice(&text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_cannot_point_at_local_services() {
        let may = |own: &str, other: &str| may_connect(own.parse().unwrap(), other.parse().unwrap());
        assert!(may("10.0.0.1", "10.0.0.2") && may("10.0.0.1", "fd00::2") && may("127.0.0.1", "127.0.0.1"));
        for other in ["127.0.0.1", "::1", "::ffff:127.0.0.1", "169.254.0.9", "fe80::1", "0.0.0.0", "224.0.0.1"] {
            assert!(!may("10.0.0.1", other), "{other}");
        }
    }
}
