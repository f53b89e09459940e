//! Spawns a supervised actor on a remote node and monitors it through a panic, a restart and a
//! stop.
//!
//! ```console
//! $ cargo run --example remote_spawn -- host
//! ready 127.0.0.1:41234
//! $ cargo run --example remote_spawn -- spawn 127.0.0.1:41234
//! ```
#![allow(clippy::print_stdout)]

use std::error::Error;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling::{Actor, ActorContext, JoinConfig, Mesh, NodeId, RpcError};

/// An actor that tracks a balance.
struct Account {
    balance: i64,
}

#[derive(Debug, Serialize, Deserialize)]
enum AccountRequest {
    Deposit(i64),
    /// Makes the actor panic.
    Corrupt,
}

impl Actor for Account {
    type Request = AccountRequest;
    type Reply = i64;

    async fn handle(
        &mut self,
        request: AccountRequest,
        _: &mut ActorContext<Self>,
    ) -> Result<i64, RpcError> {
        match request {
            AccountRequest::Deposit(amount) => self.balance += amount,
            AccountRequest::Corrupt => panic!("this account is corrupt"),
        }
        Ok(self.balance)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    // The first process to start generates the shared key file.
    let config = |name: &str| JoinConfig::new(name).key_file_or_new("cluster.key");
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["host"] => {
            let mesh = Mesh::join(config("host").bind("127.0.0.1:0".parse()?)).await?;
            mesh.register_factory("account", |balance: i64| Ok(Account { balance }));
            println!("ready {}", mesh.address());
            println!("node failed: {}", mesh.failed().await);
        }
        ["spawn", seed] => {
            let mesh = Mesh::join(config("teller").seed(seed)).await?;
            let host = NodeId::new("host")?;
            mesh.wait_for_node(&host, Duration::from_secs(10)).await?;

            let account = mesh.spawn_on::<Account>(&host, "account", &100).await?;
            let mut monitor = account.monitor();
            println!("{:?}", monitor.next().await);
            println!(
                "balance {}",
                account.call(&AccountRequest::Deposit(5)).await?
            );
            match account.call(&AccountRequest::Corrupt).await {
                Ok(balance) => println!("balance {balance}"),
                Err(error) => println!("{error}"),
            }
            println!("{:?}", monitor.next().await);
            // The restarted actor is rebuilt from its original arguments.
            println!(
                "balance {}",
                account.call(&AccountRequest::Deposit(1)).await?
            );
            account.stop().await?;
            println!("{:?}", monitor.next().await);
            mesh.leave().await;
        }
        _ => return Err("usage: remote_spawn host | remote_spawn spawn HOST:PORT".into()),
    }
    Ok(())
}
