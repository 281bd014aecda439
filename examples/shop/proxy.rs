//! A network that loses responses: the request reaches the server, but the client gets no response.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

/// Starts a proxy to the server that loses this percentage of the responses. Returns its address.
pub(crate) async fn open(server: SocketAddr, lost: u64) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let answers = Arc::new(AtomicU64::new(0));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let answers = Arc::clone(&answers);
            tokio::spawn(async move {
                let Ok(server) = TcpStream::connect(server).await else {
                    return;
                };
                let (from_client, to_client) = client.into_split();
                let (from_server, to_server) = server.into_split();
                // When one direction ends, both connections are closed.
                tokio::select! {
                    _ = pass(from_client, to_server) => {}
                    _ = answer(from_server, to_client, &answers, lost) => {}
                }
            });
        }
    });
    Ok(address)
}

async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<u64> {
    tokio::io::copy(&mut from, &mut to).await
}

/// Forwards responses, but closes the connection instead of forwarding some of them.
async fn answer(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    answers: &AtomicU64,
    lost: u64,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let read = from.read(&mut buffer).await?;
        let number = answers.fetch_add(1, Ordering::Relaxed);
        // 37 and 100 have no common divisor, so the lost responses are spread evenly.
        if read == 0 || number * 37 % 100 < lost {
            return Ok(());
        }
        to.write_all(buffer.get(..read).unwrap_or_default()).await?;
    }
}
