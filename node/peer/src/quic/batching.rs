//! Passes a connection's packets to the kernel in batches of up to 64 KiB (segmentation offload).
//!
//! quinn sends at most ten packets with one system call, and yields after twenty. With Ethernet's packet size, those
//! calls and wake-ups cost more than the encryption. So each connection's task polls quinn several times in a row, and
//! joins what quinn sends meanwhile.
//!
//! Invariant: a task sends its batch before it yields, unless the socket is full. No packet waits for a later one.

use std::{
    cell::RefCell,
    future::poll_fn,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use flotilla_runtime::BoxFuture;
use quinn::{
    AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller,
    udp::{EcnCodepoint, RecvMeta, Transmit},
};

/// The largest UDP payload over IPv4, which also limits a batch.
const MAX_BATCH_BYTES: usize = 65_507;
/// A task yields after sending this many bytes, so that one connection cannot occupy a thread.
const MAX_TURN_BYTES: usize = 256 << 10;

tokio::task_local! {
    static OUTGOING: RefCell<Outgoing>;
}

/// Runs quinn on tokio, with batching sockets.
#[derive(Debug)]
pub(super) struct BatchingRuntime;

impl Runtime for BatchingRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        TokioRuntime.spawn(Box::pin(with_batches(task)));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(BatchingSocket(TokioRuntime.wrap_udp_socket(socket)?)))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

async fn with_batches(mut task: BoxFuture<'static, ()>) {
    let mut writable = None;
    let turn = poll_fn(move |cx| {
        let mut sent = 0;
        let polled = loop {
            let polled = task.as_mut().poll(cx);
            let more = OUTGOING.with(|outgoing| std::mem::take(&mut outgoing.borrow_mut().segmented_bytes));
            sent += more;
            if polled.is_ready() || more == 0 || sent >= MAX_TURN_BYTES {
                break polled;
            }
        };
        // A task that has ended loses its batch if the socket is full, as the network might.
        let _ = OUTGOING.with(|outgoing| outgoing.borrow_mut().poll_flush(&mut writable, cx));
        polled
    });
    OUTGOING.scope(RefCell::default(), turn).await;
}

#[derive(Default)]
struct Outgoing {
    batch: Option<Batch>,
    /// The bytes that quinn has sent in groups of several packets during its last poll. It then probably has more.
    segmented_bytes: usize,
}

/// Packets with the same header, all of `segment_size` bytes but possibly the last.
struct Batch {
    socket: Arc<dyn AsyncUdpSocket>,
    header: Header,
    segment_size: usize,
    contents: Vec<u8>,
}

type Header = (SocketAddr, Option<EcnCodepoint>, Option<IpAddr>);

fn header(transmit: &Transmit<'_>) -> Header {
    (transmit.destination, transmit.ecn, transmit.src_ip)
}

impl Outgoing {
    /// Sends `transmit` or adds it to the batch. After `WouldBlock`, it has done neither.
    fn send(&mut self, socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>) -> io::Result<()> {
        let len = transmit.contents.len();
        if let Some(batch) = self.batch.as_mut().filter(|batch| batch.has_room_for(socket, transmit)) {
            batch.contents.extend_from_slice(transmit.contents);
        } else {
            self.flush()?;
            // A single packet is seldom followed by more, and a large group would be copied in vain.
            match transmit.segment_size.filter(|size| len.is_multiple_of(*size) && 2 * len <= MAX_BATCH_BYTES) {
                Some(segment_size) => {
                    let mut contents = Vec::with_capacity(MAX_BATCH_BYTES);
                    contents.extend_from_slice(transmit.contents);
                    self.batch =
                        Some(Batch { socket: socket.clone(), header: header(transmit), segment_size, contents });
                }
                None => socket.try_send(transmit)?,
            }
        }
        self.segmented_bytes += transmit.segment_size.map_or(0, |_| len);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let Some(Batch { socket, header: (destination, ecn, src_ip), segment_size, contents }) = &self.batch else {
            return Ok(());
        };
        let segment_size = Some(*segment_size);
        let sent = socket.try_send(&Transmit {
            destination: *destination,
            ecn: *ecn,
            contents,
            segment_size,
            src_ip: *src_ip,
        });
        if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.batch = None;
        }
        sent
    }

    /// Sends the batch, or wakes the task when the socket has room for it.
    fn poll_flush(&mut self, writable: &mut Option<Pin<Box<dyn UdpPoller>>>, cx: &mut Context<'_>) -> Poll<()> {
        // Any other error loses the batch, which QUIC repairs.
        while let (_, Some(batch)) = (self.flush(), &self.batch) {
            let poller = writable.insert(batch.socket.clone().create_io_poller());
            if ready!(poller.as_mut().poll_writable(cx)).is_err() {
                self.batch = None;
            }
        }
        *writable = None;
        Poll::Ready(())
    }
}

