//! The baseline for `perf/compare cluster`: a bare `async-nats` client that writes and reads JetStream records.

#![allow(clippy::print_stdout, reason = "the figures are the output")]

use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::pull::OrderedConfig;
use async_nats::jetstream::{self, stream};
use bytes::Bytes;
use clap::Parser;
use futures_util::StreamExt;

/// Measure JetStream without a relay, and print the result as JSON.
#[derive(Debug, Parser)]
#[command(after_help = "Example:\n  aep-jetstream nats://127.0.0.1:4222 --publishers 32 --bytes 15000 --read-back")]
struct Arguments {
    /// URL of the NATS server
    url: String,
    /// Number of publishers, each with its own subject and one record in flight
    #[arg(long, default_value_t = 1)]
    publishers: u32,
    /// Size of each record
    #[arg(long, default_value_t = 300)]
    bytes: usize,
    /// Number of NATS servers that store each record
    #[arg(long, default_value_t = 1)]
    replicas: usize,
    /// How long to publish
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Also read every record back, and include that in the rate
    #[arg(long)]
    read_back: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), async_nats::Error> {
    let Arguments { url, publishers, bytes, replicas, duration, read_back } = Arguments::parse();
    let context = jetstream::new(async_nats::connect(url).await?);

    let name = format!("bare{}", std::process::id());
    let config = stream::Config {
        name: name.clone(),
        subjects: vec![format!("{name}.>")],
        num_replicas: replicas,
        ..Default::default()
    };
    let stream = context.create_stream(config).await?;

    let mut reader = None;
    if read_back {
        let mut messages = stream.create_consumer(OrderedConfig::default()).await?.messages().await?;
        reader = Some(tokio::spawn(async move {
            // An empty record marks the end.
            while !messages.next().await.ok_or("the consumer ended early")??.payload.is_empty() {}
            Ok::<_, async_nats::Error>(())
        }));
    }

    let started = Instant::now();
    let spawn = |index| tokio::spawn(publish(context.clone(), format!("{name}.{index}"), bytes, started + duration));
    let mut records = 0;
    for task in (0..publishers).map(spawn).collect::<Vec<_>>() {
        records += task.await??;
    }
    if let Some(reader) = reader {
        context.publish(format!("{name}.end"), Bytes::new()).await?.await?;
        reader.await??;
    }
    let rate = f64::from(records) / started.elapsed().as_secs_f64();

    context.delete_stream(name).await?;
    println!("{}", serde_json::json!({ "records": records, "records_per_second": rate }));
    Ok(())
}

/// Publishes one record after another until `end`. Returns how many were acknowledged.
async fn publish(
    context: jetstream::Context,
    subject: String,
    bytes: usize,
    end: Instant,
) -> Result<u32, async_nats::Error> {
    let payload = Bytes::from(vec![b'x'; bytes.max(1)]);
    let mut records = 0;
    while Instant::now() < end {
        context.publish(subject.clone(), payload.clone()).await?.await?;
        records += 1;
    }
    Ok(records)
}
