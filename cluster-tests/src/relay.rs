//! A TCP relay on loopback that stands for the network between two registries. It can be slow, or down.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks that are under way in one direction of a connection.
const WINDOW_CHUNKS: usize = 256;
/// The time by which a late thread may catch up with the link's rate.
const BURST: Duration = Duration::from_millis(20);

pub struct Relay {
    address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    round_trip: Duration,
    bits_per_second: Option<u64>,
    is_dropped: AtomicBool,
    /// The host and port to which connections go. Without one they are closed at once.
    target: Mutex<Option<String>>,
    /// The method and the path of each request that was passed on.
    requests: Mutex<Vec<String>>,
    hidden_headers: Mutex<Option<&'static str>>,
    cut_method: Mutex<Option<&'static str>>,
}

impl Relay {
    /// Starts a relay that is down until it gets a target.
    pub fn start() -> Self {
        Self::slow(Duration::ZERO, None)
    }

    /// Like [`Relay::start`], with a delay, and a rate that all connections share in each direction.
    ///
    /// # Panics
    /// If no port is free.
    pub fn slow(round_trip: Duration, bits_per_second: Option<u64>) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port for the relay");
        let address = listener.local_addr().expect("the relay's address");
        let (is_dropped, target, requests, hidden_headers, cut_method) = Default::default();
        let shared =
            Arc::new(Shared { round_trip, bits_per_second, is_dropped, target, requests, hidden_headers, cut_method });
        let relay = Self { address, shared: shared.clone() };
        thread::spawn(move || {
            let links = [(); 2].map(|()| Arc::new(Mutex::new(Instant::now())));
            for client in listener.incoming().flatten().take_while(|_| !shared.is_dropped.load(Ordering::Relaxed)) {
                let target = shared.target.lock().clone();
                let Some(server) = target.and_then(|target| TcpStream::connect(target).ok()) else { continue };
                let (client, server) = (Arc::new(client), Arc::new(server));
                forward(&shared, &client, &server, &links[0], true);
                forward(&shared, &server, &client, &links[1], false);
            }
        });
        relay
    }

    pub fn host(&self) -> String {
        self.address.to_string()
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Passes connections on to `host`, given as `127.0.0.1:PORT`.
    pub fn open(&self, host: &str) {
        *self.shared.target.lock() = Some(host.to_owned());
    }

    /// Closes every connection when it next carries a byte.
    pub fn close(&self) {
        *self.shared.target.lock() = None;
    }

    /// Renames the request headers that begin with `prefix`, so that the target acts as if it did not know them.
    pub fn hide_headers(&self, prefix: &'static str) {
        *self.shared.hidden_headers.lock() = Some(prefix);
    }

    /// Closes every connection on which a request with this method begins.
    pub fn cut_method(&self, method: Option<&'static str>) {
        *self.shared.cut_method.lock() = method;
    }

    /// Returns the requests so far, each as `METHOD PATH`.
    pub fn requests(&self) -> Vec<String> {
        self.shared.requests.lock().clone()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.is_dropped.store(true, Ordering::Relaxed);
        // A connection wakes the listener.
        let _ = TcpStream::connect(self.address);
    }
}

/// Carries one direction of a connection. `free_at` is the time at which the link has sent all earlier bytes.
fn forward(
    shared: &Arc<Shared>,
    from: &Arc<TcpStream>,
    to: &Arc<TcpStream>,
    free_at: &Arc<Mutex<Instant>>,
    has_requests: bool,
) {
    let (shared, from, to, free_at) = (shared.clone(), from.clone(), to.clone(), free_at.clone());
    let (under_way, arriving) = mpsc::sync_channel::<(Instant, Vec<u8>)>(WINDOW_CHUNKS);
    let _ = to.set_nodelay(true);
    thread::spawn(move || {
        // TCP's handshake takes a round trip.
        thread::sleep(shared.round_trip);
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(len @ 1..) = (&*from).read(&mut buffer)
            && shared.target.lock().is_some()
        {
            if has_requests {
                if shared.cut_method.lock().is_some_and(|method| buffer[..len].starts_with(method.as_bytes())) {
                    return;
                }
                shared.requests.lock().extend(request_line(&buffer[..len]));
                if let Some(prefix) = *shared.hidden_headers.lock() {
                    let lines = buffer[..len].split_mut(|byte| *byte == b'\n');
                    lines.filter(|line| line.starts_with(prefix.as_bytes())).for_each(|line| line[0] = b'x');
                }
            }
            if let Some(rate) = shared.bits_per_second {
                let mut link = free_at.lock();
                *link = (*link).max(Instant::now() - BURST) + Duration::from_secs_f64(len as f64 * 8.0 / rate as f64);
                let wait = link.saturating_duration_since(Instant::now());
                drop(link);
                thread::sleep(wait);
            }
            if under_way.send((Instant::now() + shared.round_trip / 2, buffer[..len].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (arrives_at, bytes) in arriving {
            thread::sleep(arrives_at.saturating_duration_since(Instant::now()));
            if (&*to).write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// Returns the method and the path if a chunk begins a request. Without pipelining, each request begins a chunk.
fn request_line(chunk: &[u8]) -> Option<String> {
    let line = chunk.split(|byte| *byte == b'\r').next()?;
    Some(str::from_utf8(line).ok()?.strip_suffix(" HTTP/1.1")?.to_owned())
}
