//! Tests links (multiplexed TLS connections) between two in-process nodes over loopback.

mod flow_control;
mod gauges;
mod harness;
mod model_based;

use std::time::Duration;

use bytes::Bytes;
use harness::*;
use starling_ids::{Incarnation, RequestId};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::timeouts::LinkTimeouts;
use super::*;
use crate::control::test_actor;
use crate::error::{RpcError, RpcErrorKind, StreamError};
use crate::limits;
use crate::limits::STREAM_WINDOW_FRAMES;
use crate::security::{ClusterKey, ClusterTls};
use crate::transport::stream::{Context, OpenedStream};
use crate::transport::wire::{CloseReason, Hello, OpenHeader, PeerKind};

#[tokio::test]
async fn streams_work_in_both_directions_over_one_link() {
    let (mut a, mut b) = node_pair(LinkTimeouts::default()).await;
    for round in 0..3u8 {
        let (client, (tx, mut rx)) = if round == 1 {
            b.stream(&mut a).await
        } else {
            a.stream(&mut b).await
        };
        let OpenedStream {
            reply,
            tx: client_tx,
            rx: mut client_rx,
        } = client;
        assert_eq!(reply, "hi");

        for n in 0..200 {
            client_tx.send(frame(n)).await.unwrap();
            assert_eq!(rx.recv().await, Some(Ok(frame(n))));
            tx.send(frame(n)).await.unwrap();
            assert_eq!(client_rx.recv().await, Some(Ok(frame(n))));
        }

        client_tx.end();
        assert_eq!(rx.recv().await, None);

        let large = Bytes::from(vec![7; limits::MAX_FRAME_PAYLOAD]);
        tx.send(large.clone()).await.unwrap();
        tx.end();
        assert_eq!(client_rx.recv().await, Some(Ok(large)));
        assert_eq!(client_rx.recv().await, None);
    }

    assert_eq!(
        (a.links(), b.links()),
        (vec!["links/b".to_owned()], vec!["links/a".to_owned()])
    );
    wait_until("no stream is left", || {
        a.open_streams(&b) == 0 && b.open_streams(&a) == 0
    })
    .await;
    assert_eq!(*a.reachability.lock().unwrap(), [(b.name.clone(), true)]);

    a.stop().await;
    wait_until("peer closed the link", || b.links().is_empty()).await;
    assert_eq!(
        *b.reachability.lock().unwrap(),
        [(id("a"), true)],
        "a graceful close must not mark the peer unreachable"
    );
    b.stop().await;
}

