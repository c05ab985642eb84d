//! A gateway in front of a real MinIO. It drops the requests' signatures, because MinIO's clock cannot leap with the
//! nodes'. It also decides which of MinIO's buckets they reach.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Weak},
    thread,
};

use cluster_tests::clients::ObjectServer;
use parking_lot::Mutex;

pub struct Gateway {
    address: SocketAddr,
    bucket: Arc<Mutex<Option<&'static str>>>,
}

impl Gateway {
    pub fn start(ip: Ipv4Addr, server: &ObjectServer, bucket: &'static str) -> Self {
        let (listener, server) = (TcpListener::bind((ip, 0)).unwrap(), server.address());
        let gateway = Self { address: listener.local_addr().unwrap(), bucket: Arc::new(Mutex::new(Some(bucket))) };
        let bucket = Arc::downgrade(&gateway.bucket);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Some(bucket) = Weak::upgrade(&bucket) else { return };
                thread::spawn(move || forward(&client, server, &bucket));
            }
        });
        gateway
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sends all requests to this bucket, or with `None` closes their connections.
    pub fn lead_to(&self, bucket: Option<&'static str>) {
        *self.bucket.lock() = bucket;
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // The thread ends at its next connection.
        self.bucket = Arc::default();
        let _ = TcpStream::connect(self.address);
    }
}

/// Passes on one request and its response.
fn forward(mut client: &TcpStream, server: SocketAddr, bucket: &Mutex<Option<&str>>) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let lines: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let (Some(bucket), Some((first, headers))) = (*bucket.lock(), lines.split_first()) else { return Ok(()) };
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
    let mut server = TcpStream::connect(server)?;
    server.write_all((head + "\r\nConnection: close\r\n\r\n").as_bytes())?;
    io::copy(&mut reader.take(len), &mut server)?;
    io::copy(&mut server, &mut client).map(drop)
}
