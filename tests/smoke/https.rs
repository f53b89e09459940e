//! HTTPS at the gateway: protocol negotiation, certificate reload, limits and the CLI.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, fixed_length_request, wait_until};

/// A self-signed certificate for `localhost`, and its key.
struct Identity {
    certificate: CertificateDer<'static>,
    key: Vec<u8>,
}

impl Identity {
    fn generate() -> Self {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        Self {
            certificate: generated.cert.der().clone(),
            key: generated.signing_key.serialize_der(),
        }
    }

    /// Connects with this certificate as the only trust anchor.
    async fn connect(&self, node: &Node, alpn: &[&str]) -> io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).unwrap();
        let mut config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        let socket = TcpStream::connect(&node.http).await?;
        let connector = TlsConnector::from(Arc::new(config));
        connector
            .connect("localhost".try_into().unwrap(), socket)
            .await
    }
}

/// A directory laid out like a Kubernetes Secret volume.
struct SecretVolume(PathBuf);

impl SecretVolume {
    fn new(cluster: &Cluster, identity: &Identity) -> Self {
        let volume = Self(cluster.path().to_owned());
        volume.update(identity, identity);
        for name in ["tls.crt", "tls.key"] {
            symlink(format!("..data/{name}"), volume.path(name)).unwrap();
        }
        volume
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }

    /// Swaps the `..data` symlink to a new directory.
    fn update(&self, certificate_of: &Identity, key_of: &Identity) {
        let pem = |label: &str, der: &[u8]| {
            let body = BASE64_STANDARD.encode(der);
            format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
        };
        let dir = tempfile::tempdir_in(&self.0).unwrap().keep();
        fs::write(
            dir.join("tls.crt"),
            pem("CERTIFICATE", &certificate_of.certificate),
        )
        .unwrap();
        fs::write(dir.join("tls.key"), pem("PRIVATE KEY", &key_of.key)).unwrap();
        symlink(dir, self.path("..data_tmp")).unwrap();
        fs::rename(self.path("..data_tmp"), self.path("..data")).unwrap();
    }

    async fn try_start(
        &self,
        cluster: &Cluster,
        args: &[&str],
    ) -> Result<Node, (Option<i32>, String)> {
        let cert = self.path("tls.crt");
        let key = self.path("tls.key");
        let up = ["up", "--bind", "127.0.0.1:0", "--http", "127.0.0.1:0"];
        let tls = ["--tls-cert-file", &cert, "--tls-key-file", &key];
        cluster
            .launch("secure", &up, &[&tls, args].concat())
            .try_ready()
            .await
    }
}

