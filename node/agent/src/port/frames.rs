//! Encodes messages on a connection. A frame is two lengths of four bytes, the encoded message, and a block's bytes.

use std::{io, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use flotilla_base::{ByteLen, codec};
use flotilla_fleet::MAX_BLOCK_BYTES;
use futures_util::{StreamExt, sink, stream};
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use crate::{Connection, Message, buffers::Buffer};

const FORMAT: u8 = 1;
const MAX_MESSAGE: ByteLen = ByteLen::kib(32);
/// Maximum number of bytes that wait in the kernel to be sent. A note waits behind them.
const MAX_UNSENT_BYTES: u32 = 32 << 10;

pub(super) fn prepare(stream: TcpStream) -> io::Result<BufReader<TcpStream>> {
    stream.set_nodelay(true)?;
    // With BBR, these short bursts lose more packets and take more CPU time. A machine may forbid the choice.
    let _ = SockRef::from(&stream).set_tcp_congestion(b"cubic");
    SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
    // rustls alone would read 4 KiB at a time.
    Ok(BufReader::with_capacity(32 << 10, stream))
}

pub(super) fn connection(stream: impl AsyncRead + AsyncWrite + Send + 'static, round_trip: Duration) -> Connection {
    let (input, output) = tokio::io::split(stream);
    let sender =
        sink::unfold(output, |mut output, messages| async { write(&mut output, messages).await.map(|()| output) });
    let receiver = stream::try_unfold(input, |mut input| async { Ok(Some((read(&mut input).await?, input))) });
    Connection { sender: Box::pin(sender), receiver: receiver.boxed(), round_trip }
}

async fn write(output: &mut (impl AsyncWrite + Unpin), messages: Vec<Message>) -> io::Result<()> {
    let (mut head, mut bytes) = (Vec::new(), Bytes::new());
    for message in messages {
        let encoded = codec::encode(FORMAT, &message).map_err(io::Error::other)?;
        bytes = if let Message::Block { bytes, .. } = message { as_sent(bytes) } else { Bytes::new() };
        [encoded.len(), bytes.len()].into_iter().for_each(|len| head.put_u32(len as u32));
        head.extend(encoded);
    }
    output.write_all_buf(&mut Buf::chain(&head[..], bytes)).await?;
    output.flush().await
}

async fn read(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Message> {
    let lens = input.read_u64().await?;
    let (encoded_len, block_len) = (lens >> 32, lens & u64::from(u32::MAX));
    if encoded_len > MAX_MESSAGE.0 || block_len > MAX_BLOCK_BYTES {
        return Err(io::Error::other("the message is too long"));
    }
    let mut encoded = vec![0; encoded_len as usize];
    input.read_exact(&mut encoded).await?;
    let mut message = codec::decode_version(FORMAT, MAX_MESSAGE, &encoded).map_err(io::Error::other)?;
    if let Message::Block { bytes, .. } = &mut message {
        let (mut block, mut rest) = (Buffer::get(), input.take(block_len));
        while rest.limit() > 0 {
            if rest.read_buf(&mut block.0).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        *bytes = Bytes::from_owner(block);
    }
    Ok(message)
}

fn as_sent(block: Bytes) -> Bytes {
    #[cfg(feature = "test-support")]
    if std::env::var_os("FLOTILLA_TEST_AGENT_FAULT").is_some_and(|fault| fault == "lie") {
        return block.iter().map(|byte| !byte).collect();
    }
    block
}
