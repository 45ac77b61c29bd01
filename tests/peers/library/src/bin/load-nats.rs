//! NATS's side of the scenario `pubsub`.

use async_nats::{Client, ConnectOptions, Subject};
use bytes::Bytes;
use futures_util::StreamExt as _;
use library_load::{Args, Result, System, run};

#[derive(Clone)]
struct Nats(Client);

#[tokio::main]
async fn main() -> Result {
    let args = Args::parse()?;
    // The client drops the messages that exceed a subscription's capacity.
    let mut options = ConnectOptions::new().subscription_capacity(1 << 24);
    if args.number("tls") == 1 {
        options = options
            .require_tls(true)
            .add_root_certificates("ca.pem".into())
            .add_client_certificate("node.pem".into(), "node.key".into());
    }
    run(Nats(options.connect(args.text("connect")).await?), args).await
}

fn subject_of(name: &str) -> Subject {
    name.replace('/', ".").into()
}

impl System for Nats {
    type Publisher = Subject;

    async fn publisher(&self, name: &str) -> Result<Subject> {
        Ok(subject_of(name))
    }

    async fn publish(&self, subject: &Subject, payload: Bytes) -> Result {
        Ok(self.0.publish(subject.clone(), payload).await?)
    }

    async fn publish_to(&self, name: &str, payload: Bytes) -> Result {
        Ok(self.0.publish(subject_of(name), payload).await?)
    }

    async fn subscribe(
        &self,
        name: &str,
        mut on_message: impl FnMut(&[u8]) + Send + 'static,
    ) -> Result {
        let mut messages = self.0.subscribe(subject_of(name)).await?;
        tokio::spawn(async move {
            while let Some(message) = messages.next().await {
                on_message(&message.payload);
            }
        });
        Ok(())
    }

    async fn request(&self, payload: Bytes) -> Result<usize> {
        Ok(self.0.request("echo", payload).await?.payload.len())
    }

    async fn serve(&self) -> Result {
        let mut requests = self.0.subscribe("echo").await?;
        while let Some(request) = requests.next().await {
            let reply = request.reply.ok_or("a request names no reply subject")?;
            self.0.publish(reply, request.payload).await?;
        }
        Ok(())
    }
}
