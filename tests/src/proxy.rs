//! A TCP proxy that delays connections, cuts them, or loses replies.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    thread::JoinHandle,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpSocket, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Mutex, mpsc as tokio_mpsc, watch},
    task::JoinSet,
};

use crate::server::{free_port, wait_until};

/// A proxy on a free port, in front of one server. At first it forwards everything.
///
/// It has its own thread and clock, so a test can use it without a runtime or with a paused clock.
/// Each change is in effect when its method returns.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    changes: tokio_mpsc::UnboundedSender<Change>,
    round_trips: Arc<AtomicUsize>,
    pings: Arc<AtomicUsize>,
    preparations: Arc<AtomicUsize>,
    connections: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

/// `sqlx` pings PostgreSQL with a single `Sync` message.
const POOL_PING: &[u8] = b"S\0\0\0\x04";
/// The store sends this query after slow batches, so it depends on the speed of the machine.
const DISCARD_PLANS: &[u8] = b"Q\0\0\0\x12DISCARD PLANS\0";

/// What happens to a connection whose reply was lost. It never carries another reply, because a
/// network does not lose the middle of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Then {
    /// The proxy closes the connection.
    Close,
    /// The connection stays open and carries nothing.
    Hang,
}

/// What happens to new connections, whatever happens to the open ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewConnections {
    /// The proxy connects them to the server.
    Accepted,
    /// The proxy accepts and closes them. A store treats a temporary DNS failure in the same way.
    Closed,
    /// Nothing listens on the port. A store treats an unknown host name in the same way.
    Refused,
    /// The proxy accepts them, and never carries anything on them.
    Silent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Network {
    Working,
    /// Everything that a client sends arrives later.
    Slow(Duration),
    /// Everything that the server sends arrives later.
    SlowReplies(Duration),
    /// Connections stay open, but carry nothing for now.
    Stalled,
    /// Requests pass, and replies wait.
    HoldingReplies,
    /// Logins to PostgreSQL pass, and statements wait.
    Queueing,
    Cut,
}

/// Which replies are lost.
#[derive(Debug, Clone)]
enum Loss {
    /// This number of replies, on all connections.
    Next(usize),
    /// The reply to the next request that contains these bytes.
    To(Vec<u8>),
}

#[derive(Debug, Clone)]
struct Rules {
    server: SocketAddr,
    network: Network,
    new_connections: NewConnections,
    /// Connections up to this number carry nothing any more.
    stranded: usize,
    loss: Option<(Loss, Then)>,
    /// The network stalls after a request that contains these bytes.
    stall_after: Option<Vec<u8>>,
    /// A new connection carries nothing for this time.
    handshake: Duration,
    /// If set, new connections wait in a queue, and each one takes this time.
    login_time: Option<Duration>,
}

/// A change of the rules, and a channel that confirms it.
struct Change {
    apply: Box<dyn FnOnce(&mut Rules) + Send>,
    applied: mpsc::Sender<()>,
}

