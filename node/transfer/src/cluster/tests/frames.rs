use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use flotilla_base::ByteLen;
use flotilla_runtime::{ByteStream, Entropy, StreamError};

use crate::cluster::{
    failure_reason::FailureReason,
    frames,
    frames::{BlobHead, End, Frame, FrameError, FrameReader},
};

struct Chunks(VecDeque<Bytes>);

impl futures_core::Stream for Chunks {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Poll::Ready(self.0.pop_front().map(Ok))
    }
}

fn frames_of(bytes: &Bytes, cuts: &Entropy) -> FrameReader {
    let (mut rest, mut chunks) = (bytes.clone(), VecDeque::new());
    while !rest.is_empty() {
        let len = 1 + (cuts.u64() % 40) as usize;
        chunks.push_back(rest.split_to(len.min(rest.len())));
    }
    FrameReader::new(ByteStream::new(Chunks(chunks)))
}

#[tokio::test]
async fn frames_round_trip_with_any_chunk_boundaries() {
    let head = BlobHead { len: ByteLen(7), complete: true, confirmed_origins: vec![0, 3] };
    let origin = crate::tests::origin("docker-hub");
    let end = End::Failed(vec![(origin, FailureReason::Throttled { retry_after_ms: Some(9) })]);
    let hashes = [[1; 32], [2; 32]];
    let mut out = VecDeque::from([frames::wait(), frames::pieces(&hashes).unwrap(), frames::head(&head)]);
    frames::data(Bytes::from_static(b"some "), &mut out);
    frames::data(Bytes::new(), &mut out);
    frames::data(Bytes::from_static(b"bytes"), &mut out);
    out.push_back(frames::end(&end));
    let encoded: Bytes = out
        .into_iter()
        .fold(BytesMut::new(), |mut all, part| {
            all.extend_from_slice(&part);
            all
        })
        .freeze();
    for seed in 0..50u64 {
        let mut frames = frames_of(&encoded, &Entropy::Seeded(std::sync::Arc::new(seed.into())));
        assert!(matches!(frames.next().await.unwrap(), Frame::Wait));
        assert!(matches!(frames.next().await.unwrap(), Frame::Pieces(pieces) if pieces == hashes));
        assert!(matches!(frames.next().await.unwrap(), Frame::BlobHead(found) if found == head));
        let mut data = Vec::new();
        loop {
            match frames.next().await.unwrap() {
                Frame::Data(bytes) => data.extend_from_slice(&bytes),
                Frame::End(found) => break assert_eq!(found, end),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(data, b"some bytes");
        assert!(matches!(frames.next().await, Err(FrameError::Truncated(None))));
    }
}

#[tokio::test]
async fn invalid_oversized_and_truncated_frames_are_rejected() {
    let frames = |bytes: &'static [u8]| FrameReader::new(ByteStream::from(Bytes::from_static(bytes)));
    for bytes in [&[9, 0, 0, 0, 0][..], &[0, 1, 0, 0, 0], &[1, 255, 255, 255, 255], &[4, 1, 0, 0, 0, 7]] {
        assert!(matches!(frames(bytes).next().await, Err(FrameError::Unknown(..))), "{bytes:?}");
    }
    assert!(matches!(frames(&[1, 2, 0, 0, 0, 1, 200]).next().await, Err(FrameError::Malformed(_))));
    assert!(matches!(frames(&[1, 2, 0]).next().await, Err(FrameError::Truncated(None))));
}
