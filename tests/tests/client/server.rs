//! A server that answers by a script, and records all attempts.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::{JoinHandle, yield_now},
    time::Instant,
};

/// What the server does with an attempt.
#[derive(Debug, Clone)]
pub(crate) enum Act {
    /// This status, these header lines and this body.
    Answer(u16, String, String),
    /// The same, but the connection is closed in the middle of the body.
    Cut(u16, String, String),
    /// The connection is closed.
    Close,
    /// There is no answer, ever.
    Silence,
}

/// An answer with this status and nothing else.
pub(crate) fn status(status: u16) -> Act {
    Act::Answer(status, String::new(), String::new())
}

/// An answer with one header.
pub(crate) fn with(status: u16, header: impl Into<String>) -> Act {
    Act::Answer(status, header.into(), String::new())
}

/// An answer with an HTML page.
pub(crate) fn html(status: u16) -> Act {
    let header = "content-type: text/html; charset=utf-8";
    Act::Answer(status, header.to_owned(), "<p>Welcome</p>".to_owned())
}

/// An answer with a problem of this type.
pub(crate) fn problem(status: u16, kind: &str) -> Act {
    let body = format!(r#"{{"type":"{kind}","title":".."}}"#);
    Act::Answer(
        status,
        "content-type: application/problem+json".to_owned(),
        body,
    )
}

/// An attempt as it arrived.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) at: Instant,
    /// The number of its connection.
    pub(crate) connection: usize,
    pub(crate) line: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl Attempt {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// The key. An attempt without one fails the test.
    pub(crate) fn key(&self) -> &str {
        self.header("idempotency-key").unwrap()
    }
}

pub(crate) struct Server {
    address: SocketAddr,
    script: Arc<Mutex<VecDeque<Act>>>,
    attempts: Arc<Mutex<Vec<Attempt>>>,
    task: JoinHandle<()>,
}

impl Server {
    /// A server with this script. It repeats the last act forever.
    pub(crate) async fn new(script: impl IntoIterator<Item = Act>) -> Self {
        Self::with_connections(script, usize::MAX).await
    }

    /// A server that refuses connections after these acts. Each act has its own connection.
    pub(crate) async fn stopping_after(script: &[Act]) -> Self {
        let closing = script.iter().cloned().map(|act| match act {
            Act::Answer(status, headers, body) => {
                Act::Answer(status, format!("connection: close\n{headers}"), body)
            }
            other => other,
        });
        let server = Self::with_connections(closing, script.len()).await;
        // A server without acts closes its port now.
        yield_now().await;
        server
    }

    async fn with_connections(script: impl IntoIterator<Item = Act>, connections: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let script = Arc::new(Mutex::new(VecDeque::from_iter(script)));
        let attempts = Arc::default();
        let (acts, seen) = (Arc::clone(&script), Arc::clone(&attempts));
        let task = tokio::spawn(async move {
            for connection in 0..connections {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(serve(
                    stream,
                    connection,
                    Arc::clone(&acts),
                    Arc::clone(&seen),
                ));
            }
        });
        Self {
            address,
            script,
            attempts,
            task,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/orders", self.address)
    }

    /// The attempts since the script began.
    pub(crate) fn seen(&self) -> Vec<Attempt> {
        self.attempts.lock().clone()
    }

    /// Replaces the script and forgets all attempts.
    pub(crate) fn follow(&self, script: impl IntoIterator<Item = Act>) {
        *self.script.lock() = script.into_iter().collect();
        self.attempts.lock().clear();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(
    mut stream: TcpStream,
    connection: usize,
    script: Arc<Mutex<VecDeque<Act>>>,
    attempts: Arc<Mutex<Vec<Attempt>>>,
) {
    while let Some(attempt) = read(&mut stream, connection).await {
        attempts.lock().push(attempt);
        let act = {
            let mut script = script.lock();
            match script.len() {
                0 | 1 => script.front().cloned().unwrap(),
                _ => script.pop_front().unwrap(),
            }
        };
        let (head, body, whole) = match act {
            Act::Answer(status, headers, body) => (head(status, &headers, &body), body, true),
            Act::Cut(status, headers, body) => (head(status, &headers, &body), body, false),
            Act::Close => return,
            Act::Silence => std::future::pending().await,
        };
        let sent = if whole { body.len() } else { body.len() / 2 };
        let answer = [head.as_bytes(), &body.as_bytes()[..sent]].concat();
        if stream.write_all(&answer).await.is_err() || !whole {
            return;
        }
    }
}

fn head(status: u16, headers: &str, body: &str) -> String {
    let headers = headers.lines().map(|line| format!("{line}\r\n"));
    let headers: String = headers.collect();
    let length = body.len();
    format!("HTTP/1.1 {status} As told\r\n{headers}content-length: {length}\r\n\r\n")
}

/// The next request of a connection; `None` at its end.
async fn read(stream: &mut TcpStream, connection: usize) -> Option<Attempt> {
    let mut read = Vec::new();
    let end = loop {
        if let Some(end) = read.windows(4).position(|four| four == b"\r\n\r\n") {
            break end;
        }
        if stream.read_buf(&mut read).await.ok()? == 0 {
            return None;
        }
    };
    let at = Instant::now();
    let mut body = read.split_off(end + 4);
    let head = String::from_utf8(read).unwrap();
    let mut lines = head.trim_end().lines();
    let line = lines.next().unwrap().to_owned();
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_once(':').unwrap();
        let value = HeaderValue::from_bytes(value.trim().as_bytes()).unwrap();
        headers.append(name.parse::<HeaderName>().unwrap(), value);
    }
    let length = headers.get("content-length");
    let length = length.map_or(0, |length| length.to_str().unwrap().parse().unwrap());
    while body.len() < length {
        if stream.read_buf(&mut body).await.ok()? == 0 {
            return None;
        }
    }
    Some(Attempt {
        at,
        connection,
        line,
        headers,
        body,
    })
}

/// Serves a router on a free port until the end of the test. Returns its URL.
pub(crate) async fn run(app: axum::Router) -> String {
    format!("http://{}/", listen(app).await)
}

/// The same, but returns the address.
pub(crate) async fn listen(app: axum::Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    drop(tokio::spawn(
        async move { axum::serve(listener, app).await },
    ));
    address
}
