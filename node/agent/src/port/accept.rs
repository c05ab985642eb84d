//! Accepts other agents' connections. One machine's flood takes only that machine's share of them.

use std::{collections::HashMap, io, net::IpAddr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    task::{Id, JoinSet},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::frames;
use crate::Agent;

const MAX_CONNECTIONS: usize = 512;
/// Maximum number of connections from one address, or from one IPv6 /64. Each blob or range needs one.
const MAX_PER_MACHINE: usize = 128;
/// Time limit for the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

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
    let stream = frames::prepare(stream)?;
    let began = Instant::now();
    let stream = timeout(HANDSHAKE_TIMEOUT, Box::pin(tls.accept(stream))).await??;
    Box::pin(agent.serve(frames::connection(stream, began.elapsed()))).await;
    Ok(())
}