#[tokio::test]
async fn rejections_failures_and_panics_return_typed_errors() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    let kind = |error| match error {
        StreamError::Rejected(rpc_error) => rpc_error.kind,
        other => panic!("{other}"),
    };

    let overloaded_error = RpcError::overloaded("full").retry_after_ms(5);
    let rejected = a
        .open(&b, "t/t/no", context(), Bytes::new())
        .await
        .unwrap_err();
    assert_eq!(rejected, StreamError::Rejected(overloaded_error));

    for (endpoint_name, expected) in [
        ("t/t/missing", RpcErrorKind::NotFound),
        ("t/t/panic", RpcErrorKind::Internal),
    ] {
        assert_eq!(
            kind(
                a.open(&b, endpoint_name, context(), Bytes::new())
                    .await
                    .unwrap_err()
            ),
            expected,
            "{endpoint_name}"
        );
    }

    let (mut client, (tx, rx)) = a.stream(&mut b).await;
    let rpc_error = RpcError::internal("out of blocks");
    tx.send(frame(1)).await.unwrap();
    tx.fail(rpc_error.clone());
    drop(rx);
    assert_eq!(client.rx.recv().await, Some(Ok(frame(1))));
    assert_eq!(
        client.rx.recv().await,
        Some(Err(StreamError::Failed(rpc_error)))
    );
    assert_eq!(
        with_timeout(client.tx.cancelled()).await,
        StreamError::Cancelled
    );
    drop(client);

    let (mut client, halves) = a.stream(&mut b).await;
    drop(halves);
    assert!(matches!(
        client.rx.recv().await,
        Some(Err(StreamError::Broken(_)))
    ));
    drop(client);

    wait_until("no stream is left", || {
        a.open_streams(&b) == 0 && b.open_streams(&a) == 0
    })
    .await;

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn cancellation_reaches_sender_and_clears_pending_open() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    let (client, (tx, _rx)) = a.stream(&mut b).await;
    drop(client.rx);
    assert_eq!(with_timeout(tx.cancelled()).await, StreamError::Cancelled);
    assert_eq!(tx.send(frame(1)).await, Err(StreamError::Cancelled));
    drop((client.tx, tx, _rx));

    let name = b.name.clone();
    let header = OpenHeader {
        endpoint: endpoint("t/t/defer"),
        context: context(),
    };
    let open = a.layer.open(&name, b.incarnation, header, Bytes::new());
    let acceptor = tokio::select! {
        _ = open => panic!("open should stay pending"),
        acceptor = b.pending_opens.recv() => acceptor.unwrap(),
    };
    wait_until("open canceled at both ends", || {
        a.open_streams(&b) == 0 && b.open_streams(&a) == 0
    })
    .await;
    assert!(acceptor.accept(Bytes::new()).is_none());
    let short_deadline_context = Context::new(RequestId(1), Duration::from_millis(50));
    assert_eq!(
        a.open(&b, "t/t/defer", short_deadline_context, Bytes::new())
            .await
            .unwrap_err(),
        StreamError::Deadline
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn slow_receiver_stalls_only_its_own_stream() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    let (slow_client, (slow, _slow_rx)) = a.stream(&mut b).await;
    let (mut fast_client, (fast, _fast_rx)) = a.stream(&mut b).await;

    let payload = Bytes::from(vec![1; 16_000]);
    let mut sent = 0;
    while slow.try_send(payload.clone()).is_ok() {
        sent += 1;
    }
    assert_eq!(
        sent, STREAM_WINDOW_FRAMES,
        "in-flight frames must be bounded by the window"
    );

    for _ in 0..10 * STREAM_WINDOW_FRAMES {
        with_timeout(fast.send(payload.clone())).await.unwrap();
        assert_eq!(
            with_timeout(fast_client.rx.recv()).await,
            Some(Ok(payload.clone()))
        );
    }

    let mut slow_client = slow_client;
    for _ in 0..STREAM_WINDOW_FRAMES {
        assert!(with_timeout(slow_client.rx.recv()).await.unwrap().is_ok());
    }
    with_timeout(slow.send(payload)).await.unwrap();

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn peer_is_redialed_if_its_link_cannot_start() {
    let (a, b) = node_pair(LinkTimeouts::default()).await;
    let links = &a.layer.supervisor;
    let policy = crate::supervision::RestartPolicy::default();
    links.child_supervisor("b", policy).await.unwrap();

    let opened = a.open(&b, "t/t/yes", context(), Bytes::new()).await;
    assert!(opened.is_err());
    links.remove("b").await.unwrap();

    wait_until("reconnected automatically", || {
        a.reachability.lock().unwrap().last() == Some(&(id("b"), true))
    })
    .await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn link_panic_breaks_streams_and_reconnects() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    let (mut client, (tx, mut rx)) = a.stream(&mut b).await;
    tx.send(frame(5)).await.unwrap();
    assert_eq!(client.rx.recv().await, Some(Ok(frame(5))));

    assert!(a.root.registry().inject_panic("links/b").await);
    assert!(matches!(
        with_timeout(client.rx.recv()).await,
        Some(Err(StreamError::Broken(_)))
    ));
    assert!(matches!(
        with_timeout(client.tx.cancelled()).await,
        StreamError::Broken(_)
    ));
    assert!(matches!(
        with_timeout(rx.recv()).await,
        Some(Err(StreamError::Broken(_)))
    ));
    assert!(matches!(
        with_timeout(tx.cancelled()).await,
        StreamError::Broken(_)
    ));

    wait_until("peer is reported unreachable", || {
        a.reachability.lock().unwrap().contains(&(id("b"), false))
    })
    .await;
    wait_until("reconnected automatically", || {
        a.reachability.lock().unwrap().last() == Some(&(id("b"), true))
    })
    .await;

    let (mut client, (tx, _rx)) = with_timeout(a.stream(&mut b)).await;
    tx.send(frame(6)).await.unwrap();
    assert_eq!(client.rx.recv().await, Some(Ok(frame(6))));

    // Established links survive pool and listener restarts.
    for path in ["connection-pool", "listener"] {
        assert!(b.root.registry().inject_panic(path).await);
    }
    let row = |path: &str| {
        b.root
            .registry()
            .snapshot()
            .into_iter()
            .find(|row| row.path == path)
            .unwrap()
    };
    wait_until("restarted", || {
        row("connection-pool").restarts == 1 && row("listener").restarts == 1
    })
    .await;

    tx.send(frame(7)).await.unwrap();
    assert_eq!(
        client.rx.recv().await,
        Some(Ok(frame(7))),
        "the link must survive the restarts"
    );

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn simultaneous_dial_leaves_one_link() {
    let (a, b) = node_pair(LinkTimeouts::default()).await;
    for _ in 0..3 {
        let (to_b, to_a) = tokio::join!(
            a.open(&b, "t/t/yes", context(), Bytes::new()),
            b.open(&a, "t/t/yes", context(), Bytes::new())
        );
        to_b.unwrap();
        to_a.unwrap();
    }
    wait_until("one link each", || {
        a.links().len() == 1 && b.links().len() == 1
    })
    .await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn listener_rejects_wrong_key_and_survives_garbage() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;

    let outsider = start_node(&ClusterKey::generate(), "c", LinkTimeouts::default()).await;
    outsider.set_peers(&[(&b.name, b.incarnation, b.address)]);
    let rejected = outsider
        .open(&b, "t/t/yes", context(), Bytes::new())
        .await
        .unwrap_err();
    assert!(
        matches!(rejected, StreamError::Connect { .. }),
        "{rejected}"
    );
    assert!(
        ControlClient::connect(b.address, &ClusterKey::generate())
            .await
            .is_err()
    );

    for garbage in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0; 5000],
        &[0xff; 3],
        b"\x16\x03\x01\xff\xff",
    ] {
        let mut stream = tokio::net::TcpStream::connect(b.address).await.unwrap();
        stream.write_all(garbage).await.ok();
    }

    let _stalled = tokio::net::TcpStream::connect(b.address).await.unwrap();
    with_timeout(a.stream(&mut b)).await;
    assert_eq!(b.links(), ["links/a"]);

    let row = b
        .root
        .registry()
        .snapshot()
        .into_iter()
        .find(|row| row.path == "listener")
        .unwrap();
    assert_eq!(row.restarts, 0);

    for node in [a, b, outsider] {
        node.stop().await;
    }
}

