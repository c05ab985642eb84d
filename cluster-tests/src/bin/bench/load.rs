use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    process::{Command, Stdio},
    sync::Barrier,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use cluster_tests::clients::{Tool, run};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The size of the read buffer: large enough to make system calls negligible, and small enough for the CPU cache.
const BUFFER_BYTES: usize = 256 << 10;

/// How long to wait for a server that does not respond.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The timing of one download: the time to the first body byte, and to the last.
#[derive(Clone, Copy, Debug)]
pub struct Download {
    pub first_byte: Duration,
    pub took: Duration,
}

/// Downloads `path` on a new connection and discards the bytes.
///
/// # Errors
/// Fails unless a complete response with status 200 arrives.
pub fn download(address: SocketAddr, path: &str, buffer: &mut [u8]) -> io::Result<Download> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let start = Instant::now();
    stream.write_all(request("GET", address, path, None).as_bytes())?;
    let mut filled = 0;
    let (head_bytes, body_bytes) = loop {
        let n = stream.read(&mut buffer[filled..])?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        filled += n;
        if let Some(head) = Head::parse(&buffer[..filled])? {
            break (head.len_bytes, head.body_bytes);
        }
    };
    let mut received = (filled - head_bytes) as u64;
    let mut first_byte = (received > 0).then(|| start.elapsed());
    while received < body_bytes {
        let n = stream.read(buffer)?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        first_byte.get_or_insert_with(|| start.elapsed());
        received += n as u64;
    }
    let took = start.elapsed();
    Ok(Download { first_byte: first_byte.unwrap_or(took), took })
}

/// Runs `clients` downloads in parallel, and returns the time until the last one ends.
pub fn downloads(address: SocketAddr, path: &str, clients: usize) -> Duration {
    let barrier = Barrier::new(clients + 1);
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..clients)
            .map(|_| {
                scope.spawn(|| {
                    let mut buffer = vec![0; BUFFER_BYTES];
                    barrier.wait();
                    download(address, path, &mut buffer).expect("a whole download");
                })
            })
            .collect();
        barrier.wait();
        let start = Instant::now();
        for one in all {
            one.join().expect("a download does not panic");
        }
        start.elapsed()
    })
}

pub fn buffer() -> Vec<u8> {
    vec![0; BUFFER_BYTES]
}

/// Returns the command that downloads `url` with curl. It offers one cipher, so that all servers do the same work.
fn curl_command(curl: &Tool, url: &str) -> Command {
    let mut command = Command::new(&curl.0);
    command.args(["--silent", "--show-error", "--fail", "--insecure", "--http1.1", "--noproxy", "*"]);
    command.args(["--tls13-ciphers", "TLS_AES_128_GCM_SHA256", url]);
    command
}

/// Downloads `url` with curl, discards the bytes, and returns the seconds that curl reports.
pub fn curl_seconds(curl: &Tool, url: &str) -> f64 {
    let mut command = curl_command(curl, url);
    run(command.args(["--output", "/dev/null", "--write-out", "%{time_total}"])).parse().expect("a number")
}

/// Downloads `url` with curl, and returns the BLAKE3 hash of the bytes.
pub fn curl_sum(curl: &Tool, url: &str) -> blake3::Hash {
    let mut child = curl_command(curl, url).stdout(Stdio::piped()).spawn().expect("curl starts");
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(child.stdout.take().expect("a pipe")).expect("curl's output");
    assert!(child.wait().expect("a child of ours").success(), "curl {url}");
    hasher.finalize()
}

/// Requests `url` back to back with one thread of wrk, which unlike [`requests`] speaks TLS. Returns the requests per
/// second.
pub fn wrk(wrk: &Tool, url: &str, connections: usize, seconds: u64) -> f64 {
    let report = run(Command::new(&wrk.0).args(["-t1", &format!("-c{connections}"), &format!("-d{seconds}"), url]));
    assert!(!report.contains("Non-2xx") && !report.contains("Socket errors"), "{report}");
    let rate = report.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse().ok());
    rate.expect("a rate in wrk's report")
}

