//! IPv4 header parsing and NAT.

use std::net::{Ipv4Addr, SocketAddrV4};

const UDP: u8 = 17;
const TCP: u8 = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ipv4Header {
    pub(crate) source: Ipv4Addr,
    pub(crate) destination: Ipv4Addr,
    /// Set only for unfragmented UDP datagrams.
    pub(crate) udp_payload_len: Option<usize>,
    pub(crate) is_fragment: bool,
    header_len: usize,
    protocol: u8,
}

/// One direction of a TCP connection, or the datagrams from one UDP socket to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Flow {
    source: Ipv4Addr,
    destination: Ipv4Addr,
    protocol: u8,
    ports: Option<[u8; 4]>,
}

impl Ipv4Header {
    /// Returns the flow of `packet`, which starts with this header.
    pub(crate) fn flow(&self, packet: &[u8]) -> Flow {
        Flow {
            source: self.source,
            destination: self.destination,
            protocol: self.protocol,
            ports: packet[self.header_len..].first_chunk().copied(),
        }
    }
}

/// Returns `None` unless `packet` starts with a complete IPv4 header.
pub(crate) fn parse_header(packet: &[u8]) -> Option<Ipv4Header> {
    let first = *packet.first()?;
    let header_len = usize::from(first & 15) * 4;
    if first >> 4 != 4 || header_len < 20 || packet.len() < header_len {
        return None;
    }

    let address = |offset: usize| {
        Ipv4Addr::new(
            packet[offset],
            packet[offset + 1],
            packet[offset + 2],
            packet[offset + 3],
        )
    };
    let is_fragment = read_u16(packet, 6) & 0x3fff != 0;
    let protocol = packet[9];
    let udp_payload_len =
        (protocol == UDP && !is_fragment).then(|| packet.len().saturating_sub(header_len + 8));

    Some(Ipv4Header {
        source: address(12),
        destination: address(16),
        udp_payload_len,
        is_fragment,
        header_len,
        protocol,
    })
}

/// One-to-one NAT that remaps one port and preserves all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Nat {
    pub(crate) inner: SocketAddrV4,
    pub(crate) outer: SocketAddrV4,
}

impl Nat {
    /// Rewrites a matching source address. Returns whether the packet was translated.
    pub(crate) fn translate_outbound(&self, packet: &mut [u8]) -> bool {
        rewrite(packet, 12, 0, self.inner, self.outer)
    }

    /// Rewrites a matching destination address. Returns whether the packet was translated.
    pub(crate) fn translate_inbound(&self, packet: &mut [u8]) -> bool {
        rewrite(packet, 16, 2, self.outer, self.inner)
    }
}

/// Rewrites an address and port and updates the checksums. `port_offset` is relative to the
/// transport header.
fn rewrite(
    packet: &mut [u8],
    address_offset: usize,
    port_offset: usize,
    from: SocketAddrV4,
    to: SocketAddrV4,
) -> bool {
    let Some(header) = parse_header(packet) else {
        return false;
    };
    if packet[address_offset..address_offset + 4] != from.ip().octets() || header.is_fragment {
        return false;
    }

    let checksum_offset = match header.protocol {
        TCP => header.header_len + 16,
        UDP => header.header_len + 6,
        _ => return false,
    };
    if packet.len() < checksum_offset + 2 {
        return false;
    }

    let port_offset = header.header_len + port_offset;
    let mut changes = [
        (address_offset, 0),
        (address_offset + 2, 0),
        (port_offset, read_u16(packet, port_offset)),
    ];
    for (n, change) in changes.iter_mut().take(2).enumerate() {
        change.1 = u16::from_be_bytes([to.ip().octets()[2 * n], to.ip().octets()[2 * n + 1]]);
    }
    if changes[2].1 == from.port() {
        changes[2].1 = to.port();
    }

    for (field_offset, new) in changes {
        let old = read_u16(packet, field_offset);
        // A zero UDP checksum means that checksumming is disabled.
        if header.protocol == TCP || read_u16(packet, checksum_offset) != 0 {
            write_u16(
                packet,
                checksum_offset,
                update_checksum(read_u16(packet, checksum_offset), old, new),
            );
        }
        if field_offset < header.header_len {
            write_u16(packet, 10, update_checksum(read_u16(packet, 10), old, new));
        }
        write_u16(packet, field_offset, new);
    }

    true
}

