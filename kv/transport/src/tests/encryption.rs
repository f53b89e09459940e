//! What an attacker on the network can read, modify or connect to, observed through a recording
//! proxy.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::peer_process::{TransportCase, config, fabric_for, pattern, token};
use crate::*;

const LEN: usize = 256 << 10;
const PULL_GRANT: u8 = 0xA1;
const WINDOW: usize = 16;

/// A client, and a server that has granted pulls of one region.
struct Fixture {
    kind: TransportKind,
    client: Fabric,
    server: Fabric,
    descriptor: RegionDescriptor,
}

impl Fixture {
    fn new(kind: TransportKind) -> Self {
        let case = TransportCase {
            kind,
            ucx_transports: None,
            one_sided: false,
        };
        Self::with_server(case, fabric_for(2, case))
    }

    fn with_server(case: TransportCase, server: Fabric) -> Self {
        let memory = Region::shared("blocks", LEN).unwrap();
        memory.write(0, &pattern(1, LEN)).unwrap();
        let region = server.register(&memory).unwrap();
        let grant = Grant {
            token: token(PULL_GRANT),
            region,
            ranges: std::iter::once(0..LEN as u64).collect(),
            expires: Instant::now() + Duration::from_secs(600),
        };
        server.grants().issue(grant).unwrap();
        Self {
            kind: case.kind,
            client: fabric_for(1, case),
            descriptor: server.describe(region, 0).unwrap(),
            server,
        }
    }

    /// Routes the next connection through a proxy and returns the bytes that pass in either
    /// direction. The proxy inverts the server's byte at offset `corrupt`.
    fn intercept(&mut self, corrupt: Option<usize>) -> Arc<Mutex<Vec<u8>>> {
        let target = self.server.tcp_address().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = listener.local_addr().unwrap().to_string();
        for offer in &mut self.descriptor.offers {
            offer.address = offer.address.replace(&target.to_string(), &proxy);
        }
        let capture = Arc::<Mutex<Vec<u8>>>::default();
        let recording = Arc::clone(&capture);
        thread::spawn(move || {
            let (client, _) = listener.accept().unwrap();
            let server = TcpStream::connect(target).unwrap();
            thread::scope(|scope| {
                scope.spawn(|| forward(&client, &server, &recording, None));
                forward(&server, &client, &recording, corrupt);
            });
        });
        capture
    }

    /// Pulls the region without checksums.
    fn pull(&self) -> Result<(), TransferError> {
        let session = self.client.connect(&self.descriptor, self.kind)?;
        let local = Region::shared("local", LEN)?;
        let pages = vec![Page {
            local: 0,
            remote: 0,
            len: LEN as u32,
        }];
        let batch = Batch::new(&local, self.descriptor.region, pages, token(PULL_GRANT));
        session
            .submit(batch.with_timeout(Duration::from_secs(60)))
            .wait()?;

        let mut pulled = vec![0; LEN];
        local.read(0, &mut pulled).unwrap();
        assert!(pulled == pattern(1, LEN), "the pull returned wrong bytes");
        Ok(())
    }
}

fn forward(
    mut from: &TcpStream,
    mut to: &TcpStream,
    capture: &Mutex<Vec<u8>>,
    corrupt: Option<usize>,
) {
    let mut buffer = vec![0; 64 << 10];
    let mut offset = 0;
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        if let Some(position) = corrupt.filter(|at| (offset..offset + len).contains(at)) {
            buffer[position - offset] ^= 0xFF;
        }
        offset += len;
        capture.lock().extend(&buffer[..len]);
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Both).ok();
}

/// Which secrets have 16 consecutive bytes in a capture.
#[derive(Debug, Default, PartialEq)]
struct Exposure {
    pulled_blocks: bool,
    tokens: bool,
}

fn exposure(capture: &[u8]) -> Exposure {
    let contains = |secret: &[u8]| {
        let pieces: HashSet<&[u8]> = secret.chunks_exact(WINDOW).collect();
        capture
            .windows(WINDOW)
            .any(|window| pieces.contains(window))
    };
    Exposure {
        pulled_blocks: contains(&pattern(1, LEN)),
        tokens: contains(&[token(PULL_GRANT).0, token(255).0].concat()),
    }
}

