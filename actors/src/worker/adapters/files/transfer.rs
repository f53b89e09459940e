//! Streams an adapter's files between nodes.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use starling_platform::thread::spawn_blocking;
use starling_protocol::endpoints;
use starling_sdk::{CoreMesh, Endpoint, NodeId, RpcError};

use super::folder::{FILES, read_chunk};

const TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn serve(mesh: &CoreMesh, root: PathBuf) {
    endpoint(mesh).serve_stream_unlisted(move |(digest, name): (String, String)| {
        let path = root.join(&digest).join(&name);
        async move {
            if hex::decode(digest).is_err() || !FILES.contains(&name.as_str()) {
                return Err(RpcError::invalid("not a file of an adapter"));
            }

            let unreadable = |error: io::Error| RpcError::unavailable(error.to_string());
            let opened = spawn_blocking(move || File::open(path)).await;
            let file = opened.unwrap_or_else(|error| Err(error.into()));
            let file = file.map_err(unreadable)?;
            Ok(stream::try_unfold(file, next_chunk).map_err(unreadable))
        }
    });
}

async fn next_chunk(file: File) -> io::Result<Option<(Bytes, File)>> {
    spawn_blocking(move || Ok(read_chunk(&file)?.map(|chunk| (Bytes::from(chunk), file)))).await?
}

pub(super) async fn pull(
    mesh: &CoreMesh,
    node: &NodeId,
    digest: &str,
    to: &Path,
) -> io::Result<()> {
    let client = endpoint(mesh).client().on_node(node).deadline(TIMEOUT);
    for name in FILES {
        let request = (digest.to_owned(), name.to_owned());
        let mut chunks = client.stream(&request).await.map_err(io::Error::other)?;

        let path = to.join(name);
        let mut file = spawn_blocking(move || File::create(path)).await??;
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(io::Error::other)?;
            file = spawn_blocking(move || file.write_all(&chunk).map(|()| file)).await??;
        }
    }
    Ok(())
}

fn endpoint(mesh: &CoreMesh) -> Endpoint<(String, String), Bytes> {
    Endpoint::new(mesh, endpoints::desired_state("adapter-file"))
}
