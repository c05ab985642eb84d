use std::{sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{
    Request, Shared, answer,
    wire::{AfterResponse, Head},
};

pub(super) async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        if let Ok((stream, _)) = listener.accept().await {
            connections.spawn(connection(stream, Arc::clone(&shared)));
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn connection(mut stream: TcpStream, shared: Arc<Shared>) {
    let _ = stream.set_nodelay(true);
    let mut buffer = Vec::new();
    while let Some(head) = Head::read(&mut stream, &mut buffer).await {
        let entry = shared.record.lock().begin(Request {
            method: head.method.clone(),
            path: head.path.clone(),
            query: head.query.clone(),
            headers: head.headers.clone(),
            status: 0,
            sent_bytes: 0,
        });
        let Some(answer) = answer::decide(&shared, &head) else { return };
        shared.record.lock().set_status(entry, answer.status);
        let sent = |entry, bytes| shared.record.lock().add_sent_bytes(entry, bytes);
        match answer.write(&mut stream, &head.method, entry, sent).await {
            Ok(AfterResponse::KeepAlive) => {}
            Ok(AfterResponse::Close) => {
                // Read until the client closes its side. Closing with unread data would send a RST instead of a FIN.
                let _ = stream.shutdown().await;
                let drained = async { while stream.read(&mut [0; 1024]).await.is_ok_and(|n| n > 0) {} };
                let _ = tokio::time::timeout(Duration::from_secs(10), drained).await;
                return;
            }
            Ok(AfterResponse::Reset) => {
                let _ = stream.set_zero_linger();
                return;
            }
            Ok(AfterResponse::Stall) => {
                while stream.read(&mut [0; 1024]).await.is_ok_and(|n| n > 0) {}
                return;
            }
            Err(_) => return,
        }
    }
}