fn capture_transfers(kind: TransportKind) -> Vec<u8> {
    let mut fixture = Fixture::new(kind);
    let capture = fixture.intercept(None);
    fixture.pull().unwrap();
    capture.lock().clone()
}

fn assert_tls_error(result: Result<(), TransferError>) {
    assert!(
        matches!(
            &result,
            Err(TransferError::Unreachable(ConnectError::Tls(_)))
        ),
        "{result:?}"
    );
}

#[test]
fn capture_of_tcp_transfer_shows_neither_blocks_nor_tokens() {
    let capture = capture_transfers(TransportKind::Tcp);
    assert!(capture.len() > LEN);
    assert_eq!(exposure(&capture), Exposure::default());
}

#[test]
fn capture_of_plaintext_transfer_shows_blocks_and_tokens() {
    let everything = Exposure {
        pulled_blocks: true,
        tokens: true,
    };
    assert_eq!(
        exposure(&capture_transfers(TransportKind::TcpPlaintext)),
        everything
    );
}

#[test]
fn capture_of_ucx_control_connection_shows_no_tokens() {
    let capture = capture_transfers(TransportKind::Ucx);
    assert!(!capture.is_empty());
    assert_eq!(exposure(&capture), Exposure::default());
}

#[test]
fn modified_byte_fails_the_transfer() {
    let mut fixture = Fixture::new(TransportKind::Tcp);
    fixture.intercept(Some(LEN / 2));
    assert_tls_error(fixture.pull());
}

#[test]
fn client_rejects_a_server_with_another_key() {
    let mut fixture = Fixture::new(TransportKind::Tcp);
    let (other, _) = TlsCredentials::generate().unwrap();
    fixture.descriptor.tls.as_mut().unwrap().server_public_key = other.server_public_key;
    assert_tls_error(fixture.pull());
}

#[test]
fn server_rejects_a_client_with_valid_grants_but_another_key() {
    let mut fixture = Fixture::new(TransportKind::Tcp);
    let (other, _) = TlsCredentials::generate().unwrap();
    fixture.descriptor.tls.as_mut().unwrap().client_private_key = other.client_private_key;
    // In TLS 1.3 the client finishes first, so it sees either the alert or the closed socket.
    let result = fixture.pull();
    if result != Err(TransferError::PeerDisconnected) {
        assert_tls_error(result);
    }
}

#[test]
fn descriptor_without_keys_does_not_fall_back_to_plaintext() {
    let mut fixture = Fixture::new(TransportKind::Tcp);
    fixture.descriptor.tls = None;
    assert_eq!(fixture.pull(), Err(ConnectError::NoTlsKeys.into()));
}

fn tls_only_fabric(listen: SocketAddr) -> Fabric {
    let config = FabricConfig {
        transports: vec![TransportKind::Tcp],
        listen: Some(listen),
        ..config(2)
    };
    Fabric::start(config).unwrap()
}

#[test]
fn server_refuses_plaintext_unless_enabled() {
    let case = TransportCase {
        kind: TransportKind::TcpPlaintext,
        ucx_transports: None,
        one_sided: false,
    };
    let mut fixture = Fixture::with_server(case, tls_only_fabric(([127, 0, 0, 1], 0).into()));
    fixture.descriptor.offers[0].kind = TransportKind::TcpPlaintext;
    let capture = fixture.intercept(None);
    assert!(fixture.pull().is_err());
    assert!(!exposure(&capture.lock()).pulled_blocks);
}

#[test]
fn dropped_fabric_releases_its_port() {
    // No other test uses this loopback address, so none can take the port in between.
    let first = tls_only_fabric(([127, 0, 0, 77], 0).into());
    let address = first.tcp_address().unwrap();
    drop(first);
    assert_eq!(tls_only_fabric(address).tcp_address(), Some(address));
}
