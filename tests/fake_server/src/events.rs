//! Publishes and replays KV events over ZMTP 3.0 (<https://rfc.zeromq.org/spec/23>).

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::hash::{HashSeed, block_hash};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::options::{BLOCK_SIZE, Dialect, ServerOptions};
use crate::request::Request;
use crate::state::Shared;

struct Block {
    parent: Option<BlockHash>,
    tokens: Vec<TokenId>,
    salt: Option<String>,
    adapter: Option<String>,
}

pub(crate) struct Publisher {
    dialect: Dialect,
    rank: usize,
    /// Every block that a request has had.
    blocks: HashMap<BlockHash, Block>,
    /// The blocks that have been announced and not removed.
    cached: BTreeSet<BlockHash>,
    num_messages: u64,
    /// The latest messages, each with its sequence number.
    history: VecDeque<(u64, Vec<u8>)>,
    replay_capacity: usize,
    subscribers: Vec<UnboundedSender<Vec<u8>>>,
    is_lossy: bool,
}

impl Publisher {
    pub(crate) fn new(options: &ServerOptions, rank: usize) -> Self {
        Self {
            dialect: options.dialect,
            rank,
            blocks: HashMap::new(),
            cached: BTreeSet::new(),
            num_messages: 0,
            history: VecDeque::new(),
            replay_capacity: options.replay_capacity,
            subscribers: Vec::new(),
            is_lossy: false,
        }
    }

    pub(crate) fn set_lossy(&mut self, is_lossy: bool) {
        // Only a later message reveals a loss.
        if std::mem::replace(&mut self.is_lossy, is_lossy) {
            self.send(Vec::new());
        }
    }

    pub(crate) fn has_subscriber(&self) -> bool {
        !self.subscribers.is_empty()
    }

    pub(crate) fn describe_blocks(&mut self, request: &Request) {
        let mut parent = None;
        for (&hash, tokens) in request
            .hasher
            .hashes()
            .iter()
            .zip(request.tokens.chunks(BLOCK_SIZE))
        {
            self.blocks.entry(hash).or_insert_with(|| Block {
                parent,
                tokens: tokens.to_vec(),
                salt: request.salt.clone(),
                adapter: request.sequence.adapter.clone(),
            });
            parent = Some(hash);
        }
    }

    pub(crate) fn publish(&mut self, events: Vec<KvEvent>) {
        let mut batch = Vec::new();
        for event in events {
            match event {
                KvEvent::Stored { blocks, .. } => {
                    self.cached.extend(&blocks);
                    batch.push(self.describe_stored(&blocks));
                }
                KvEvent::Removed { mut blocks } => {
                    blocks.retain(|hash| self.cached.remove(hash));
                    let hashes =
                        Value::from_iter(blocks.into_iter().map(|hash| self.encode_hash(hash)));
                    batch.push(
                        json!({"type": "BlockRemoved", "block_hashes": hashes, "medium": "GPU"}),
                    );
                }
                other => panic!("the engine reported {other:?}"),
            }
        }

        if !batch.is_empty() {
            self.send(batch);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.cached.clear();
        self.send(vec![json!({"type": "AllBlocksCleared"})]);
    }

    /// Returns the least and the most blocks that a subscriber can know of. It may not know an
    /// adapter, and salts of different cache epochs may stand for the same blocks.
    pub(crate) fn count_blocks(&self, has_one_epoch: bool) -> (usize, usize) {
        let is_replayable = self.num_messages <= self.replay_capacity as u64;
        let identities = self
            .cached
            .iter()
            .filter_map(|hash| self.identify(*hash, has_one_epoch));
        let least = BTreeSet::from_iter(identities.filter(|_| is_replayable)).len();
        (least, self.cached.len())
    }

    /// Hashes a block of the base model whose ancestors are all cached.
    fn identify(&self, hash: BlockHash, is_salt_relevant: bool) -> Option<BlockHash> {
        let block = &self.blocks[self.cached.get(&hash)?];
        let parent = match block.parent {
            Some(parent) => Some(self.identify(parent, is_salt_relevant)?),
            None => None,
        };

        let seed = HashSeed(0).scoped(None, block.salt.as_deref().filter(|_| is_salt_relevant));
        block
            .adapter
            .is_none()
            .then(|| block_hash(seed, parent, &block.tokens))
    }

    fn describe_stored(&self, hashes: &[BlockHash]) -> Value {
        let blocks = Vec::from_iter(hashes.iter().map(|hash| &self.blocks[hash]));
        let Block {
            parent,
            salt,
            adapter,
            ..
        } = blocks[0];
        let mut event = json!({
            "type": "BlockStored",
            "block_hashes": Value::from_iter(hashes.iter().map(|hash| self.encode_hash(*hash))),
            "parent_block_hash": parent.map(|hash| self.encode_hash(hash)),
            "token_ids": Vec::from_iter(blocks.iter().flat_map(|block| &block.tokens)),
            "block_size": BLOCK_SIZE,
            "lora_id": null,
            "medium": "GPU",
        });

        if self.dialect == Dialect::Vllm {
            let extra_keys = |block: &&Block| {
                let salt = salt.iter().filter(|_| block.parent.is_none());
                let keys = Vec::from_iter(adapter.iter().chain(salt));
                json!((!keys.is_empty()).then_some(keys))
            };
            event["lora_id"] = json!(adapter.as_ref().map(|_| 1));
            event["lora_name"] = json!(adapter);
            event["extra_keys"] = blocks.iter().map(extra_keys).collect();
            event["group_idx"] = json!(0);
            event["kv_cache_spec_kind"] = json!("full_attention");
        } else {
            for (field, value) in [("cache_salt", salt), ("lora_name", adapter)] {
                if let Some(value) = value {
                    event[field] = json!(value);
                }
            }
        }
        event
    }

    fn encode_hash(&self, hash: BlockHash) -> Value {
        match self.dialect {
            Dialect::Vllm => json!(hash.0 as u64),
            Dialect::Sglang | Dialect::SglangCumulative => json!(hash.0 as i64),
        }
    }

    fn send(&mut self, events: Vec<Value>) {
        let payload = rmp_serde::to_vec(&json!([0.5, events, self.rank])).unwrap();
        let sequence = self.num_messages;
        self.num_messages += 1;

        if !(self.is_lossy && rand::random()) {
            let message = encode_message(sequence, &payload);
            self.subscribers
                .retain(|subscriber| subscriber.send(message.clone()).is_ok());
        }
        self.history.push_back((sequence, payload));
        if self.history.len() > self.replay_capacity {
            self.history.pop_front();
        }
    }

    /// Returns the payloads that can be replayed.
    #[cfg(test)]
    pub(crate) fn payloads(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.history.iter().map(|(_, payload)| payload)
    }
}

/// Serves the subscribers of a rank, or its replay requests.
pub(crate) async fn serve(shared: &Shared, rank: usize, listener: UnixListener, is_replay: bool) {
    let serve_peer = async |stream| match is_replay {
        true => replay(shared, rank, stream).await,
        false => forward(shared, rank, stream).await,
    };

    let mut peers = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => peers.push(serve_peer(accepted.unwrap().0)),
            Some(_) = peers.next() => {}
        }
    }
}

