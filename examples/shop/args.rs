//! The command line.

use clap::Parser;

/// Places orders over a network that loses responses, and books one invoice for each.
#[derive(Debug, Parser)]
pub(crate) struct Args {
    /// How many orders are placed.
    #[arg(long, value_name = "N", default_value_t = 500)]
    pub(crate) orders: u64,

    /// How many clients place orders at the same time.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) clients: u16,

    /// How many percent of the responses the network loses, and of the confirmations the broker.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(..=90))]
    pub(crate) lose: u64,

    /// `sqlite://FILE` or `postgres://USER@HOST/DATABASE`. Default: a temporary file.
    #[arg(long, value_name = "URL")]
    pub(crate) database: Option<String>,

    /// A RabbitMQ, such as `amqp://guest:guest@127.0.0.1:5672`. Default: no broker, events stay in
    /// this process.
    #[arg(long, value_name = "URL")]
    pub(crate) broker: Option<String>,
}
