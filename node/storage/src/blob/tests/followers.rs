//! Tests readers of blobs that are still being written, and readers that stall.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
struct Follower {
    /// The number of writes after which this follower starts reading.
    joins: usize,
    from: usize,
    upto: usize,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Invariant 2: a follower of a growing blob gets the right bytes, whenever it starts and whichever range it reads.
    #[test]
    fn followers_get_the_right_bytes(
        len in 0usize..3 * P + 1000,
        sizes in prop::collection::vec(1usize..700_000, 1..20),
        followers in prop::collection::vec((0usize..12, 0usize..3 * P, 0usize..3 * P), 1..6),
        cut in 0usize..4,
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async move {
            let folder = tempfile::tempdir().unwrap();
            let config = BlobConfig { dir: folder.path().join("blobs"), reserve: ByteLen(0), ..config() };
            let store = BlobStore::open(Host::system(), config, Arc::new(AlwaysEvictable), &mut Registry::default()).await.unwrap();
            let bytes = content(len, 9);
            let digest = sha256(&bytes);
            let followers: Vec<_> = followers.into_iter().map(|(joins, a, b)| {
                Follower { joins, from: a.min(b).min(len), upto: a.max(b).min(len) }
            }).collect();
            let mut bodies = Vec::new();
            let mut writer = store.begin(&digest, ByteLen(len as u64)).await.unwrap();
            let mut sizes = sizes.into_iter().cycle();
            let mut writes = 0;
            loop {
                for follower in followers.iter().filter(|follower| follower.joins == writes) {
                    let range = ByteRange { start: follower.from as u64, end: follower.upto as u64 };
                    let reader = writer.reader().range(range);
                    bodies.push((follower.clone(), tokio::spawn(read(reader))));
                }
                let from = writer.resume_at() as usize;
                if from == len {
                    break;
                }
                let size = sizes.next().unwrap().min(len - from);
                writer.write(bytes.slice(from..from + size)).await.unwrap();
                writes += 1;
                if writes == 3 * cut {
                    // Simulate a writer that dies: its readers fail, and a new writer resumes the blob.
                    drop(writer);
                    for (_, body) in bodies.drain(..) {
                        match body.await.unwrap() {
                            Ok(_) | Err(StorageError::Abandoned { .. }) => {}
                            Err(other) => panic!("{other}"),
                        }
                    }
                    writer = store.begin(&digest, ByteLen(len as u64)).await.unwrap();
                    assert!(writer.resume_at() as usize <= from + size);
                }
            }
            let completed = writer.publish().await.unwrap();
            for (follower, body) in bodies {
                let got = body.await.unwrap().unwrap();
                assert_eq!(got, bytes[follower.from..follower.upto], "{follower:?}");
            }
            assert_eq!(read(completed).await.unwrap(), bytes);
        });
    }
}

/// Reads the next chunk, drops it at once, and returns its length.
async fn consume_chunk(reader: &mut BlobReader) -> usize {
    reader.chunk().await.unwrap().unwrap().len()
}

#[tokio::test]
async fn a_reader_that_fills_a_window_gets_large_chunks_again() {
    let store = open(&MemoryDisk::default()).await;
    let bytes = content(2 * P, 9);
    let mut reader = fill(&store, &bytes).await.unwrap();
    let mut held = Vec::new();
    while let Some(chunk) = reader.chunk().await {
        held.push(chunk.unwrap());
    }
    let kib: Vec<_> = held.iter().map(|chunk| chunk.len() >> 10).collect();
    assert_eq!(kib, [1024, 32, 32, 32, 32, 32, 32, 32, 32, 256, 256, 256]);
    assert_eq!(held.concat(), bytes);
}

/// On a slow link a blob grows in small steps, and every switch to another thread would delay the next node.
#[tokio::test]
async fn a_follower_gets_a_small_write_without_waiting_for_another_thread() {
    let host = Host { blocking: Blocking::Pool, ..host(&MemoryDisk::default()) };
    let store = BlobStore::open(host, config(), Arc::new(AlwaysEvictable), &mut Registry::default()).await.unwrap();
    let bytes = content(2 * P, 9);
    let mut writer = store.begin(&sha256(&bytes), ByteLen(bytes.len() as u64)).await.unwrap();
    let mut reader = writer.reader();
    for from in [0, 1400] {
        let part = bytes.slice(from..from + 1400);
        writer.write(part.clone()).await.unwrap();
        writer.disk.wait_idle().await.unwrap();
        let polled = reader.poll_chunk(&mut std::task::Context::from_waker(std::task::Waker::noop()));
        assert!(matches!(polled, std::task::Poll::Ready(Some(Ok(chunk))) if chunk == part));
    }
}

#[tokio::test]
async fn stalled_readers_hold_bounded_memory_and_do_not_block_others() {
    let store = open(&MemoryDisk::default()).await;
    let bytes = content(4 * P, 9);
    drop(fill(&store, &bytes).await.unwrap());
    let digest = sha256(&bytes);

    // A reader that drops each chunk promptly gets whole pieces.
    let mut reader = open_complete(&store, &digest).await;
    for _ in 0..4 {
        assert_eq!(consume_chunk(&mut reader).await, P);
    }
    // A reader that still holds its previous chunk gets only a small one.
    let mut stalled = open_complete(&store, &digest).await;
    let first = stalled.chunk().await.unwrap().unwrap();
    let second = stalled.chunk().await.unwrap().unwrap();
    assert_eq!((first.len(), second.len()), (P, 32 << 10));
    drop((first, second));
    assert_eq!(
        consume_chunk(&mut stalled).await,
        P - (32 << 10),
        "a reader that drops its chunks must get large ones again"
    );
    drop(stalled);

    // Each stalled reader holds one chunk. Once the buffer budget is used up, further readers get small chunks.
    let mut held = Vec::new();
    for _ in 0..600 {
        let mut stalled = open_complete(&store, &digest).await;
        let chunk = stalled.chunk().await.unwrap().unwrap();
        held.push((stalled, chunk));
    }
    let sizes: Vec<usize> = held.iter().map(|(_, chunk)| chunk.len()).collect();
    let count = |size| sizes.iter().filter(|&&len| len == size).count();
    assert_eq!(count(P) * P + count(256 << 10) * (256 << 10), 128 << 20);
    assert_eq!((count(P), count(32 << 10)), (2, 94));
    assert_eq!(
        read(open_complete(&store, &digest).await).await.unwrap(),
        bytes,
        "stalled readers must not block another reader"
    );
    drop(held);
    assert_eq!(consume_chunk(&mut open_complete(&store, &digest).await).await, P, "the memory budget must be released");
}
