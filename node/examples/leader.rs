//! A file with one writer at a time: the writer is elected, and the file refuses a former one.
//!
//! Three nodes want to write, and one at a time owns the role `file:writer`.
//! A writer that was stopped or cut off may still have a line in its hands when the next one has begun.
//! So each line goes to the disk with the fence of its writer, and the disk refuses one that is smaller than the last.
//!
//! `cargo run -p rolecast --example leader` shows it in one process.

use std::error::Error;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{InboxItem, MeshSecret, Node, Owner, Ownership};

const ROLE: &str = "file:writer";

/// A file that knows who wrote last. A database would keep the fence in a row of its own, and compare it in each transaction.
struct Disk {
    file: File,
    fence: u64,
}

impl Disk {
    fn open(path: &Path) -> std::io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Disk { file, fence: 0 })
    }

    fn write(&mut self, fence: u64, line: &str) -> Result<(), String> {
        if fence < self.fence {
            return Err(format!("fence {fence} is smaller than {}", self.fence));
        }
        self.fence = fence;
        writeln!(self.file, "{line}").map_err(|error| error.to_string())
    }
}

/// Writes what is sent to the role while this node owns it.
async fn write(name: &str, owner: &Owner, disk: &Mutex<Disk>) {
    println!("{name} is the writer");
    let mut inbox = owner.inbox();
    while let Some(item) = inbox.next().await {
        let InboxItem::Message(message) = item else {
            continue;
        };
        let line = String::from_utf8_lossy(message.payload()).into_owned();
        let written = disk
            .lock()
            .expect("no task panics while it holds the disk")
            .write(owner.fence(), &line);
        match written {
            Ok(()) => {
                println!("{name} has written {line:?}");
                // The sender may have stopped waiting.
                let _ = message.reply("written").await;
            }
            Err(problem) => println!("{name} could not write: {problem}"),
        }
    }
    println!("{name} is the writer no longer");
}

/// Wants to be the writer for ever.
async fn candidate(name: &'static str, node: Node, disk: Arc<Mutex<Disk>>) {
    let Ok(mut role) = node.register_unique(ROLE).await else {
        return;
    };
    while let Some(event) = role.next().await {
        match event {
            Ownership::Owner(owner) => write(name, &owner, &disk).await,
            Ownership::Taken { by, .. } => println!("{name} waits behind {by}"),
            Ownership::NoQuorum => println!("{name}: the writer is unknown"),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let secret = MeshSecret::generate();
    let builder = || Node::builder().secret(&secret).listen("127.0.0.1:0");
    // One elector is enough for an example; three on three machines tolerate the loss of one.
    let elector = builder().elector(1, 1).start().await?;
    let path = std::env::temp_dir().join(format!("rolecast-leader-{}", std::process::id()));
    let disk = Arc::new(Mutex::new(Disk::open(&path)?));

    let mut candidates = Vec::new();
    for name in ["ann", "bob", "eve"] {
        let node = builder().seeds([elector.addr()]).start().await?;
        tokio::spawn(candidate(name, node.clone(), Arc::clone(&disk)));
        candidates.push(node);
    }

    let writer = elector.channel(ROLE);
    writer
        .wait_for_holders(1)
        .timeout(Duration::from_secs(20))
        .await?;
    for line in 1..=4 {
        let asked = writer.request(format!("line {line}"));
        let reply = asked.timeout(Duration::from_secs(20)).await?;
        let written_by = candidates.iter().position(|node| node.id() == reply.node);
        // The writer leaves, and the next one goes on.
        if let Some(place) = written_by.filter(|_| line == 2) {
            candidates.remove(place).shutdown().await;
        }
    }
    let stale = disk
        .lock()
        .expect("no task panics while it holds the disk")
        .write(1, "from a former writer");
    println!(
        "a former writer is refused: {}",
        stale.expect_err("its fence is too small")
    );
    print!("{}", std::fs::read_to_string(&path)?);
    std::fs::remove_file(&path)?;
    for node in candidates {
        node.shutdown().await;
    }
    elector.shutdown().await;
    Ok(())
}
