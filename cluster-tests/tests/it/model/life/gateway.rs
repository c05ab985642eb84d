//! A gateway in front of a real MinIO. It drops the requests' signatures, because MinIO's clock cannot leap with the
//! nodes'. It also decides which of MinIO's buckets they reach.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

use cluster_tests::clients::ObjectServer;
use parking_lot::Mutex;

pub struct Gateway {
    address: SocketAddr,
    route: Arc<Mutex<Route>>,
}

#[derive(Clone, Copy, Default)]
struct Route {
    bucket: Option<&'static str>,
    throttled_until: Option<Instant>,
}

impl Gateway {
    pub fn start(ip: Ipv4Addr, server: &ObjectServer, bucket: &'static str) -> Self {
        let (listener, server) = (TcpListener::bind((ip, 0)).unwrap(), server.address());
        let gateway = Self { address: listener.local_addr().unwrap(), route: Arc::default() };
        gateway.lead_to(Some(bucket));
        let route = Arc::downgrade(&gateway.route);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Some(route) = Weak::upgrade(&route) else { return };
                thread::spawn(move || forward(&client, server, &route));
            }
        });
        gateway
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sends all requests to this bucket, or with `None` closes their connections.
    pub fn lead_to(&self, bucket: Option<&'static str>) {
        self.route.lock().bucket = bucket;
    }

    /// Answers all requests with `SlowDown` for some time, as S3 does while it scales.
    pub fn throttle(&self, span: Duration) {
        self.route.lock().throttled_until = Some(Instant::now() + span);
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // The thread ends at its next connection.
        self.route = Arc::default();
        let _ = TcpStream::connect(self.address);
    }
}

/// Passes on one request and its response.
fn forward(mut client: &TcpStream, server: SocketAddr, route: &Mutex<Route>) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let lines: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let Route { bucket, throttled_until } = *route.lock();
    let (Some(bucket), Some((first, headers))) = (bucket, lines.split_first()) else { return Ok(()) };
    let (mut head, mut len) = (first.replacen(ObjectServer::BUCKET, bucket, 1), 0);
    for header in headers {
        let (name, value) = header.split_once(':').unwrap_or_default();
        match &*name.to_ascii_lowercase() {
            "authorization" | "x-amz-date" | "connection" => continue,
            "content-length" => len = value.trim().parse().unwrap(),
            _ => {}
        }
        head.extend(["\r\n", header]);
    }
    if throttled_until.is_some_and(|until| Instant::now() < until) {
        io::copy(&mut reader.take(len), &mut io::sink())?;
        return client.write_all(b"HTTP/1.1 503 \r\nConnection: close\r\n\r\n<Error><Code>SlowDown</Code></Error>");
    }
    let mut server = TcpStream::connect(server)?;
    server.write_all((head + "\r\nConnection: close\r\n\r\n").as_bytes())?;
    io::copy(&mut reader.take(len), &mut server)?;
    io::copy(&mut server, &mut client).map(drop)
}
