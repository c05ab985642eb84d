//! Measures the throughput figures for `docs/performance.md`. Run with `cargo test --release -p flotilla-peer --
//! --ignored --nocapture bench`.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::fixtures::{BodyProtocol, BodyRequest, NodeOptions, World};
use crate::PeerConfig;

const TOTAL: u64 = 1 << 30;
const RUNS: usize = 5;

/// Returns the user and system CPU time of this process, which runs both the sender and the receiver.
fn cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}

#[expect(clippy::print_stderr, reason = "prints the result")]
fn print_median(what: &str, mut runs: Vec<(Duration, Duration)>) {
    runs.sort();
    let (wall, cpu) = runs[runs.len() / 2];
    let gib_per_second = TOTAL as f64 / (1u64 << 30) as f64 / wall.as_secs_f64();
    eprintln!("{what:32} {gib_per_second:6.2} GiB/s  {:5.2} CPU s/GiB", cpu.as_secs_f64());
}

async fn peers(mtu: u16) -> Vec<(Duration, Duration)> {
    let world = World::new();
    let listen = vec!["127.0.0.1:0".parse().unwrap()];
    let node = |id| {
        let config = PeerConfig { listen: listen.clone(), mtu: Some(mtu), ..PeerConfig::default() };
        world.node_with(id, NodeOptions { config, ..world.default_options() })
    };
    let (one, two) = (node(1), node(2));
    one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Generate { bytes: 1 }).await.unwrap();
    // Give MTU discovery time to finish.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut runs = Vec::new();
    for _ in 0..RUNS {
        let (wall, before) = (Instant::now(), cpu());
        let mut body =
            one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Generate { bytes: TOTAL }).await.unwrap().body;
        let mut got = 0;
        while let Some(chunk) = body.chunk().await {
            got += chunk.unwrap().len() as u64;
        }
        assert_eq!(got, TOTAL);
        runs.push((wall.elapsed(), cpu() - before));
    }
    runs
}

async fn tcp() -> Vec<(Duration, Duration)> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut runs = Vec::new();
    for _ in 0..RUNS {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        #[expect(clippy::disallowed_methods, reason = "plain TCP is the baseline")]
        let client = socket.connect(listener.local_addr().unwrap());
        let (client, server) = tokio::join!(client, listener.accept());
        let (mut client, mut server) = (client.unwrap(), server.unwrap().0);
        let (wall, before) = (Instant::now(), cpu());
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move {
            let mut body = super::fixtures::generated_body(TOTAL, None, ());
            while let Some(chunk) = body.chunk().await {
                server.write_all(&chunk.unwrap()).await.unwrap();
            }
        });
        let mut into = vec![0; 256 << 10];
        let mut got = 0;
        while got < TOTAL {
            got += client.read(&mut into).await.unwrap() as u64;
        }
        runs.push((wall.elapsed(), cpu() - before));
    }
    runs
}

#[ignore = "measures; run it alone, in release"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bench_transfer_one_gibibyte() {
    print_median("QUIC, MTU 1452", peers(1452).await);
    print_median("QUIC, MTU 6500 (jumbo, loopback)", peers(6500).await);
    print_median("QUIC, MTU 8952 (not segmented)", peers(8952).await);
    print_median("TCP, plain", tcp().await);
}
