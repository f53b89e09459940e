//! The `velo` transport for the token streaming benchmark (`microbench links`), using velo's
//! default batched TCP multiplexing.
//!
//! This is a separate workspace to keep its dependencies out of Starling's lock file. Build it
//! with:
//!
//! ```text
//! cd bench/peers/velo && CARGO_TARGET_DIR=../../../target/peers cargo build --release
//! ```

#[path = "../../../micro/src/links/workload.rs"]
mod workload;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use velo::transports::tcp::TcpTransportBuilder;
use velo::{
    Handler, InstanceId, PeerInfo, StreamAnchor, StreamAnchorHandle, StreamFrame, StreamSender,
    Velo,
};
use workload::{
    BoxError, ChildArgs, Client, Rx, StreamSpec, Tx, decode_spec, encode_spec, pin_to_core,
    produce, run_sink, runtime,
};

fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let args = ChildArgs::parse(&arguments)?;
    pin_to_core(usize::from(!args.is_source))?;
    let runtime = runtime()?;
    if args.is_source {
        return runtime.block_on(async { tokio::spawn(source()).await? });
    }
    let report = runtime.block_on(async { tokio::spawn(sink(args)).await? })?;
    println!("{}", serde_json::to_string(&report)?);
    std::process::exit(0)
}

async fn velo() -> Result<Velo, BoxError> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let transport = TcpTransportBuilder::new()
        .from_listener(listener)?
        .build()?;
    Ok(Velo::builder()
        .add_transport(Arc::new(transport))
        .mux_only()
        .build()
        .await?)
}

/// Exchanges peer information over a separate TCP connection.
async fn exchange_peer_info(velo: &Velo, mut stream: TcpStream) -> Result<PeerInfo, BoxError> {
    let local_info = rmp_serde::to_vec_named(&velo.peer_info())?;
    stream.write_u32(u32::try_from(local_info.len())?).await?;
    stream.write_all(&local_info).await?;
    let mut remote_info = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut remote_info).await?;
    let peer: PeerInfo = rmp_serde::from_slice(&remote_info)?;
    velo.register_peer(peer.clone())?;
    // Barrier: both peers must be registered before either sends.
    stream.write_u8(1).await?;
    stream.read_u8().await?;
    Ok(peer)
}

struct Sender(StreamSender<Bytes>);

impl Tx for Sender {
    async fn send(&mut self, frame: Vec<u8>) -> bool {
        self.0.send_bytes(frame).await.is_ok()
    }
}

async fn source() -> Result<(), BoxError> {
    let velo = velo().await?;
    velo.register_handler(Handler::unary_handler("echo", |call| Ok(Some(call.payload))).build())?;

    let weak = velo.downgrade();
    let open = Handler::unary_handler_async("open", move |call| {
        let weak = weak.clone();
        async move {
            let (handle, spec) = call.payload.split_at(16);
            let (Some(velo), Ok(handle), Some(spec)) =
                (weak.upgrade(), handle.try_into(), decode_spec(spec))
            else {
                return Ok(None);
            };
            let handle = StreamAnchorHandle::from_u128(u128::from_be_bytes(handle));
            let sender = velo.attach_anchor::<Bytes>(handle).await?;
            tokio::spawn(produce(Sender(sender), spec));
            Ok(Some(Bytes::from_static(b"ok")))
        }
    });
    velo.register_handler(open.build())?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    let (stream, _) = listener.accept().await?;
    exchange_peer_info(&velo, stream).await?;
    std::future::pending().await
}

async fn sink(args: ChildArgs) -> Result<workload::Report, BoxError> {
    let address: SocketAddr = args.address.ok_or("a sink needs --address")?;
    let velo = velo().await?;
    let peer = exchange_peer_info(&velo, TcpStream::connect(address).await?).await?;
    run_sink(
        VeloClient {
            velo,
            peer: peer.instance_id(),
        },
        args,
    )
    .await
}

#[derive(Clone)]
struct VeloClient {
    velo: Velo,
    peer: InstanceId,
}

struct Receiver(StreamAnchor<Bytes>);

impl Rx for Receiver {
    async fn recv(&mut self) -> Option<Bytes> {
        match self.0.next_bytes().await {
            Some(Ok(StreamFrame::Item(bytes))) => Some(bytes),
            _ => None,
        }
    }
}

impl Client for VeloClient {
    type Rx = Receiver;

    async fn open(&self, spec: StreamSpec) -> Result<Receiver, BoxError> {
        let anchor = self.velo.create_anchor::<Bytes>();
        let body = [
            anchor.handle().as_u128().to_be_bytes().as_slice(),
            &encode_spec(spec),
        ]
        .concat();
        self.velo
            .unary("open")?
            .raw_payload(body.into())
            .instance(self.peer)
            .send()
            .await?;
        Ok(Receiver(anchor))
    }

    async fn call(&self, body: Vec<u8>) -> Result<Bytes, BoxError> {
        Ok(self
            .velo
            .unary("echo")?
            .raw_payload(body.into())
            .instance(self.peer)
            .send()
            .await?)
    }
}