async fn forward(shared: &Shared, rank: usize, mut stream: UnixStream) -> io::Result<()> {
    shake_hands(&mut stream, "PUB").await?;
    assert_eq!(
        read_frame(&mut stream).await?,
        [1],
        "a subscription to all topics"
    );

    let (subscriber, mut messages) = unbounded_channel();
    shared.state.lock().ranks[rank]
        .publisher
        .subscribers
        .push(subscriber);
    while let Some(message) = messages.recv().await {
        stream.write_all(&message).await?;
    }
    Ok(())
}

async fn replay(shared: &Shared, rank: usize, mut stream: UnixStream) -> io::Result<()> {
    shake_hands(&mut stream, "ROUTER").await?;

    loop {
        assert!(read_frame(&mut stream).await?.is_empty(), "a delimiter");
        let first = u64::from_be_bytes(read_frame(&mut stream).await?.try_into().unwrap());

        let mut bytes = Vec::new();
        for (sequence, payload) in &shared.state.lock().ranks[rank].publisher.history {
            if *sequence >= first {
                bytes.extend(encode_message(*sequence, payload));
            }
        }
        bytes.extend(encode_message(u64::MAX, &[]));
        stream.write_all(&bytes).await?;
    }
}

/// Exchanges the greeting and the `READY` command.
async fn shake_hands(stream: &mut UnixStream, socket_type: &str) -> io::Result<()> {
    let mut greeting = [0; 64];
    greeting[0] = 0xff;
    greeting[9..16].copy_from_slice(b"\x7f\x03\0NULL");
    let length = [socket_type.len() as u8];
    let ready = [
        b"\x05READY\x0bSocket-Type\0\0\0",
        &length[..],
        socket_type.as_bytes(),
    ]
    .concat();
    stream
        .write_all(&[&greeting[..], &[4, ready.len() as u8], &ready].concat())
        .await?;

    stream.read_exact(&mut greeting).await?;
    read_frame(stream).await.map(drop)
}

/// Reads a frame of at most 255 bytes.
async fn read_frame(stream: &mut UnixStream) -> io::Result<Vec<u8>> {
    let _flags = stream.read_u8().await?;
    let mut body = vec![0; stream.read_u8().await?.into()];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Encodes three frames. The first is the empty topic, or in a replay the delimiter.
fn encode_message(sequence: u64, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u64).to_be_bytes();
    [
        &[1, 0, 1, 8],
        &sequence.to_be_bytes()[..],
        &[2],
        &length,
        payload,
    ]
    .concat()
}
