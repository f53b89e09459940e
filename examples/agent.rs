//! A tool-using agent with one durable actor per conversation. Needs `./cluster.key`.
//! Usage: `agent NAME SEED host MODEL STORE` or `agent NAME SEED ask CONVERSATION TEXT`.
#![allow(clippy::print_stdout)]

use serde_json::json;
use starling_sdk::{Actor, ActorContext, Durable, JoinConfig, Mesh, Message, RpcError, StateStore};

/// The history, and the model's name.
struct Agent(Vec<Message>, String);

impl Durable for Agent {
    type State = Vec<Message>;
    fn state(&mut self) -> &mut Vec<Message> {
        &mut self.0
    }
}

impl Actor for Agent {
    type Request = String;
    type Reply = String;

    async fn handle(&mut self, q: String, cx: &mut ActorContext<Self>) -> Result<String, RpcError> {
        let Self(history, model) = self;
        let tools = [json!({"type": "function", "function": {"name": "unix_time"}})];
        history.push(Message::new("user", q));
        for _ in 0..8 {
            let reply = cx.model(model).chat(history).param("tools", &tools).await?;
            let message = reply.into_message();
            history.push(message.clone());
            if message.tool_calls.is_empty() {
                return Ok(message.content);
            }
            for call in &message.tool_calls {
                let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
                history.push(Message::tool_result(call, now.as_secs().to_string()));
            }
        }
        Err(RpcError::internal("the model keeps calling tools"))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = <[String; 6]>::try_from(Vec::from_iter(std::env::args()));
    let [_, name, seed, mode, first, second] = args.map_err(|_| "expected five arguments")?;
    let mesh = Mesh::join(JoinConfig::new(name).key_file("cluster.key").seed(seed)).await?;

    if mode == "host" {
        let store = StateStore::open(&second).await?;
        let host = mesh.host("agent", move |_key| Agent(Vec::new(), first.clone()));
        host.durable(&store).start().await?;
        tokio::signal::ctrl_c().await?;
    } else {
        let agent = mesh.actors::<Agent>("agent")?.get(first);
        println!("{}", agent.call(&second).await?);
    }
    mesh.leave().await;
    Ok(())
}
