//! Transport selection when the peer pauses while a session is being opened.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::{io, thread};

use rustix::process::Signal;

use super::peer_process::{Peer, TransportCase, fabric};
use crate::TransportKind;

fn forward(mut from: &TcpStream, mut to: &TcpStream) {
    io::copy(&mut from, &mut to).ok();
    to.shutdown(Shutdown::Both).ok();
}

#[test]
fn peer_that_pauses_during_connect_is_not_left_on_tcp() {
    let peer = Peer::start(TransportCase {
        kind: TransportKind::Shm,
        ucx_transports: None,
        one_sided: false,
    });
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut descriptor = peer.descriptor.clone();
    let target = descriptor.socket_addr(TransportKind::Tcp).unwrap();
    for offer in &mut descriptor.offers {
        if offer.kind == TransportKind::Tcp {
            offer.address = proxy.local_addr().unwrap().to_string();
        }
    }

    peer.freeze();
    let connecting = thread::spawn(move || fabric(42).connect_fastest(&descriptor));

    // The client tries TCP only after shared memory has timed out.
    let (client, _) = proxy.accept().unwrap();
    peer.signal(Signal::CONT);
    let server = TcpStream::connect(target).unwrap();
    let responses = (server.try_clone().unwrap(), client.try_clone().unwrap());
    thread::spawn(move || forward(&client, &server));
    thread::spawn(move || forward(&responses.0, &responses.1));

    let session = connecting.join().unwrap().expect("connect to peer");
    assert_eq!(session.kind(), TransportKind::Shm);
}
