use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use crate::Content;

/// The size of each write when a generated body is streamed.
const PART_BYTES: u64 = 1 << 20;

/// An HTTP/1.1 connection that handles one request at a time.
pub struct Connection {
    stream: BufReader<TcpStream>,
    host: String,
    body: Body,
}

/// A response's status and headers. Header names keep their original case.
#[derive(Clone, Debug)]
pub struct Head {
    pub status: u16,
    pub headers: Vec<(String, String)>,
}

/// The framing and the remaining length of the response body that is being read.
enum Body {
    Left(u64),
    Chunked { left: u64 },
    UntilClose,
}

impl Connection {
    pub(super) fn open(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        // Body reads larger than this buffer bypass it.
        Ok(Self { stream: BufReader::with_capacity(16 << 10, stream), host: address.to_string(), body: Body::Left(0) })
    }

    /// Sends a request and reads the response head. The previous response's body must have been read.
    ///
    /// # Errors
    /// Fails if the connection breaks or the response is not HTTP/1.1.
    pub fn send(&mut self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> io::Result<Head> {
        let request = self.request(method, path, headers, body.len() as u64);
        self.send_raw(method, &[request.as_bytes(), body].concat())
    }

    /// Like [`Connection::send`], but streams the body, so it need not fit in memory.
    ///
    /// # Errors
    /// See [`Connection::send`].
    pub fn send_content(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Content,
    ) -> io::Result<Head> {
        let mut part = self.request(method, path, headers, body.len()).into_bytes();
        // Send the request head and the first part of the body in one write.
        let (mut filled, mut sent) = (part.len(), 0);
        part.resize(filled + usize::try_from(body.len().min(PART_BYTES)).unwrap_or_default(), 0);
        loop {
            let n = body.read_at(sent, &mut part[filled..]);
            self.stream.get_mut().write_all(&part[..filled + n])?;
            (sent, filled) = (sent + n as u64, 0);
            if sent >= body.len() {
                return self.read_response_head(method);
            }
        }
    }

    /// Sends `bytes` unchanged and reads the response head. `method` determines whether the response has a body.
    ///
    /// # Errors
    /// Fails if the connection breaks or the response is not HTTP/1.1.
    pub fn send_raw(&mut self, method: &str, bytes: &[u8]) -> io::Result<Head> {
        self.stream.get_mut().write_all(bytes)?;
        self.read_response_head(method)
    }

    fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body_bytes: u64) -> String {
        let mut request = format!("{method} {path} HTTP/1.1\r\n");
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
            request += &format!("Host: {}\r\n", self.host);
        }
        for (name, value) in headers {
            request += &format!("{name}: {value}\r\n");
        }
        if body_bytes > 0 || !["GET", "HEAD"].contains(&method) {
            request += &format!("Content-Length: {body_bytes}\r\n");
        }
        request + "\r\n"
    }

    fn read_response_head(&mut self, method: &str) -> io::Result<Head> {
        let head = loop {
            let head = self.read_head()?;
            if head.status != 100 {
                break head;
            }
        };
        let header = |name: &str| super::find(&head.headers, name);
        self.body = if method == "HEAD" || [204, 304].contains(&head.status) {
            Body::Left(0)
        } else if header("transfer-encoding").is_some_and(|value| value.eq_ignore_ascii_case("chunked")) {
            Body::Chunked { left: 0 }
        } else if let Some(length) = header("content-length") {
            Body::Left(length.parse().map_err(|_| protocol_error("Content-Length"))?)
        } else {
            Body::UntilClose
        };
        Ok(head)
    }

    /// Reads the next bytes of the body. Returns 0 once the body is complete.
    ///
    /// # Errors
    /// `UnexpectedEof` if the server closed the connection early, or any other socket error.
    pub fn read_body(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if let Body::Chunked { left: 0 } = self.body {
            let size = self.line()?;
            let size = u64::from_str_radix(size.split(';').next().unwrap_or_default(), 16)
                .map_err(|_| protocol_error("chunk"))?;
            if size == 0 {
                while !self.line()?.is_empty() {}
                self.body = Body::Left(0);
                return Ok(0);
            }
            self.body = Body::Chunked { left: size };
        }
        let (Body::Left(left) | Body::Chunked { left }) = self.body else {
            return self.stream.read(into);
        };
        if left == 0 {
            return Ok(0);
        }
        let wanted = usize::try_from(left).unwrap_or(usize::MAX).min(into.len());
        let n = self.stream.read(&mut into[..wanted])?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let left = left - n as u64;
        self.body = match self.body {
            Body::Chunked { .. } => {
                if left == 0 && !self.line()?.is_empty() {
                    return Err(protocol_error("end of chunk"));
                }
                Body::Chunked { left }
            }
            _ => Body::Left(left),
        };
        Ok(n)
    }

    fn read_head(&mut self) -> io::Result<Head> {
        let first = self.line()?;
        let status = first.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)).and_then(|code| code.parse().ok());
        let status = status.ok_or_else(|| protocol_error("status line"))?;
        let mut headers = Vec::new();
        loop {
            let line = self.line()?;
            if line.is_empty() {
                return Ok(Head { status, headers });
            }
            let (name, value) = line.split_once(':').ok_or_else(|| protocol_error("header"))?;
            headers.push((name.to_owned(), value.trim().to_owned()));
        }
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        line.truncate(line.trim_end_matches(['\r', '\n']).len());
        Ok(line)
    }
}

fn protocol_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not HTTP/1.1: {what}"))
}
