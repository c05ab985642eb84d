//! A mock of AWS KMS whose keys can be disabled, and which can stop answering.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

pub const REGION: &str = "eu-central-1";
/// The only access key that the service accepts.
pub const ACCESS_KEY_ID: &str = "AKIAOFTHEKEYSERVICE0";
/// The beginning of every data key, so that a test can search for data keys in files.
pub const DATA_KEY_MARKER: &str = "marker-of-a-data-key";

pub struct KeyService {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Whether each key is enabled, by its ARN.
    keys: BTreeMap<String, bool>,
    /// The ARN and the encryption context of each data key. A data key's ciphertext is its index here.
    data_keys: Vec<(String, Value)>,
    is_down: bool,
}

impl KeyService {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let service = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let state = service.state.clone();
        // The thread is never joined. It holds only a port and ends with the test process.
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                thread::spawn(move || serve(&stream, &state));
            }
        });
        service
    }

    /// Creates an enabled key, and returns its ARN.
    pub fn create_key(&self) -> String {
        let keys = &mut self.state.lock().unwrap().keys;
        let arn = format!("arn:aws:kms:{REGION}:111122223333:key/00000000-0000-4000-8000-{:012}", keys.len());
        keys.insert(arn.clone(), true);
        arn
    }

    pub fn set_enabled(&self, arn: &str, is_enabled: bool) {
        self.state.lock().unwrap().keys.insert(arn.to_owned(), is_enabled);
    }

    /// While the service is down, it closes each connection without an answer.
    pub fn set_down(&self, is_down: bool) {
        self.state.lock().unwrap().is_down = is_down;
    }
}

impl State {
    /// Returns the output of a call, or its error code.
    fn call(&mut self, headers: &BTreeMap<String, String>, input: &Value) -> Result<Value, &'static str> {
        let signature = &headers["authorization"];
        if !signature.contains(ACCESS_KEY_ID) || !signature.contains(&format!("/{REGION}/kms/aws4_request")) {
            return Err("UnrecognizedClientException");
        }
        let arn = input["KeyId"].as_str().unwrap_or_default();
        if !*self.keys.get(arn).ok_or("NotFoundException")? {
            return Err("DisabledException");
        }
        let data_key = (arn.to_owned(), input["EncryptionContext"].clone());
        let index = match headers["x-amz-target"].as_str() {
            "TrentService.GenerateDataKey" if input["NumberOfBytes"] == 32 => {
                self.data_keys.push(data_key);
                self.data_keys.len() - 1
            }
            "TrentService.Decrypt" => {
                let is_asked = |index: &usize| input["CiphertextBlob"] == ciphertext(*index);
                let index = (0..self.data_keys.len()).find(is_asked);
                index.filter(|index| self.data_keys[*index] == data_key).ok_or("InvalidCiphertextException")?
            }
            _ => return Err("ValidationException"),
        };
        let plaintext = BASE64_STANDARD.encode(format!("{DATA_KEY_MARKER}{index:012}"));
        Ok(json!({"KeyId": arn, "Plaintext": plaintext, "CiphertextBlob": ciphertext(index)}))
    }
}

fn ciphertext(index: usize) -> String {
    BASE64_STANDARD.encode(index.to_string())
}

/// Answers one call.
fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    let headers: BTreeMap<_, _> = lines.filter_map(header).collect();
    let mut body = vec![0; headers.get("content-length")?.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    let mut state = state.lock().unwrap();
    if state.is_down {
        return None;
    }
    let (status, output) = match state.call(&headers, &serde_json::from_slice(&body).ok()?) {
        Ok(output) => ("200 OK", output.to_string()),
        Err(code) => ("400 Bad Request", json!({"__type": code, "message": "refused by the mock"}).to_string()),
    };
    let head = format!("Content-Type: application/x-amz-json-1.1\r\nContent-Length: {}", output.len());
    stream.write_all(format!("HTTP/1.1 {status}\r\n{head}\r\nConnection: close\r\n\r\n{output}").as_bytes()).ok()
}