#[tokio::test]
async fn stalled_handshakes_are_evicted_for_new_connection() {
    let (mut a, mut b) = node_pair(LinkTimeouts::default()).await;
    let mut stalled = Vec::new();
    for _ in 0..limits::MAX_HANDSHAKES {
        stalled.push(tokio::net::TcpStream::connect(b.address).await.unwrap());
    }
    // The connection must succeed before any stalled handshake times out.
    tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, a.stream(&mut b))
        .await
        .expect("a stalled handshake should be evicted");
    drop(stalled);
    with_timeout(b.stream(&mut a)).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn malformed_frames_close_only_the_link() {
    let key = ClusterKey::generate();
    let b = start_node(&key, "b", LinkTimeouts::default()).await;
    let tls = ClusterTls::new(&key, &id("m")).unwrap();

    let dial = async || {
        let connection = tls
            .connect(
                b.address,
                None,
                crate::security::Alpn::Link,
                Duration::from_secs(5),
            )
            .await
            .unwrap();
        let hello = Hello::new(PeerKind::Node, id("m"), Incarnation(1), "test".into());
        handshake::client_handshake(connection, &hello)
            .await
            .unwrap()
            .connection
    };

    let bad: [&[u8]; 3] = [
        &[0; 16],
        &[0xff; 64],
        &[0, 0, 0, 9, 5, 0, 0, 0, 4, 1, 2, 3, 4],
    ];
    for (n, bytes) in bad.into_iter().enumerate() {
        let mut connection = dial().await;
        wait_until("link is established", || !b.links().is_empty()).await;
        connection.write_all(bytes).await.unwrap();
        connection.flush().await.unwrap();
        if n < 2 {
            wait_until("link is closed", || b.links().is_empty()).await;
        }
    }

    assert_eq!(
        b.links().len(),
        1,
        "data for an unknown stream must be ignored"
    );

    b.stop().await;
}

