//! Runs the `main` of a sample from the documentation, in a process of its own.

use axum::BoxError;
use idempotent_tests::{
    free_port,
    process::{Process, arguments, is_listening},
    wait::eventually,
};
use tokio::net::TcpStream;

/// Starts the ignored `test`, and returns when its sample listens at `LISTEN_ADDRESS`.
pub(crate) async fn start(test: &str, variables: &[(&str, &str)]) -> Process {
    let address = format!("127.0.0.1:{}", free_port());
    let variables = [variables, &[("LISTEN_ADDRESS", &address)]].concat();
    let process = Process::start_with(test, &address, &variables).await;
    let is_open = async || TcpStream::connect(&address).await.is_ok();
    eventually("the sample listens", is_open).await;
    process
}

/// The body of such a test.
pub(crate) fn run_main(main: fn() -> Result<(), BoxError>) {
    is_listening(arguments());
    main().unwrap();
}
