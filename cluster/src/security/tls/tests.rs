//! TLS handshake tests with identical, overlapping and disjoint key rings.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::security::ClusterKey;

fn name(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

async fn handshake(
    server: &ClusterTls,
    client: &ClusterTls,
    expected: Option<&NodeId>,
) -> (
    Result<(Connection, Alpn), TlsError>,
    Result<Connection, TlsError>,
) {
    crate::test_clock::install();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = async {
        server
            .accept(listener.accept().await.unwrap().0.into())
            .await
    };

    let connect = async {
        let mut connection = client
            .connect(address, expected, Alpn::Session, Duration::from_secs(5))
            .await?;
        // In TLS 1.3, a client only learns of its rejection on the first read.
        connection
            .write_all(b"x")
            .await
            .map_err(TlsError::Handshake)?;
        connection.read_u8().await.map_err(TlsError::Handshake)?;
        Ok(connection)
    };

    let accept = async {
        let mut accepted = accept.await?;
        accepted.0.read_u8().await.map_err(TlsError::Handshake)?;
        accepted
            .0
            .write_all(b"y")
            .await
            .map_err(TlsError::Handshake)?;
        Ok(accepted)
    };

    tokio::join!(accept, connect)
}

#[tokio::test]
async fn shared_key_authenticates_both_nodes() {
    let key = ClusterKey::generate();
    let a = name("a._-odd");
    let b = name("b");
    let server = ClusterTls::new(&key, &a).unwrap();
    let client = ClusterTls::new(&key, &b).unwrap();
    for expected in [Some(&a), None] {
        let (accepted, connected) = handshake(&server, &client, expected).await;
        let (accepted, alpn) = accepted.unwrap();
        assert_eq!(alpn, Alpn::Session);
        assert!(server.is_node(&accepted, &b) && !server.is_node(&accepted, &a));
        assert!(client.is_node(&connected.unwrap(), &a));
    }
}

#[tokio::test]
async fn wrong_key_or_node_fails_on_both_sides() {
    let key = ClusterKey::generate();
    let server = ClusterTls::new(&key, &name("a")).unwrap();
    let outsider = ClusterTls::new(&ClusterKey::generate(), &name("b")).unwrap();
    let (accepted, connected) = handshake(&server, &outsider, None).await;
    assert!(accepted.is_err() && connected.is_err());
    let member = ClusterTls::new(&key, &name("b")).unwrap();
    let (accepted, connected) = handshake(&server, &member, Some(&name("c"))).await;
    assert!(accepted.is_err());
    assert!(matches!(connected, Err(TlsError::Handshake(_))));
}

#[tokio::test]
async fn handshake_requires_overlapping_rings() {
    let old = ClusterKey::generate();
    let new = ClusterKey::generate();
    let outsider = ClusterKey::generate();
    let only_old = KeyRing::from(&old);
    let added = only_old.add(new.clone()).unwrap();
    let promoted = added.promote(new.id()).unwrap();
    let only_new = promoted.remove(old.id()).unwrap();
    let a = name("a");
    let b = name("b");

    for (one, other, expected_keys) in [
        (&only_old, &added, [&old, &old]),
        (&only_old, &promoted, [&old, &old]),
        (&promoted, &added, [&new, &old]),
        (&promoted, &only_new, [&new, &new]),
        (&KeyRing::from(&new), &promoted, [&new, &new]),
    ] {
        for (server, client, keys) in [
            (one, other, expected_keys),
            (other, one, [expected_keys[1], expected_keys[0]]),
        ] {
            let server = ClusterTls::new(server, &a).unwrap();
            let client = ClusterTls::new(client, &b).unwrap();

            let (accepted, connected) = handshake(&server, &client, Some(&a)).await;
            let accepted = accepted.unwrap().0;
            let connected = connected.unwrap();
            assert_eq!(
                client.peer_key_id(&connected),
                Some(keys[0].id()),
                "key presented by the server"
            );
            assert_eq!(
                server.peer_key_id(&accepted),
                Some(keys[1].id()),
                "key presented by the client"
            );
            assert!(server.is_node(&accepted, &b) && client.is_node(&connected, &a));
        }
    }

    for (server, client) in [
        (&only_new, &only_old),
        (&only_old, &only_new),
        (&promoted, &KeyRing::from(outsider)),
    ] {
        let server = ClusterTls::new(server, &a).unwrap();
        let client = ClusterTls::new(client, &b).unwrap();
        let (accepted, connected) = handshake(&server, &client, None).await;
        assert!(accepted.is_err());
        let error = connected.unwrap_err();
        assert!(matches!(error, TlsError::NoSharedKey(_)), "{error}");
    }
}

#[tokio::test]
async fn promotion_affects_new_handshakes_and_removal_signals_revocation() {
    let old = ClusterKey::generate();
    let new = ClusterKey::generate();
    let server_keys = LiveKeyRing::from(&old);
    let client_keys = LiveKeyRing::from(&old);
    let a = name("a");
    let b = name("b");
    let server = ClusterTls::new(&server_keys, &a).unwrap();
    let client = ClusterTls::new(&client_keys, &b).unwrap();

    let (accepted, connected) = handshake(&server, &client, None).await;
    let mut early_accepted = accepted.unwrap().0;
    let mut early_connected = connected.unwrap();
    let mut removed = Box::pin(server.wait_for_revocation(&early_accepted));

    for keys in [&server_keys, &client_keys] {
        keys.update(|ring| ring.add(new.clone())).unwrap();
        keys.update(|ring| ring.promote(new.id())).unwrap();
    }
    let (accepted, connected) = handshake(&server, &client, Some(&a)).await;
    assert_eq!(server.peer_key_id(&accepted.unwrap().0), Some(new.id()));
    assert_eq!(client.peer_key_id(&connected.unwrap()), Some(new.id()));
    assert_eq!(server.peer_key_id(&early_accepted), Some(old.id()));
    assert!(futures::poll!(&mut removed).is_pending());

    server_keys.update(|ring| ring.remove(old.id())).unwrap();
    removed.await;
    server.wait_for_revocation(&early_accepted).await;
    assert_eq!(server.peer_key_id(&early_accepted), None);

    // Revoking the key does not itself close the connection.
    early_accepted.write_all(b"z").await.unwrap();
    assert_eq!(early_connected.read_u8().await.unwrap(), b'z');

    let (accepted, connected) = handshake(&server, &client, Some(&a)).await;
    assert!(accepted.is_ok() && connected.is_ok());
}

#[tokio::test]
async fn client_hello_does_not_leak_node_names() {
    let key = ClusterKey::generate();
    let client = ClusterTls::new(&key, &name("the-dialer")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let target = name("the-dialled");

    let dial = client.connect(address, Some(&target), Alpn::Link, Duration::from_secs(5));
    let read = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut hello = vec![0; 4096];
        let length = stream.read(&mut hello).await.unwrap();
        hello.truncate(length);
        hello
    };

    let (outcome, hello) = tokio::join!(dial, read);
    assert!(outcome.is_err());

    let contains = |needle: &str| {
        hello
            .windows(needle.len())
            .any(|window| window == needle.as_bytes())
    };
    assert!(
        contains("starling-link/1") && contains(&key.id().to_string()),
        "ALPN and key ID are sent in plaintext"
    );

    let hashed = local_name(&target);
    for name in [
        "dialer",
        "dialled",
        hashed.split('.').next().unwrap(),
        ANY_NODE,
    ] {
        assert!(!contains(name), "{name}");
    }
}

fn is_resumed(connection: &Connection) -> bool {
    connection.get_ref().1.handshake_kind() == Some(rustls::HandshakeKind::Resumed)
}

#[tokio::test]
async fn resumed_session_preserves_peer_identities() {
    let key = ClusterKey::generate();
    let a = name("a");
    let b = name("b");
    let server = ClusterTls::new(&key, &a).unwrap();
    let client = ClusterTls::new(&key, &b).unwrap();

    for round in 0..4 {
        let (accepted, connected) = handshake(&server, &client, Some(&a)).await;
        let accepted = accepted.unwrap().0;
        let connected = connected.unwrap();
        assert_eq!(
            (is_resumed(&accepted), is_resumed(&connected)),
            (round > 0, round > 0),
            "{round}"
        );
        assert!(server.is_node(&accepted, &b) && !server.is_node(&accepted, &a));
        assert!(client.is_node(&connected, &a) && !client.is_node(&connected, &b));
    }

    // A session cannot be resumed under a different node name.
    assert!(
        handshake(&server, &client, Some(&name("c")))
            .await
            .1
            .is_err()
    );

    // A restarted client has no session to resume.
    let other = ClusterTls::new(&key, &b).unwrap();
    let (accepted, _) = handshake(&server, &other, Some(&a)).await;
    assert!(!is_resumed(&accepted.unwrap().0));
}

#[tokio::test]
async fn sessions_do_not_resume_across_config_rebuild() {
    let old = ClusterKey::generate();
    let new = ClusterKey::generate();
    let a = name("a");
    let b = name("b");
    let client = ClusterTls::new(&old, &b).unwrap();
    handshake(&ClusterTls::new(&old, &a).unwrap(), &client, Some(&a))
        .await
        .1
        .unwrap();
    // A new server with the same name and key requires a full handshake.
    let (accepted, connected) =
        handshake(&ClusterTls::new(&old, &a).unwrap(), &client, Some(&a)).await;
    assert!(!is_resumed(&accepted.unwrap().0) && !is_resumed(&connected.unwrap()));
    // A session established under a removed key grants no access.
    let (accepted, connected) =
        handshake(&ClusterTls::new(&new, &a).unwrap(), &client, Some(&a)).await;
    assert!(accepted.is_err() && connected.is_err());
}