/// Sends `GET /live` over HTTP/1.1 and returns whatever arrives before the connection closes.
async fn get_live(mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin) -> String {
    let request = b"GET /live HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = Vec::new();
    timeout(WAIT_TIMEOUT, stream.read_to_end(&mut response))
        .await
        .unwrap()
        .ok();
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_http2_and_http1_over_tls_only() {
    let cluster = Cluster::new().await;
    let identity = Identity::generate();
    let volume = SecretVolume::new(&cluster, &identity);
    let node = volume.try_start(&cluster, &[]).await.unwrap();

    let stream = identity.connect(&node, &["h2", "http/1.1"]).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    let mut body = fixed_length_request(&node.model, "Hello", 8);
    body["stream"] = true.into();
    let request = hyper::Request::post("https://localhost/v1/chat/completions")
        .header("content-type", "application/json")
        .body(body.to_string())
        .unwrap();
    let exchange = async {
        let body = sender.send_request(request).await.unwrap().into_body();
        axum::body::to_bytes(axum::body::Body::new(body), usize::MAX)
            .await
            .unwrap()
    };
    tokio::select! {
        events = exchange => assert!(events.ends_with(b"data: [DONE]\n\n"), "{events:?}"),
        closed = connection => panic!("the connection closed: {closed:?}"),
    }

    for alpn in [&["http/1.1"][..], &[]] {
        let response = get_live(identity.connect(&node, alpn).await.unwrap()).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    let plaintext = get_live(TcpStream::connect(&node.http).await.unwrap()).await;
    assert!(!plaintext.contains("HTTP"), "{plaintext}");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_reloads_on_symlink_swap_and_survives_a_mismatched_key() {
    let cluster = Cluster::new().await;
    let old = Identity::generate();
    let new = Identity::generate();
    let volume = SecretVolume::new(&cluster, &old);
    let node = volume.try_start(&cluster, &[]).await.unwrap();
    let established = old.connect(&node, &[]).await.unwrap();

    volume.update(&new, &old);
    wait_until("the mismatch is logged", WAIT_TIMEOUT, async || {
        node.log_tail().contains("does not match")
    })
    .await;
    assert!(old.connect(&node, &[]).await.is_ok());

    volume.update(&new, &new);
    wait_until("the new certificate is served", WAIT_TIMEOUT, async || {
        new.connect(&node, &[]).await.is_ok()
    })
    .await;
    assert!(old.connect(&node, &[]).await.is_err());
    assert!(get_live(established).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test(flavor = "multi_thread")]
async fn mismatched_key_fails_startup() {
    let cluster = Cluster::new().await;
    let volume = SecretVolume::new(&cluster, &Identity::generate());
    volume.update(&Identity::generate(), &Identity::generate());
    let (code, log) = volume.try_start(&cluster, &[]).await.unwrap_err();
    assert_eq!(code, Some(1));
    assert!(log.contains("tls-key-file"), "{log}");
}

/// Opens a connection that sends the start of a TLS record and then stalls.
async fn stalled_handshake(node: &Node) -> TcpStream {
    let mut socket = TcpStream::connect(&node.http).await.unwrap();
    socket.write_all(&[0x16, 3, 1]).await.unwrap();
    socket
}

async fn assert_closed(socket: &mut TcpStream) {
    let result = timeout(WAIT_TIMEOUT, socket.read_to_end(&mut Vec::new())).await;
    assert!(result.is_ok(), "the connection is still open");
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshake_times_out() {
    let cluster = Cluster::new().await;
    let volume = SecretVolume::new(&cluster, &Identity::generate());
    let node = volume
        .try_start(&cluster, &["--header-timeout-secs", "1"])
        .await
        .unwrap();
    assert_closed(&mut stalled_handshake(&node).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_are_evicted_at_the_connection_limit() {
    let cluster = Cluster::new().await;
    let identity = Identity::generate();
    let volume = SecretVolume::new(&cluster, &identity);
    let limits = ["--max-connections", "4"];
    let node = volume.try_start(&cluster, &limits).await.unwrap();
    let mut stalled = Vec::new();
    for _ in 0..300 {
        stalled.push(stalled_handshake(&node).await);
    }
    assert_closed(&mut stalled[0]).await;
    let response = get_live(identity.connect(&node, &[]).await.unwrap()).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn chat_verifies_the_local_certificate_or_a_given_ca() {
    let cluster = Cluster::new().await;
    let volume = SecretVolume::new(&cluster, &Identity::generate());
    let node = volume.try_start(&cluster, &[]).await.unwrap();
    let chat = async |args: &[&str]| {
        cluster
            .run(&[&["chat", "-m", "Hello", "--max-tokens", "4"], args].concat())
            .await
    };
    let data_dir = cluster.data_dir("secure");
    let local = ["--data-dir", data_dir.to_str().unwrap()];
    let url = format!("https://{}", node.http.replace("127.0.0.1", "localhost"));
    let ca = volume.path("tls.crt");
    for args in [&local[..], &["--url", &url, "--ca-file", &ca]] {
        let output = chat(args).await;
        assert!(output.status.success(), "{args:?}: {output:?}");
    }
    assert!(!chat(&["--url", &url]).await.status.success());

    // The node keeps its certificate, which now differs from the file.
    volume.update(&Identity::generate(), &Identity::generate());
    let output = chat(&local).await;
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("certificate"),
        "{output:?}"
    );
}
