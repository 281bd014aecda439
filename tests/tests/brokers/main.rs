//! Consumers and publishers on RabbitMQ and NATS. The tests in this folder run on both brokers.

#![expect(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

/// Makes a test of each function for each broker.
macro_rules! on_each_broker {
    ($($test:ident)*) => {
        on_each_broker!(@rabbitmq, crate::rabbitmq::TestExchange, $($test)*);
        on_each_broker!(@nats, crate::nats::TestStream, $($test)*);
    };
    (@$module:ident, $broker:ty, $($test:ident)*) => {
        mod $module {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $test() {
                    Box::pin(super::$test::<$broker>()).await;
                }
            )*
        }
    };
}

mod consume;
mod formats;
mod killed;
mod long_outage;
mod order;
mod outage;
mod publish;
mod setup;
mod shutdown;
mod tls;
mod unhandled;
mod rabbitmq;
mod nats;
mod broker;
mod payments;