impl Batch {
    fn has_room_for(&self, socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>) -> bool {
        let (len, size) = (self.contents.len() + transmit.contents.len(), self.segment_size);
        Arc::ptr_eq(&self.socket, socket)
            && self.header == header(transmit)
            && self.contents.len().is_multiple_of(size)
            && transmit.segment_size.map_or(transmit.contents.len() <= size, |other| other == size)
            && len <= MAX_BATCH_BYTES.min(size * socket.max_transmit_segments())
    }
}

#[derive(Debug)]
struct BatchingSocket(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for BatchingSocket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // quinn answers some packets from its caller's task, which has no batch.
        let batched = OUTGOING.try_with(|outgoing| outgoing.borrow_mut().send(&self.0, transmit));
        batched.unwrap_or_else(|_| self.0.try_send(transmit))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.0.clone().create_io_poller()
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::sync::watch;

    use super::*;

    /// Records the packets of each system call, and refuses them while it is full.
    #[derive(Debug)]
    struct Recorder {
        calls: Mutex<Vec<Vec<Vec<u8>>>>,
        is_full: watch::Sender<bool>,
    }

    /// The lock makes the future `Sync`, which `UdpPoller` demands.
    struct Writable(Mutex<BoxFuture<'static, ()>>);

    impl std::fmt::Debug for Writable {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("Writable")
        }
    }

    impl UdpPoller for Writable {
        fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.0.lock().as_mut().poll(cx).map(Ok)
        }
    }

    impl AsyncUdpSocket for Recorder {
        fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
            if *self.is_full.borrow() {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let packets = transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX));
            self.calls.lock().push(packets.map(<[u8]>::to_vec).collect());
            Ok(())
        }

        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            let wait = async move { drop(self.is_full.subscribe().wait_for(|is_full| !is_full).await) };
            Box::pin(Writable(Mutex::new(Box::pin(wait))))
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn max_transmit_segments(&self) -> usize {
            64
        }
    }

    /// Starts a task that sends one of `groups` in each poll, as `(packet size, bytes)`, and never ends. Returns the
    /// socket and all packets in their order.
    fn send(groups: &[(usize, usize)], is_full: bool) -> (Arc<Recorder>, Vec<Vec<u8>>) {
        let recorder = Arc::new(Recorder { calls: Mutex::default(), is_full: watch::Sender::new(is_full) });
        let socket = BatchingSocket(recorder.clone());
        let groups: Vec<_> = groups.iter().zip(0u8..).map(|((size, len), fill)| (*size, vec![fill; *len])).collect();
        let packets = groups.iter().flat_map(|(size, bytes)| bytes.chunks(*size).map(<[u8]>::to_vec)).collect();
        let mut groups = groups.into_iter();
        BatchingRuntime.spawn(Box::pin(poll_fn(move |cx| {
            if let Some((size, contents)) = groups.next() {
                let (destination, segment_size) = (([127, 0, 0, 1], 1).into(), (contents.len() > size).then_some(size));
                let transmit = Transmit { destination, ecn: None, contents: &contents, segment_size, src_ip: None };
                socket.try_send(&transmit).unwrap();
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })));
        (recorder, packets)
    }

    /// With a paused clock, a sleep ends only when no task has work left.
    async fn idle() {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn packets_are_joined_without_changing_their_bounds_or_order() {
        let full = (1452, 14_520);
        for (groups, expected) in [
            (vec![full; 9], vec![40, 40, 10]),
            (vec![(6500, 65_000); 2], vec![10, 10]),
            (vec![(100, 1000); 7], vec![60, 10]),
            (vec![full, (1452, 2000), full], vec![12, 10]),
            (vec![full, (1200, 12_000), (1452, 1452)], vec![10, 10, 1]),
            (vec![full, (1452, 30), (1452, 30)], vec![11, 1]),
        ] {
            let (socket, packets) = send(&groups, false);
            idle().await;
            let calls = socket.calls.lock();
            assert_eq!(calls.iter().map(Vec::len).collect::<Vec<_>>(), expected, "{groups:?}");
            assert!(calls.concat() == packets, "{groups:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_for_a_full_socket() {
        let (socket, packets) = send(&[(1452, 14_520); 2], true);
        idle().await;
        assert!(socket.calls.lock().is_empty());
        socket.is_full.send_replace(false);
        idle().await;
        assert!(socket.calls.lock().concat() == packets);
    }
}
