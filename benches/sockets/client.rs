//! A minimal HTTP/1.1 client, which leaves most of the CPU time to the servers.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

/// A keep-alive connection.
pub(crate) struct Client(BufReader<TcpStream>);

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.expect("a connection");
        stream.set_nodelay(true).expect("a socket option");
        Self(BufReader::new(stream))
    }

    /// Returns the response body. Panics unless the status is 201.
    pub(crate) async fn create_order(&mut self, item: &str, key: &str) -> Vec<u8> {
        let body = format!(r#"{{"item":"{item}"}}"#);
        let length = body.len();
        let request = format!(
            "POST /orders HTTP/1.1\r\n\
             host: localhost\r\n\
             authorization: Bearer 0123456789abcdef0123456789abcdef0123456789abcdef\r\n\
             idempotency-key: \"{key}\"\r\n\
             content-type: application/json\r\n\
             content-length: {length}\r\n\
             \r\n\
             {body}"
        );
        let sent = self.0.write_all(request.as_bytes()).await;
        sent.expect("the connection is open");

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let bytes = self.0.read_line(&mut head).await.expect("a header");
            assert_ne!(bytes, 0, "{item}: the server closed the connection");
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok())
            .expect("a content length");
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).await.expect("a body");
        assert!(
            head.starts_with("HTTP/1.1 201"),
            "{item}: {head}{}",
            String::from_utf8_lossy(&body)
        );
        body
    }
}
