//! A program that uses rustls with its process-level default provider beside Rolecast.
//!
//! `providers DIR` prints its node's id and address, and answers requests.
//! `providers DIR ADDRESS` joins that node with the secret and with a credential, and prints each reply.
//! The secret, the node's key and the credential stay in `DIR`, for a build with another provider.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

use rolecast::{Credential, MeshSecret, Node, Rights};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    // This panics unless rustls was built with exactly one provider.
    let _config = rustls::ClientConfig::builder()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();

    let arguments = Vec::from_iter(std::env::args().skip(1));
    match arguments.as_slice() {
        [dir] => answer(Path::new(dir)).await,
        [dir, seed] => ask(Path::new(dir), seed).await,
        _ => Err("usage: providers DIR [ADDRESS]".into()),
    }
}

async fn answer(dir: &Path) -> Result<(), Box<dyn Error>> {
    let secret = dir.join("secret");
    if !secret.exists() {
        fs::write(&secret, MeshSecret::generate().to_string())?;
    }
    let builder = Node::builder()
        .secret_file(secret)
        .state_dir(dir.join("state"));
    let node = builder.listen("127.0.0.1:0").start().await?;
    let mut requests = node.subscribe("echo").await?;
    println!("{} {}", node.id(), node.addr());
    while let Some(request) = requests.next().await {
        let request = request?;
        let payload = request.payload().clone();
        request.reply(payload).await?;
    }
    Ok(())
}

async fn ask(dir: &Path, seed: &str) -> Result<(), Box<dyn Error>> {
    let secret: MeshSecret = fs::read_to_string(dir.join("secret"))?.parse()?;
    let credential = dir.join("credential");
    if !credential.exists() {
        let rights = Rights::new(["echo"], ["replies"])?;
        let issued = Credential::issue(&secret, "guest", rights, Duration::from_secs(3_600))?;
        fs::write(&credential, issued.to_string())?;
    }
    let builders = [
        ("secret", Node::builder().secret(&secret)),
        ("credential", Node::builder().credential_file(credential)),
    ];
    for (name, builder) in builders {
        let node = builder.listen("127.0.0.1:0").seeds([seed]).start().await?;
        node.wait_for("echo", 1).await?;
        let reply = node.channel("echo").request(name).await?;
        println!("{}", String::from_utf8_lossy(&reply.payload));
        node.shutdown().await;
    }
    Ok(())
}
