//! Zenoh's side of the scenario `pubsub`: peers that connect directly, and block instead of dropping messages.

use bytes::Bytes;
use library_load::{Args, Result, System, run};
use zenoh::pubsub::Publisher;
use zenoh::qos::CongestionControl;
use zenoh::{Config, Session};

#[derive(Clone)]
struct Zenoh(Session);

#[tokio::main]
async fn main() -> Result {
    let args = Args::parse()?;
    let has_tls = args.number("tls") == 1;
    let protocol = if has_tls { "tls" } else { "tcp" };
    let endpoints = |key| match args.text(key) {
        "" => "[]".to_owned(),
        addr => format!(r#"["{protocol}/{addr}"]"#),
    };
    let mut config = Config::default();
    config.insert_json5("listen/endpoints", &endpoints("listen"))?;
    config.insert_json5("connect/endpoints", &endpoints("connect"))?;
    config.insert_json5("scouting/multicast/enabled", "false")?;
    if has_tls {
        config.insert_json5("transport/link/tls", TLS)?;
    }
    run(Zenoh(zenoh::open(config).await?), args).await
}

impl System for Zenoh {
    type Publisher = Publisher<'static>;

    async fn publisher(&self, name: &str) -> Result<Self::Publisher> {
        let publisher = self.0.declare_publisher(name.to_owned());
        publisher.congestion_control(CongestionControl::Block).await
    }

    async fn publish(&self, publisher: &Self::Publisher, payload: Bytes) -> Result {
        publisher.put(payload).await
    }

    async fn publish_to(&self, name: &str, payload: Bytes) -> Result {
        let put = self.0.put(name, payload);
        put.congestion_control(CongestionControl::Block).await
    }

    async fn subscribe(
        &self,
        name: &str,
        mut on_message: impl FnMut(&[u8]) + Send + 'static,
    ) -> Result {
        let samples = self.0.declare_subscriber(name.to_owned()).await?;
        tokio::spawn(async move {
            while let Ok(sample) = samples.recv_async().await {
                on_message(&sample.payload().to_bytes());
            }
        });
        Ok(())
    }

    async fn request(&self, payload: Bytes) -> Result<usize> {
        let query = self.0.get("echo").payload(payload);
        let replies = query.congestion_control(CongestionControl::Block).await?;
        let reply = replies.recv_async().await?;
        Ok(reply.into_result()?.payload().len())
    }

    async fn serve(&self) -> Result {
        let queries = self.0.declare_queryable("echo").await?;
        loop {
            let query = queries.recv_async().await?;
            let payload = query.payload().cloned().unwrap_or_default();
            query.reply("echo", payload).await?;
        }
    }
}

/// Both ends show a certificate, as Rolecast's nodes do.
const TLS: &str = r#"{
    root_ca_certificate: "ca.pem",
    enable_mtls: true,
    listen_certificate: "node.pem",
    listen_private_key: "node.key",
    connect_certificate: "node.pem",
    connect_private_key: "node.key",
}"#;