#[tokio::test]
async fn stale_incarnation_is_rejected_at_either_end() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;

    // The service discovery snapshot of `a` has the wrong incarnation (boot count) for `b`.
    a.set_peers(&[(&b.name, Incarnation(9), b.address)]);
    let header = || OpenHeader {
        endpoint: endpoint("t/t/yes"),
        context: context(),
    };
    let stale_target_error = a
        .layer
        .open(&b.name, Incarnation(9), header(), Bytes::new())
        .await
        .unwrap_err();
    let requested = Incarnation(9);
    assert_eq!(
        stale_target_error,
        StreamError::Stale {
            node: id("b"),
            requested,
            current: Incarnation(1)
        }
    );

    // `b` knows a newer incarnation of `a`.
    b.set_peers(&[(&a.name, Incarnation(2), a.address)]);
    a.set_peers(&[(&b.name, b.incarnation, b.address)]);
    let stale_dialer_error = a
        .open(&b, "t/t/yes", context(), Bytes::new())
        .await
        .unwrap_err();
    assert!(
        matches!(
            stale_dialer_error,
            StreamError::Stale {
                current: Incarnation(2),
                ..
            }
        ),
        "{stale_dialer_error}"
    );

    b.set_peers(&[(&a.name, a.incarnation, a.address)]);
    with_timeout(a.stream(&mut b)).await;

    // The node at the dialed address has a different name.
    let key = ClusterKey::generate();
    let c = start_node(&key, "c", LinkTimeouts::default()).await;
    let d = start_node(&key, "d", LinkTimeouts::default()).await;
    c.set_peers(&[(&id("x"), Incarnation(1), d.address)]);
    let wrong_node_error = c
        .layer
        .open(&id("x"), Incarnation(1), header(), Bytes::new())
        .await
        .unwrap_err();
    assert!(
        matches!(wrong_node_error, StreamError::Connect { .. }),
        "{wrong_node_error}"
    );

    let unknown_node_error = c
        .layer
        .open(&id("y"), Incarnation(1), header(), Bytes::new())
        .await
        .unwrap_err();
    assert_eq!(unknown_node_error, StreamError::UnknownNode(id("y")));

    for node in [a, b, c, d] {
        node.stop().await;
    }
}

