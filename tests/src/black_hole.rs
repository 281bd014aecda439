//! An address to which no client can connect, as behind a firewall.

use std::{
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use tokio::net::{TcpListener, TcpSocket};

/// Drops the packets of each new connection.
#[derive(Debug)]
pub struct BlackHole {
    /// Where clients try to connect.
    pub address: SocketAddr,
    _listener: TcpListener,
    _queued: Vec<TcpStream>,
}

impl BlackHole {
    /// Fills a listener's queue of connections, because the kernel then drops all further ones.
    ///
    /// # Panics
    ///
    /// No port is free.
    #[must_use]
    pub fn start() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket
            .bind(([127, 0, 0, 1], 0).into())
            .expect("a free port");
        let listener = socket.listen(1).expect("a listener");
        let address = listener.local_addr().expect("an address");
        let connect = || TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok();
        Self {
            address,
            _listener: listener,
            _queued: std::iter::from_fn(connect).collect(),
        }
    }
}
