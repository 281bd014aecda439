//! A server whose answers the test decides, because a real server does not give them on demand.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread,
};

type Answer = dyn Fn(&[String]) -> Option<String> + Send + Sync;

/// The server works until the process ends.
pub(crate) struct Fake {
    port: u16,
}

impl Fake {
    /// `answer` returns the answer to a command in the protocol RESP. With `None`, the server
    /// answers like a master that works. An empty answer closes the connection.
    pub(crate) fn start(
        answer: impl Fn(&[String]) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let answer: Arc<Answer> = Arc::new(answer);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let answer = Arc::clone(&answer);
                thread::spawn(move || serve(&stream, &*answer));
            }
        });
        Self { port }
    }

    /// A server with this line in the answer to `INFO`.
    pub(crate) fn of_version(line: &'static str) -> Self {
        Self::start(move |command| {
            (command[0] == "INFO").then(|| bulk(&format!("# Server\r\n{line}\r\n")))
        })
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }
}

/// A string in the protocol RESP.
pub(crate) fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn serve(stream: &TcpStream, answer: &Answer) {
    let mut reader = BufReader::new(stream);
    while let Some(command) = read(&mut reader) {
        let reply = answer(&command).unwrap_or_else(|| answer_of_a_master(&command));
        let mut writer = stream;
        if reply.is_empty() || writer.write_all(reply.as_bytes()).is_err() {
            return;
        }
    }
}

fn read(reader: &mut BufReader<&TcpStream>) -> Option<Vec<String>> {
    let words = number(reader, '*')?;
    (0..words).map(|_| word(reader)).collect()
}

fn word(reader: &mut BufReader<&TcpStream>) -> Option<String> {
    let length = number(reader, '$')?;
    let mut word = vec![0; length + 2];
    reader.read_exact(&mut word).ok()?;
    word.truncate(length);
    Some(String::from_utf8_lossy(&word).into_owned())
}

fn number(reader: &mut BufReader<&TcpStream>, prefix: char) -> Option<usize> {
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    line.trim_end().strip_prefix(prefix)?.parse().ok()
}

fn answer_of_a_master(command: &[String]) -> String {
    let words = command.iter().map(|word| word.to_uppercase());
    match &*words.take(2).collect::<Vec<_>>().join(" ") {
        "CLIENT INFO" => bulk("id=1 addr=127.0.0.1:1"),
        "INFO" => bulk("redis_version:7.0.0\r\nrole:master\r\nmaxmemory_policy:noeviction\r\n"),
        _ => "+OK\r\n".to_owned(),
    }
}
