//! Accepts other agents' connections. One machine's flood takes only that machine's share of them.

use std::{collections::HashMap, io, net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use socket2::SockRef;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::{Id, JoinSet},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{read_message, write_message};
use crate::Agent;

const MAX_CONNECTIONS: usize = 512;
/// Maximum number of connections from one address, or from one IPv6 /64. Each blob needs one or two.
const MAX_PER_MACHINE: usize = 128;
/// Time limit for the handshake and the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a child may read nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes that wait in the kernel to be sent. A dismissed child thus soon stops using the link.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// Serves `listener` until the agent stops.
pub(crate) async fn accept(listener: TcpListener, tls: TlsAcceptor, agent: Arc<Agent>) {
    let (mut connections, mut machines) = (JoinSet::new(), HashMap::<Id, IpAddr>::new());
    let drain = agent.host.tasks.drain();
    loop {
        tokio::select! {
            biased;
            () = drain.begun() => return,
            Some(ended) = connections.join_next_with_id() => {
                machines.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
            }
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    let machine = machine_of(from.ip());
                    let open = machines.values().filter(|other| **other == machine).count();
                    if machines.len() < MAX_CONNECTIONS && open < MAX_PER_MACHINE {
                        let served = serve(stream, tls.clone(), agent.clone());
                        let task = connections.spawn(async move {
                            if let Err(error) = served.await {
                                tracing::debug!(%from, %error, "another agent's connection ended early");
                            }
                        });
                        machines.insert(task.id(), machine);
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
}

fn machine_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        address => address,
    }
}

async fn serve(stream: TcpStream, tls: TlsAcceptor, agent: Arc<Agent>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
    let greeted = async {
        let mut stream = Box::new(tls.accept(stream).await?);
        read_message(&mut stream).await.map(|request| (stream, request))
    };
    let (stream, request) = timeout(REQUEST_TIMEOUT, Box::pin(greeted)).await??;
    let (reply, mut units) = Box::pin(agent.serve(request)).await;
    let (mut input, mut output) = tokio::io::split(stream);
    let send = async {
        timeout(WRITE_TIMEOUT, write_message(&mut output, &reply)).await??;
        while let Some(chunk) = units.chunk().await {
            let chunk = as_sent(chunk.map_err(io::Error::other)?);
            timeout(WRITE_TIMEOUT, async { output.write_all(&chunk).await.and(output.flush().await) }).await??;
        }
        // The child's place is free before its connection has closed.
        drop(units);
        timeout(WRITE_TIMEOUT, output.shutdown()).await?
    };
    tokio::select! {
        sent = send => sent,
        // A child sends nothing more, so this means that it has left.
        _ = tokio::io::AsyncReadExt::read_u8(&mut input) => Ok(()),
    }
}

fn as_sent(chunk: Bytes) -> Bytes {
    #[cfg(feature = "test-support")]
    if std::env::var_os("FLOTILLA_TEST_AGENT_FAULT").is_some_and(|fault| fault == "lie") && chunk.len() > 4096 {
        return chunk.iter().map(|byte| !byte).collect();
    }
    chunk
}