/// The throughput and tail latency of a series of small requests.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    pub per_second: f64,
    pub p99: Duration,
}

/// Sends requests back to back on each of `connections` connections for `duration`, all from one thread.
pub fn requests(address: SocketAddr, method: &'static str, path: &str, connections: usize, duration: Duration) -> Rate {
    repeat(address, &request(method, address, path, None), connections, duration)
}

/// In a request that is repeated, this address takes a million values in turn.
pub const CHANGING_ADDRESS: &str = "10.100.100.100";

/// Like [`requests`], but takes the raw HTTP request.
pub fn repeat(address: SocketAddr, request: &str, connections: usize, duration: Duration) -> Rate {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let mut latencies = runtime.block_on(async {
        let tasks: Vec<_> = (0..connections)
            .map(|_| tokio::spawn(connection(address, request.to_owned(), Instant::now() + duration)))
            .collect();
        let mut latencies = Vec::new();
        for task in tasks {
            let task = tokio::time::timeout(duration + TIMEOUT, task).await.expect("a server that answers");
            latencies.extend(task.expect("a connection does not panic").expect("complete responses"));
        }
        latencies
    });
    latencies.sort_unstable();
    let p99 = latencies.get(latencies.len() * 99 / 100).copied().unwrap_or_default();
    Rate { per_second: latencies.len() as f64 / duration.as_secs_f64(), p99: Duration::from_nanos(p99) }
}

/// Repeats `request` on one connection until `until`. Returns the latency of each request in nanoseconds.
async fn connection(address: SocketAddr, request: String, until: Instant) -> io::Result<Vec<u64>> {
    static SENT: AtomicU32 = AtomicU32::new(0);
    let no_body = request.starts_with("HEAD ");
    let (changing, mut request) = (request.find(CHANGING_ADDRESS), request.into_bytes());
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (mut buffer, mut latencies) = (vec![0; 16 << 10], Vec::new());
    loop {
        let start = Instant::now();
        if start >= until {
            return Ok(latencies);
        }
        if let Some(at) = changing {
            let mut number = SENT.fetch_add(1, Ordering::Relaxed);
            for digit in [13, 12, 9, 8, 5, 4] {
                (request[at + digit], number) = (b'0' + (number % 10) as u8, number / 10);
            }
        }
        stream.write_all(&request).await?;
        let mut filled = 0;
        loop {
            let n = stream.read(&mut buffer[filled..]).await?;
            if n == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            filled += n;
            if let Some(head) = Head::parse(&buffer[..filled])?
                && (no_body || (filled - head.len_bytes) as u64 >= head.body_bytes)
            {
                break;
            }
        }
        latencies.push(u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX));
    }
}

/// Formats a raw HTTP request. `authorization` is the value of the `Authorization` header.
pub fn request(method: &str, address: SocketAddr, path: &str, authorization: Option<&str>) -> String {
    let accept = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, */*";
    let authorization = authorization.map(|value| format!("Authorization: {value}\r\n")).unwrap_or_default();
    format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nAccept: {accept}\r\n{authorization}\r\n")
}

/// The lengths of a response's head and body.
struct Head {
    len_bytes: usize,
    body_bytes: u64,
}

impl Head {
    /// Parses a response head. Returns `None` if it is still incomplete.
    fn parse(bytes: &[u8]) -> io::Result<Option<Self>> {
        let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else { return Ok(None) };
        let text = std::str::from_utf8(&bytes[..end]).map_err(io::Error::other)?;
        if !text.starts_with("HTTP/1.1 200") {
            return Err(io::Error::other(text.lines().next().unwrap_or_default().to_owned()));
        }
        let length = text.lines().find_map(|line| {
            let (name, value) = line.split_once(':')?;
            name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse().ok())?
        });
        let body_bytes = length.ok_or_else(|| io::Error::other("no Content-Length"))?;
        Ok(Some(Self { len_bytes: end + 4, body_bytes }))
    }
}