#[tokio::test]
async fn idle_link_closes_and_reconnects_transparently() {
    let timeouts = LinkTimeouts {
        ping_interval: Duration::from_millis(10),
        ..LinkTimeouts::default()
    };
    let (a, mut b) = node_pair(timeouts).await;
    let idle_link = async |b: &mut TestNode| {
        drop(with_timeout(a.stream(b)).await);
        wait_until("no stream is left", || {
            a.open_streams(b) == 0 && b.open_streams(&a) == 0
        })
        .await;
        [(&a, &*b), (&*b, &a)]
            .map(|(from, to)| from.layer.registry.get(&to.name, to.incarnation).unwrap())
    };

    // Links measure idleness on the system clock, so the test backdates it.
    for _ in 0..3 {
        let [dialer, _] = idle_link(&mut b).await;
        dialer.table().empty_since -= timeouts.idle_timeout;
        wait_until("closed", || a.links().is_empty() && b.links().is_empty()).await;
    }

    // Opens that race with the idle close of either end are retried on a new link.
    for end in 0..2 {
        for head_start in 0..8 {
            idle_link(&mut b).await[end].close(CloseReason::Idle);
            for _ in 0..head_start {
                tokio::task::yield_now().await;
            }
            drop(with_timeout(a.stream(&mut b)).await);
        }
    }

    assert!(
        a.reachability
            .lock()
            .unwrap()
            .iter()
            .all(|(_, reachable)| *reachable),
        "an idle close must not mark the peer unreachable"
    );

    a.stop().await;
    b.stop().await;
}

/// Opens a stream from node `a` to a peer `m` whose socket the test controls.
async fn connect_raw_peer(
    timeouts: LinkTimeouts,
) -> (TestNode, OpenedStream, handshake::EstablishedLink) {
    let key = ClusterKey::generate();
    let a = start_node(&key, "a", timeouts).await;
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tls = ClusterTls::new(&key, &id("m")).unwrap();
    a.set_peers(&[(&id("m"), Incarnation(1), socket.local_addr().unwrap())]);

    let peer = async {
        let (connection, _) = tls
            .accept(socket.accept().await.unwrap().0.into())
            .await
            .unwrap();
        let hello = Hello::new(PeerKind::Node, id("m"), Incarnation(1), "test".into());
        let mut established = handshake::server_handshake(connection, &tls, &hello, |_| Ok(()))
            .await
            .unwrap();

        let mut bytes = bytes::BytesMut::new();
        crate::transport::wire::encode(
            &crate::transport::wire::Frame::Accept {
                stream: 1,
                reply: Bytes::new(),
            },
            &mut bytes,
        );

        wait_until("the stream is being opened", || {
            let mux = a.layer.registry.get(&id("m"), Incarnation(1));
            mux.is_some_and(|mux| mux.activity().0 == 1)
        })
        .await;
        established.connection.write_all(&bytes).await.unwrap();
        established
    };

    let header = OpenHeader {
        endpoint: endpoint("t/t/yes"),
        context: context(),
    };
    let target = id("m");
    let (opened, peer) = tokio::join!(
        a.layer.open(&target, Incarnation(1), header, Bytes::new()),
        peer
    );
    (a, opened.unwrap(), peer)
}

#[tokio::test]
async fn unresponsive_peer_hits_keepalive_timeout() {
    let timeouts = LinkTimeouts {
        ping_interval: Duration::from_millis(100),
        keepalive_timeout: Duration::from_millis(400),
        ..LinkTimeouts::default()
    };
    let (a, mut opened, _hung) = connect_raw_peer(timeouts).await;
    let broken = with_timeout(opened.rx.recv()).await;
    assert!(
        matches!(broken, Some(Err(StreamError::Broken(ref reason))) if reason.contains("keepalive timed out")),
        "{broken:?}"
    );
    wait_until("unreachable", || {
        a.reachability.lock().unwrap().contains(&(id("m"), false))
    })
    .await;
    a.stop().await;
}

#[tokio::test]
async fn killed_peer_is_reported_as_connection_closed() {
    let (a, mut opened, killed) = connect_raw_peer(LinkTimeouts::default()).await;
    // Like a killed process, close the socket without a TLS `close_notify`.
    drop(killed);
    let broken = with_timeout(opened.rx.recv()).await;
    let expected = Err(StreamError::Broken("connection closed by peer".to_owned()));
    assert_eq!(broken, Some(expected));
    a.stop().await;
}

