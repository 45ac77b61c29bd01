//! Rolecast's side of the scenario `pubsub`. It also builds against release 0.1.5.

use bytes::Bytes;
use library_load::{Args, DATA, Operation, Result, System, message, repeat, run};
use rolecast::{Channel, MeshSecret, Node};

#[derive(Clone)]
struct Rolecast {
    node: Node,
    service: Channel,
    has_headers: bool,
}

#[tokio::main]
async fn main() -> Result {
    let args = Args::parse()?;
    let mut builder = Node::builder()
        .secret(MeshSecret::from_bytes([7; 32]))
        .listen(args.text("listen"));
    if !args.text("connect").is_empty() {
        builder = builder.seeds(args.text("connect"));
    }
    if let seat @ 1.. = args.number("seat") as u8 {
        builder = builder.elector(seat, 3).state_dir(format!("seat-{seat}"));
    }
    let node = builder.start().await?;
    let system = Rolecast {
        service: node.channel("echo"),
        has_headers: args.number("headers") == 1,
        node,
    };
    match args.part.as_str() {
        "receipts" => repeat(&args, AwaitReceipt(system.node.channel("bench/0"))).await?,
        "lock" => repeat(&args, TakeLock(system.node.clone())).await?,
        _ => return run(system, args).await,
    }
    std::future::pending().await
}

#[derive(Clone)]
struct AwaitReceipt(Channel);

impl Operation for AwaitReceipt {
    async fn run(&self, _: u64) -> Result {
        let receipt = self.0.multicast(message(DATA, 0, 64)).await?;
        if !receipt.acked().await?.is_complete() {
            return Err("a holder has not acknowledged".into());
        }
        Ok(())
    }
}

#[derive(Clone)]
struct TakeLock(Node);

impl Operation for TakeLock {
    async fn run(&self, task: u64) -> Result {
        let guard = self.0.lock(format!("lock:{task}")).await?;
        // In release 0.1.5 this returns nothing.
        let _ = guard.release().await;
        Ok(())
    }
}

impl System for Rolecast {
    type Publisher = Channel;

    async fn publisher(&self, name: &str) -> Result<Channel> {
        Ok(self.node.channel(name))
    }

    async fn publish(&self, channel: &Channel, payload: Bytes) -> Result {
        let mut message = channel.publish(payload);
        if self.has_headers {
            message = (message.header("tenant", "acme")).header("kind", "order-created");
        }
        message.await?;
        Ok(())
    }

    async fn publish_to(&self, name: &str, payload: Bytes) -> Result {
        self.node.channel(name).publish(payload).await?;
        Ok(())
    }

    async fn subscribe(
        &self,
        name: &str,
        mut on_message: impl FnMut(&[u8]) + Send + 'static,
    ) -> Result {
        let mut messages = self.node.subscribe(name).await?;
        tokio::spawn(async move {
            while let Some(message) = messages.next().await {
                // A greeting may be reported as lost, and any other loss is missing from the count.
                if let Ok(message) = message {
                    on_message(message.payload());
                }
            }
        });
        Ok(())
    }

    async fn request(&self, payload: Bytes) -> Result<usize> {
        Ok(self.service.request(payload).await?.payload.len())
    }

    async fn serve(&self) -> Result {
        let mut requests = self.node.subscribe("echo").await?;
        while let Some(request) = requests.next().await {
            let request = request?;
            let payload = request.payload().clone();
            request.reply(payload).await?;
        }
        Ok(())
    }
}