impl Proxy {
    /// Starts a proxy in front of this server. The server need not be running yet.
    ///
    /// # Panics
    ///
    /// No port is free.
    #[must_use]
    pub fn to(server: SocketAddr) -> Self {
        let (changes, received) = tokio_mpsc::unbounded_channel();
        let (ready, address) = mpsc::channel();
        let rules = Rules {
            server,
            network: Network::Working,
            new_connections: NewConnections::Accepted,
            stranded: 0,
            loss: None,
            stall_after: None,
            handshake: Duration::ZERO,
            login_time: None,
        };
        let connection = Connection {
            number: 0,
            rules: Arc::new(watch::Sender::new(rules)),
            login_queue: Arc::default(),
            connections: Arc::default(),
            round_trips: Arc::default(),
            pings: Arc::default(),
            preparations: Arc::default(),
        };
        let round_trips = Arc::clone(&connection.round_trips);
        let pings = Arc::clone(&connection.pings);
        let preparations = Arc::clone(&connection.preparations);
        let connections = Arc::clone(&connection.connections);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.expect("a runtime").block_on(async {
                let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
                let listener = listen(address);
                ready.send(address).expect("the test waits for the address");
                serve(address, listener, &connection, received).await;
            });
        });
        let address = address.recv().expect("a free port");
        Self {
            address,
            changes,
            round_trips,
            pings,
            preparations,
            connections,
            thread: Some(thread),
        }
    }

    /// Starts a proxy at a [distance](Self::set_distance) from the server.
    #[must_use]
    pub fn distant(server: SocketAddr, round_trip: Duration) -> Self {
        let proxy = Self::to(server);
        proxy.set_distance(round_trip);
        proxy
    }

    /// Puts the server one `round_trip` away. A new connection needs three more round trips, as TCP
    /// and TLS do.
    pub fn set_distance(&self, round_trip: Duration) {
        self.delay(round_trip);
        self.change(move |rules| rules.handshake = round_trip * 3);
    }

    /// Serves one new connection after the other, at this rate. A login costs its time even if its
    /// client has left. The queue stands still while [replies are held](Self::hold_replies).
    pub fn limit_logins(&self, per_second: u32) {
        self.change(move |rules| rules.login_time = Some(Duration::from_secs(1) / per_second));
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Repairs the network: connections are accepted, and delayed bytes arrive. Connections that
    /// are [stranded](Self::strand) or have lost a reply stay broken.
    pub fn pass(&self) {
        self.change(|rules| {
            rules.network = Network::Working;
            rules.loss = None;
        });
    }

    /// Leads new connections to another server, like a changed DNS name.
    pub fn redirect(&self, server: SocketAddr) {
        self.change(move |rules| rules.server = server);
    }

    /// Delays everything that clients send, until [`pass`](Self::pass).
    pub fn delay(&self, by: Duration) {
        self.change(move |rules| rules.network = Network::Slow(by));
    }

    /// Delays everything that the server sends, until [`pass`](Self::pass).
    pub fn delay_replies(&self, by: Duration) {
        self.change(move |rules| rules.network = Network::SlowReplies(by));
    }

    /// Chooses what happens to new connections. [`pass`](Self::pass) does not change this.
    pub fn set_new_connections(&self, new_connections: NewConnections) {
        self.change(move |rules| rules.new_connections = new_connections);
    }

    /// Closes all connections and rejects new ones, until [`pass`](Self::pass).
    pub fn cut(&self) {
        self.change(|rules| rules.network = Network::Cut);
    }

    /// Accepts connections but carries nothing in either direction, until [`pass`](Self::pass).
    /// Then the delayed bytes arrive.
    pub fn stall(&self) {
        self.change(|rules| rules.network = Network::Stalled);
    }

    /// Like [`stall`](Self::stall), but requests still reach the server.
    pub fn hold_replies(&self) {
        self.change(|rules| rules.network = Network::HoldingReplies);
    }

    /// Acts like a full pooler in front of PostgreSQL: clients can log in, but their statements
    /// wait until [`pass`](Self::pass).
    pub fn queue_statements(&self) {
        self.change(|rules| rules.network = Network::Queueing);
    }

    /// Sends the next request that contains these bytes to the server, and then does the same as
    /// [`stall`](Self::stall).
    pub fn stall_after(&self, request: &[u8]) {
        let request = request.to_vec();
        self.change(move |rules| rules.stall_after = Some(request));
    }

    /// Whether the network [stalls](Self::stall) now.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        let (answer, answered) = mpsc::channel();
        self.change(move |rules| {
            let _ = answer.send(rules.network == Network::Stalled);
        });
        answered.recv() == Ok(true)
    }

    /// Keeps all present connections open, but never carries anything on them again. New
    /// connections work.
    pub fn strand(&self) {
        let connections = Arc::clone(&self.connections);
        self.change(move |rules| rules.stranded = connections.load(Relaxed));
    }

    /// Loses the next `count` replies of the server, on all connections. `usize::MAX` means all
    /// replies until [`pass`](Self::pass).
    pub fn lose_replies(&self, count: usize, then: Then) {
        self.change(move |rules| rules.loss = Some((Loss::Next(count), then)));
    }

    /// Loses the reply to the next request that contains these bytes.
    pub fn lose_reply_to(&self, request: &[u8], then: Then) {
        let request = request.to_vec();
        self.change(move |rules| rules.loss = Some((Loss::To(request), then)));
    }

    /// How often a client has sent something after a reply of the server. Commands that are sent
    /// together count once. The pings of a `sqlx` pool and the store's `DISCARD PLANS` do not count.
    #[must_use]
    pub fn round_trips(&self) -> usize {
        self.round_trips.load(Relaxed)
    }

    /// How often `sqlx` has tested a connection to PostgreSQL.
    #[must_use]
    pub fn pings(&self) -> usize {
        self.pings.load(Relaxed)
    }

    /// How many of the round trips to PostgreSQL have logged in or prepared a statement.
    #[must_use]
    pub fn preparations(&self) -> usize {
        self.preparations.load(Relaxed)
    }

    /// How many connections the proxy has accepted.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }

    fn change(&self, apply: impl FnOnce(&mut Rules) + Send + 'static) {
        let (applied, confirmation) = mpsc::channel();
        let sent = self.changes.send(Change {
            apply: Box::new(apply),
            applied,
        });
        assert!(sent.is_ok(), "the thread of the proxy has panicked");
        confirmation.recv().expect("the proxy applies the change");
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // The thread ends when this channel is closed.
        (self.changes, _) = tokio_mpsc::unbounded_channel();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// While the proxy is cut, it has no socket. On macOS, a connection to a socket that is bound but does
/// not listen would time out, and not be refused.
fn listen(address: SocketAddr) -> TcpListener {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option");
    // A child process that is just starting can still have a copy of the previous socket.
    wait_until("the port of the proxy is free", || {
        socket.bind(address).is_ok()
    });
    socket.listen(1024).expect("the socket is bound")
}

/// Accepts connections and changes until the proxy is dropped.
async fn serve(
    address: SocketAddr,
    listener: TcpListener,
    template: &Connection,
    mut changes: tokio_mpsc::UnboundedReceiver<Change>,
) {
    let mut listener = Some(listener);
    let mut open = JoinSet::new();
    let mut silent = Vec::new();
    loop {
        tokio::select! {
            biased;
            change = changes.recv() => {
                let Some(change) = change else { return };
                template.rules.send_modify(change.apply);
                let Rules { network, new_connections, .. } = *template.rules.borrow();
                if network == Network::Cut {
                    listener = None;
                    open.shutdown().await;
                    silent.clear();
                } else if new_connections == NewConnections::Refused {
                    listener = None;
                } else if listener.is_none() {
                    listener = Some(listen(address));
                }
                // This fails if the test has ended.
                let _ = change.applied.send(());
            }
            client = accept(listener.as_ref()) => {
                let number = template.connections.fetch_add(1, Relaxed) + 1;
                match template.rules.borrow().new_connections {
                    NewConnections::Accepted => {
                        open.spawn(Connection { number, ..template.clone() }.run(client));
                    }
                    NewConnections::Silent => silent.push(client),
                    NewConnections::Closed | NewConnections::Refused => {}
                }
            }
            Some(_) = open.join_next() => {}
        }
    }
}

async fn accept(listener: Option<&TcpListener>) -> TcpStream {
    match listener {
        Some(listener) => listener.accept().await.expect("a connection").0,
        None => std::future::pending().await,
    }
}

#[derive(Debug, Clone)]
struct Connection {
    number: usize,
    rules: Arc<watch::Sender<Rules>>,
    login_queue: Arc<Mutex<()>>,
    connections: Arc<AtomicUsize>,
    round_trips: Arc<AtomicUsize>,
    pings: Arc<AtomicUsize>,
    preparations: Arc<AtomicUsize>,
}

/// What the two directions of a connection share.
#[derive(Debug, Clone, Copy)]
struct Dialogue {
    server_was_last: bool,
    /// Set when all further replies are lost.
    lost: Option<Then>,
}

impl Connection {
    async fn run(self, client: TcpStream) {
        let Rules {
            server,
            handshake,
            login_time,
            ..
        } = *self.rules.borrow();
        if let Some(login_time) = login_time {
            let _turn = self.login_queue.lock().await;
            self.wait_while(Network::HoldingReplies).await;
            tokio::time::sleep(login_time).await;
        }
        if !handshake.is_zero() {
            tokio::time::sleep(handshake).await;
        }
        let Ok(server) = TcpStream::connect(server).await else {
            return;
        };
        for stream in [&client, &server] {
            stream.set_nodelay(true).expect("an option");
        }
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        let dialogue = watch::Sender::new(Dialogue {
            server_was_last: true,
            lost: None,
        });
        tokio::select! {
            () = self.forward_replies(from_server, to_client, &dialogue) => {}
            () = async {
                self.forward_requests(from_client, to_server, &dialogue).await;
                // The client may have stopped sending, but still read.
                std::future::pending::<()>().await;
            } => {}
        }
    }

    async fn forward_requests(
        &self,
        mut client: OwnedReadHalf,
        mut server: OwnedWriteHalf,
        dialogue: &watch::Sender<Dialogue>,
    ) {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = client.read(&mut buffer).await.unwrap_or(0);
            self.until_working().await;
            let network = self.rules.borrow().network;
            if let Network::Slow(by) = network {
                tokio::time::sleep(by).await;
                self.until_working().await;
            }
            if read == 0 {
                break;
            }
            let request = &buffer[..read];
            // In the protocol of PostgreSQL, only messages after the login begin with a capital.
            if network == Network::Queueing && request[0].is_ascii_uppercase() {
                self.wait_while(Network::Queueing).await;
            }
            if let Some(then) = self.loses_reply_to(request) {
                dialogue.send_modify(|dialogue| dialogue.lost = Some(then));
            }
            self.stall_after(request);
            if dialogue.borrow().server_was_last {
                dialogue.send_modify(|dialogue| dialogue.server_was_last = false);
                // A login begins with its length, and a `Parse` message with its type.
                if let [0 | b'P', ..] = request {
                    self.preparations.fetch_add(1, Relaxed);
                }
                match request {
                    DISCARD_PLANS => {}
                    POOL_PING => _ = self.pings.fetch_add(1, Relaxed),
                    _ => _ = self.round_trips.fetch_add(1, Relaxed),
                }
            }
            if server.write_all(request).await.is_err() {
                break;
            }
        }
        // This fails if the server has closed the connection, which `forward_replies` handles.
        drop(server.shutdown().await);
    }

    async fn forward_replies(
        &self,
        mut server: OwnedReadHalf,
        mut client: OwnedWriteHalf,
        dialogue: &watch::Sender<Dialogue>,
    ) {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = server.read(&mut buffer).await.unwrap_or(0);
            let network = self.rules.borrow().network;
            if let Network::SlowReplies(by) = network {
                tokio::time::sleep(by).await;
            }
            self.wait_while(Network::HoldingReplies).await;
            self.until_working().await;
            let lost = dialogue.borrow().lost;
            if read == 0 && lost != Some(Then::Hang) {
                return;
            }
            match lost.or_else(|| self.loses_next_reply()) {
                Some(Then::Close) => return,
                Some(Then::Hang) => std::future::pending().await,
                None => {}
            }
            dialogue.send_modify(|dialogue| dialogue.server_was_last = true);
            if client.write_all(&buffer[..read]).await.is_err() {
                return;
            }
        }
    }

    async fn wait_while(&self, network: Network) {
        let mut rules = self.rules.subscribe();
        drop(rules.wait_for(|rules| rules.network != network).await);
    }

    /// Returns when this connection may carry bytes.
    async fn until_working(&self) {
        let mut rules = self.rules.subscribe();
        let is_working =
            |rules: &Rules| rules.network != Network::Stalled && rules.stranded < self.number;
        drop(rules.wait_for(is_working).await);
    }

    fn loses_next_reply(&self) -> Option<Then> {
        let mut lost = None;
        self.rules.send_if_modified(|rules| {
            if let Some((Loss::Next(left @ 1..), then)) = &mut rules.loss {
                *left -= 1;
                lost = Some(*then);
            }
            false
        });
        lost
    }

    fn stall_after(&self, request: &[u8]) {
        self.rules.send_if_modified(|rules| {
            let stalls = rules
                .stall_after
                .take_if(|part| contains(request, part))
                .is_some();
            if stalls {
                rules.network = Network::Stalled;
            }
            stalls
        });
    }

    fn loses_reply_to(&self, request: &[u8]) -> Option<Then> {
        let mut lost = None;
        self.rules.send_if_modified(|rules| {
            if let Some((Loss::To(part), then)) = &rules.loss
                && contains(request, part)
            {
                lost = Some(*then);
                rules.loss = None;
            }
            false
        });
        lost
    }
}

fn contains(request: &[u8], part: &[u8]) -> bool {
    request.windows(part.len()).any(|window| window == part)
}
