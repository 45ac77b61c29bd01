//! One node with its gateway, and two clients that talk to each other through it.
//!
//! All run in one thread with a paused clock, as in `nodes.rs`. The clients run below [`in_the_clients`], which is not counted.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use rolecast::{MeshSecret, Node};
use rolecast_gateway::{Gateway, Settings};

use crate::Failure;
use crate::client::Client;
use crate::nodes::paused_runtime;

const PAYLOAD: [u8; 64] = [b'x'; 64];
const MESSAGES: &str = "/v1/roles/counted/messages";
/// A client confirms its events once for so many.
const CONFIRMED_TOGETHER: u32 = 400;

/// What one client does for the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// A client sends the publishes of one turn as a batch.
    Batched,
    /// A released client makes a call for each publish.
    Single,
    Request,
    /// Messages for ten listeners among so many, each of which has a filter.
    Filtered(u32),
}

impl Traffic {
    pub(crate) const ALL: [Traffic; 5] = [
        Traffic::Batched,
        Traffic::Single,
        Traffic::Request,
        Traffic::Filtered(10),
        Traffic::Filtered(1_000),
    ];

    pub(crate) fn name(self) -> String {
        match self {
            Traffic::Batched => "a publish that is not awaited".to_owned(),
            Traffic::Single => "a publish in a call of its own".to_owned(),
            Traffic::Request => "a request".to_owned(),
            Traffic::Filtered(listeners) => format!("a publish among {listeners} filters"),
        }
    }

    /// How many messages are in flight together.
    fn together(self) -> u32 {
        match self {
            Traffic::Batched | Traffic::Single => 100,
            Traffic::Request => 16,
            Traffic::Filtered(_) => 10,
        }
    }

    /// Starts the node, connects the clients, and sends so many messages.
    pub(crate) fn run(self, count: u32) -> Result<(), Failure> {
        with_clients(async |sender, receiver| {
            if let Traffic::Filtered(listeners) = self {
                for user in 0..listeners {
                    let target = format!("{MESSAGES}?where=user%3D{user}");
                    receiver.subscribe(&target).await?;
                }
            } else {
                receiver.subscribe(MESSAGES).await?;
            }
            let together = self.together();
            for round in 1..=count / together {
                self.send(sender);
                sender.flush().await?;
                let last_id = receive(receiver, together).await?;
                if (round * together).is_multiple_of(CONFIRMED_TOGETHER) {
                    let head = format!("POST /v1/roles/counted/ack?upto={last_id}\n\n");
                    receiver.call(&head, &[]);
                }
                receiver.flush().await?;
                sender.finish_calls().await?;
            }
            receiver.finish_calls().await
        })
    }

    fn send(self, sender: &mut Client) {
        let together = self.together() as usize;
        if self == Traffic::Batched {
            let list = format!("[{}]", vec![r#"{"payload":64}"#; together].join(","));
            let length = (list.len() as u32).to_be_bytes();
            let body = [&length, list.as_bytes(), &PAYLOAD.repeat(together)].concat();
            let kind = "content-type: application/vnd.rolecast.batch";
            let head = format!("POST {MESSAGES}/batch?if_nobody=drop\n{kind}\n\n");
            return sender.call(&head, &body);
        }
        for user in 0..together {
            let head = match self {
                Traffic::Request => "POST /v1/roles/counted/requests\n\n".to_owned(),
                Traffic::Filtered(_) => {
                    format!("POST {MESSAGES}?if_nobody=drop\nrolecast-header-user: {user}\n\n")
                }
                _ => format!("POST {MESSAGES}?if_nobody=drop\n\n"),
            };
            sender.call(&head, &PAYLOAD);
        }
    }
}

/// Starts the node, and subscribes to so many roles.
pub(crate) fn subscribe_idly(count: u32) -> Result<(), Failure> {
    with_clients(async |_, receiver| {
        for user in 0..count {
            let target = format!("/v1/roles/user:{user}/messages");
            receiver.subscribe(&target).await?;
        }
        // Closing the node would put an item into each inbox, which would count towards the peak.
        std::process::exit(0)
    })
}

/// Takes so many messages, and answers those that are requests. Returns the id of the last event.
async fn receive(receiver: &mut Client, count: u32) -> Result<String, Failure> {
    let mut received = 0;
    loop {
        let list = receiver.next_list().await?;
        for rest in list.split(r#""request":"#).skip(1) {
            let number = rest.split(',').next().unwrap_or_default();
            let head = format!("POST /v1/requests/{number}/reply\nrolecast-unhurried: 1\n\n");
            receiver.call(&head, &PAYLOAD);
        }
        received += list.matches(r#""payload":64"#).count();
        if received >= count as usize {
            let id = list.rsplit('"').nth(1).ok_or("an event has no id")?;
            return Ok(id.to_owned());
        }
    }
}

fn with_clients(
    work: impl AsyncFnOnce(&mut Client, &mut Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    paused_runtime()?.block_on(async {
        let node = Node::builder().secret(MeshSecret::generate());
        let node = node.listen("127.0.0.1:0").start().await?;
        let settings = Settings {
            address: "127.0.0.1:0".to_owned(),
            ..Settings::default()
        };
        let gateway = Gateway::open(&settings).await?;
        let url = gateway.url().ok_or("the gateway has no listener")?;
        tokio::spawn(gateway.serve(node).0);
        let address = url.trim_start_matches("http://").trim_end_matches('/');
        let mut clients = pin!(async {
            let mut sender = Client::connect(address).await?;
            let mut receiver = Client::connect(address).await?;
            sender.flush().await?;
            work(&mut sender, &mut receiver).await
        });
        poll_fn(|cx| in_the_clients(clients.as_mut(), cx)).await
    })
}

/// Callgrind stops counting while this runs.
#[inline(never)]
fn in_the_clients(
    clients: Pin<&mut dyn Future<Output = Result<(), Failure>>>,
    cx: &mut Context<'_>,
) -> Poll<Result<(), Failure>> {
    // A tail call would leave this function before the clients run.
    std::hint::black_box(clients.poll(cx))
}