fn read_u16(packet: &[u8], offset: usize) -> u16 {
    u16::from_be_bytes([packet[offset], packet[offset + 1]])
}

fn write_u16(packet: &mut [u8], offset: usize, value: u16) {
    packet[offset..offset + 2].copy_from_slice(&value.to_be_bytes());
}

/// Incrementally updates a one's-complement checksum (RFC 1624).
fn update_checksum(checksum: u16, old: u16, new: u16) -> u16 {
    let mut total = u32::from(!checksum) + u32::from(!old) + u32::from(new);
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    !u16::try_from(total).unwrap_or(0)
}

mod tests {
    use super::*;

    fn checksum(be_u16s: impl Iterator<Item = u16>) -> u16 {
        let mut total: u32 = be_u16s.map(u32::from).sum();
        while total > 0xffff {
            total = (total & 0xffff) + (total >> 16);
        }
        !(total as u16)
    }

    fn be_u16s(bytes: &[u8]) -> impl Iterator<Item = u16> + '_ {
        bytes
            .chunks(2)
            .map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]))
    }

    /// Computes the IP and UDP checksums. Both are zero for a valid packet.
    fn checksum_residuals(packet: &[u8]) -> (u16, u16) {
        let pseudo =
            be_u16s(&packet[12..20]).chain([u16::from(packet[9]), (packet.len() - 20) as u16]);
        (
            checksum(be_u16s(&packet[..20])),
            checksum(pseudo.chain(be_u16s(&packet[20..]))),
        )
    }

    fn datagram(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
        let length = (28 + payload.len()) as u16;
        let mut packet = vec![0x45, 0];
        packet.extend(length.to_be_bytes());
        packet.extend([0, 0, 0x40, 0, 64, UDP, 0, 0]);
        packet.extend(from.ip().octets());
        packet.extend(to.ip().octets());
        packet.extend(from.port().to_be_bytes());
        packet.extend(to.port().to_be_bytes());
        packet.extend((length - 20).to_be_bytes());
        packet.extend([0, 0]);
        packet.extend(payload);
        let (ip, udp) = checksum_residuals(&packet);
        write_u16(&mut packet, 10, ip);
        write_u16(&mut packet, 26, udp);
        packet
    }

    fn addr(text: &str) -> SocketAddrV4 {
        text.parse().unwrap()
    }

    #[test]
    fn nat_translates_both_directions_with_valid_checksums() {
        let nat = Nat {
            inner: addr("10.1.0.5:7500"),
            outer: addr("10.1.0.99:7400"),
        };
        let mut packet = datagram(addr("10.1.0.5:7500"), addr("10.1.0.1:7400"), b"odd sized");
        assert_eq!(checksum_residuals(&packet), (0, 0));
        assert!(nat.translate_outbound(&mut packet));
        assert_eq!(
            packet,
            datagram(addr("10.1.0.99:7400"), addr("10.1.0.1:7400"), b"odd sized")
        );
        let mut reply = datagram(addr("10.1.0.1:7400"), addr("10.1.0.99:7400"), b"answer");
        assert!(nat.translate_inbound(&mut reply) && !nat.translate_outbound(&mut reply));
        assert_eq!(
            reply,
            datagram(addr("10.1.0.1:7400"), addr("10.1.0.5:7500"), b"answer")
        );
    }

    #[test]
    fn parser_flags_fragments_and_rejects_invalid_headers() {
        let packet = datagram(addr("10.1.0.5:1"), addr("10.1.0.1:2"), &[7; 100]);
        assert_eq!(parse_header(&packet).unwrap().udp_payload_len, Some(100));
        let mut fragment = packet.clone();
        fragment[6] = 0x20;
        let header = parse_header(&fragment).unwrap();
        assert!(header.is_fragment && header.udp_payload_len.is_none());
        assert_eq!(parse_header(&[0x60; 40]), None);
        assert_eq!(parse_header(&packet[..12]), None);
    }
}
