//! Keeps a rank's session with the node open. Follows `starling/connector/client.py`.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::device::BLOCK_BYTES;
use crate::options::{BLOCK_SIZE, Dialect};
use crate::rank::Session;
use crate::state::Shared;

const PROTOCOL_VERSION: u8 = 9;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(shared: &Shared, rank: usize) {
    if !shared.options.has_connector {
        return;
    }

    let process_id = rand::random::<u64>().to_string();
    loop {
        if let Ok(stream) = UnixStream::connect(shared.options.connector_socket(rank)).await {
            run_session(shared, rank, &process_id, stream).await.ok();
            shared.state.lock().ranks[rank].close_session();
            shared.wakeups[rank].notify_one();
        }
        sleep(RECONNECT_INTERVAL).await;
    }
}

/// Returns when the node has closed the connection.
async fn run_session(
    shared: &Shared,
    rank: usize,
    process_id: &str,
    mut stream: UnixStream,
) -> io::Result<()> {
    let (outbox, mut lines_to_send) = mpsc::unbounded_channel();
    let socket = stream.as_fd().try_clone_to_owned()?.into();
    greet(shared, rank, process_id, Session::new(socket, outbox))?;

    let (reader, mut writer) = stream.split();
    let write = async {
        while let Some(line) = lines_to_send.recv().await {
            writer.write_all(line.as_bytes()).await.ok();
        }
        std::future::pending().await
    };
    let read = async {
        let mut lines = BufReader::new(reader).lines();
        while let Some(line) = lines.next_line().await? {
            shared.state.lock().ranks[rank].receive(line.parse().unwrap());
            shared.wakeups[rank].notify_one();
        }
        Ok(())
    };
    tokio::select! {
        result = read => result,
        never = write => never,
    }
}

fn greet(shared: &Shared, rank: usize, process_id: &str, session: Session) -> io::Result<()> {
    let state = &mut *shared.state.lock();
    let rank = &mut state.ranks[rank];

    let memory = rank.device.0.clone();
    let fds = [memory.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));
    let version = [IoSlice::new(&[PROTOCOL_VERSION])];
    sendmsg(&session.socket, &version, &mut control, SendFlags::NOSIGNAL)?;

    let segment =
        json!({"ranks": [0], "table": 0, "offset": 0, "stride": BLOCK_BYTES, "size": BLOCK_BYTES});
    let cache = json!({
        "num_blocks": rank.num_blocks,
        "format": shared.options.dialect.name(),
        "ranks": [{"cuda": null}],
        "groups": [{"sparse": null, "block_size": BLOCK_SIZE, "segments": [segment]}],
        "writes_back": shared.options.dialect == Dialect::Vllm,
    });
    let hello = json!({
        "session": session.id,
        "process_id": process_id,
        "engine": {"cache": cache},
        "state": state.weights.report,
    });
    rank.open_session(session);
    rank.send(&hello);
    Ok(())
}