#[tokio::test]
async fn unreachable_node_fails_fast_and_is_redialed() {
    let key = ClusterKey::generate();
    let a = start_node(&key, "a", LinkTimeouts::default()).await;
    let closed_address = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    a.set_peers(&[(&id("b"), Incarnation(1), closed_address)]);

    let header = || OpenHeader {
        endpoint: endpoint("t/t/yes"),
        context: context(),
    };
    let target = id("b");
    let opens = (0..20).map(|_| {
        a.layer
            .open(&target, Incarnation(1), header(), Bytes::new())
    });
    for opened in with_timeout(futures::future::join_all(opens)).await {
        assert!(matches!(opened, Err(StreamError::Connect { .. })));
    }
    assert_eq!(
        a.reachability.lock().unwrap().first(),
        Some(&(id("b"), false))
    );

    // The background redial finds the node at its new address.
    let b = start_node(&key, "b", LinkTimeouts::default()).await;
    a.set_peers(&[(&b.name, b.incarnation, b.address)]);
    wait_until("peer is reported reachable", || {
        a.reachability.lock().unwrap().last() == Some(&(id("b"), true))
    })
    .await;

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn non_member_client_sends_messages_and_opens_streams() {
    let key = ClusterKey::generate();
    let mut b = start_node(&key, "b", LinkTimeouts::default()).await;
    let client = ControlClient::connect(b.address, &key).await.unwrap();
    assert_eq!(
        (client.node(), client.incarnation()),
        (&b.name, b.incarnation)
    );

    let timeout = Duration::from_secs(10);
    assert_eq!(
        client.call(test_actor::echo("x"), timeout).await,
        Ok("client: x".to_owned())
    );

    let empty_text_error = client
        .call(test_actor::echo(""), timeout)
        .await
        .unwrap_err();
    assert_eq!(
        (empty_text_error.kind, empty_text_error.message.as_str()),
        (RpcErrorKind::Invalid, "empty text from client")
    );
    assert_eq!(
        client
            .call(test_actor::ForMissingActor, timeout)
            .await
            .unwrap_err()
            .kind,
        RpcErrorKind::NotFound
    );

    let mut opened = client
        .open(&endpoint("t/t/yes"), context(), Bytes::new())
        .await
        .unwrap();
    let (tx, _rx) = b.accepted.recv().await.unwrap();
    tx.send(frame(1)).await.unwrap();
    assert_eq!(opened.rx.recv().await, Some(Ok(frame(1))));
    assert!(
        b.reachability.lock().unwrap().is_empty(),
        "clients must not affect reachability"
    );

    drop(client);
    assert!(matches!(
        with_timeout(tx.cancelled()).await,
        StreamError::Broken(_)
    ));
    wait_until("link closed", || b.links().is_empty()).await;

    b.stop().await;
}

#[tokio::test]
async fn full_handler_set_rejects_as_overloaded() {
    let (a, b) = node_pair(LinkTimeouts::default()).await;
    while b.handlers.spawn(std::future::pending()) {}
    let rejected = a
        .open(&b, "t/t/yes", context(), Bytes::new())
        .await
        .unwrap_err();
    assert!(
        matches!(
            rejected,
            StreamError::Rejected(RpcError {
                kind: RpcErrorKind::Overloaded,
                ..
            })
        ),
        "{rejected}"
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn opens_succeed_after_link_supervisor_restart() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    drop(with_timeout(a.stream(&mut b)).await);
    assert!(a.root.registry().inject_panic("links").await);
    let row = || {
        a.root
            .registry()
            .snapshot()
            .into_iter()
            .find(|row| row.path == "links")
            .unwrap()
    };
    wait_until("restarted", || row().restarts == 1).await;
    wait_until("reconnected", || a.links() == ["links/b"]).await;
    drop(with_timeout(a.stream(&mut b)).await);
    a.stop().await;
    b.stop().await;
}
