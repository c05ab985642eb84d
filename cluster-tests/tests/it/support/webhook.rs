//! A receiver for the events of an event rule.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
};

use aws_lc_rs::hmac;
use serde_json::Value;

/// A webhook server that records every event with a valid signature, or with the secret as its API key.
pub struct WebhookReceiver {
    pub address: SocketAddr,
    events: Arc<Mutex<Vec<Value>>>,
}

pub const SECRET: &str = "a secret of some length";
pub const KEY_HEADER: &str = "x-api-key";

impl WebhookReceiver {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let events: Arc<Mutex<Vec<Value>>> = Arc::default();
        let received = events.clone();
        // The thread is never joined. It holds only a port and ends with the test process.
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let received = received.clone();
                std::thread::spawn(move || serve(stream, &received));
            }
        });
        Self { address, events }
    }

    pub fn url(&self) -> String {
        format!("http://{}/hook", self.address)
    }

    pub fn events(&self) -> Vec<Value> {
        self.events.lock().unwrap().clone()
    }

    pub fn details(&self) -> Vec<Value> {
        self.events.lock().unwrap().iter().map(|event| event["detail"].clone()).collect()
    }
}

fn serve(stream: TcpStream, received: &Mutex<Vec<Value>>) -> Option<()> {
    let mut writer = stream.try_clone().ok()?;
    let mut reader = BufReader::new(stream);
    loop {
        let (mut len, mut signature, mut has_key) = (0, String::new(), false);
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line).ok()? == 0 {
                return None;
            }
            let line = line.trim();
            match line.split_once(':').map(|(name, value)| (name.to_lowercase(), value.trim())) {
                Some((name, value)) if name == "content-length" => len = value.parse().ok()?,
                Some((name, value)) if name == "flotilla-signature" => signature = value.to_owned(),
                Some((name, value)) if name == KEY_HEADER => has_key = value == SECRET,
                None if line.is_empty() => break,
                _ => {}
            }
        }
        let mut body = vec![0; len];
        reader.read_exact(&mut body).ok()?;
        let is_ours = has_key || verify(&signature, &body).is_some();
        let status = if is_ours { "204 No Content" } else { "401 Unauthorized" };
        if is_ours {
            received.lock().unwrap().push(serde_json::from_slice(&body).ok()?);
        }
        write!(writer, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").ok()?;
    }
}

fn verify(signature: &str, body: &[u8]) -> Option<()> {
    let (time, code) = signature.strip_prefix("t=")?.split_once(",v1=")?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    hmac::verify(&key, &[time.as_bytes(), b".", body].concat(), &hex::decode(code).ok()?).ok()
}
