//! Wire format of gossip payloads: a tag byte followed by a SWIM packet or a control message.

use foca::{Codec, Header, Member, Message, PostcardCodec, State};
use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};

use super::Identity;
use super::member_index::MAX_GENERATION;
use super::tuning::MAX_PACKET_BYTES;
use crate::record::RecordDelta;
use crate::security::DropReason;

const SWIM_TAG: u8 = 0;
const CONTROL_TAG: u8 = 1;

/// Extensions to SWIM for detecting duplicate node names and for graceful leave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ControlMessage {
    /// Queries which process uses a node name. Sent before joining.
    NameLookup(NodeId),
    /// Lookup response: the process that uses the name and whether it is down, or `None` for an
    /// unknown name.
    NameOwner(NodeId, Option<(Identity, bool)>),
    /// The given process already uses the recipient's node name. The flag is set if that process is
    /// down.
    NameClaimRejected(Identity, bool),
    /// The sender is leaving gracefully.
    Leave(Identity),
    /// The given process claimed the recipient's name and was rejected.
    DuplicateName(Identity),
}

/// Notice that a node's service discovery record changed, piggybacked on SWIM packets. A node that
/// misses it catches up in the next periodic record sync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordBroadcast {
    /// Node whose record changed.
    pub node: NodeId,
    /// Incarnation (boot counter) of that node.
    pub incarnation: Incarnation,
    /// Hash of that node's address. Distinguishes processes that share a name and an incarnation.
    pub addr_hash: u32,
    /// New version of the record.
    pub version: u64,
    /// The change, if small enough to inline.
    pub delta: Option<RecordDelta>,
    /// Peer that relayed the broadcast. Not serialized.
    #[serde(skip)]
    pub sender: Option<NodeId>,
}

/// A decoded gossip payload.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum GossipPayload<'a> {
    /// SWIM packet in which every member has a node ID.
    Swim {
        header: Header<Identity>,
        updates: Vec<Member<Identity>>,
        /// The encoded header.
        header_bytes: &'a [u8],
        /// The encoded record broadcasts that follow the updates.
        broadcast_bytes: &'a [u8],
    },
    Control(ControlMessage),
}

/// Prepends the tag byte to a SWIM packet.
pub(super) fn encode_swim(packet: &[u8]) -> Vec<u8> {
    [&[SWIM_TAG], packet].concat()
}

pub(super) fn encode_control(
    control: &ControlMessage,
) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    let mut payload = vec![CONTROL_TAG];
    rmp_serde::encode::write(&mut payload, control)?;
    Ok(payload)
}

pub(super) fn decode(payload: &[u8]) -> Result<GossipPayload<'_>, DropReason> {
    let decoded = match payload.split_first() {
        Some((&SWIM_TAG, packet)) => decode_swim(packet),
        Some((&CONTROL_TAG, rest)) => starling_codec::decode(rest)
            .ok()
            .map(GossipPayload::Control),
        _ => None,
    };
    decoded.ok_or(DropReason::Malformed)
}

fn decode_swim(packet: &[u8]) -> Option<GossipPayload<'_>> {
    let mut rest = packet;
    let header: Header<Identity> = PostcardCodec.decode_header(&mut rest).ok()?;
    let header_bytes = &packet[..packet.len() - rest.len()];

    let mut valid = is_valid_member(&header.src);
    if let Message::PingReq { target: other, .. }
    | Message::IndirectPing { origin: other, .. }
    | Message::IndirectAck { target: other, .. }
    | Message::ForwardedAck { origin: other, .. } = &header.message
    {
        valid &= is_valid_member(other);
    }

    let mut updates = Vec::new();
    if let Some((count, members)) = rest.split_first_chunk::<2>()
        && header.message != Message::Broadcast
    {
        rest = members;
        for _ in 0..u16::from_be_bytes(*count) {
            let member: Member<Identity> = PostcardCodec.decode_member(&mut rest).ok()?;
            valid &= is_valid_member(member.id());
            updates.push(member);
        }
    }

    valid.then_some(GossipPayload::Swim {
        header,
        updates,
        header_bytes,
        broadcast_bytes: rest,
    })
}

/// Rejects identities with an out-of-range rejoin counter or no node ID. An identity without an ID
/// would match, and overwrite, an arbitrary member.
pub(super) fn is_valid_member(id: &Identity) -> bool {
    id.node.is_some() && id.generation <= MAX_GENERATION
}

/// Whether packets of this kind carry updates.
pub(super) fn carries_updates(message: &Message<Identity>) -> bool {
    !matches!(
        message,
        Message::Announce | Message::TurnUndead | Message::Broadcast
    )
}

/// Rebuilds a SWIM packet without its member updates, which the SWIM driver has already applied.
pub(super) fn without_updates(
    header_bytes: &[u8],
    broadcast_bytes: &[u8],
    message: &Message<Identity>,
) -> Vec<u8> {
    let update_count: &[u8] = if carries_updates(message) {
        &[0, 0]
    } else {
        &[]
    };
    [header_bytes, update_count, broadcast_bytes].concat()
}

/// Tags a SWIM packet and piggybacks member updates on it. `fill` receives the free space in bytes
/// and the output buffer, and returns the number of updates it appended.
pub(super) fn encode_swim_with_updates(
    packet: &[u8],
    header_len: usize,
    fill: impl FnOnce(usize, &mut Vec<u8>) -> u16,
) -> Vec<u8> {
    let mut payload = Vec::with_capacity(MAX_PACKET_BYTES + 1);
    payload.push(SWIM_TAG);
    let (header, rest) = packet.split_at(header_len.min(packet.len()));
    payload.extend_from_slice(header);
    let Some((count, rest)) = rest.split_first_chunk::<2>() else {
        payload.extend_from_slice(rest);
        return payload;
    };
    let count_offset = payload.len();
    payload.extend_from_slice(count);
    let added = fill(MAX_PACKET_BYTES.saturating_sub(packet.len()), &mut payload);
    let count = u16::from_be_bytes(*count).saturating_add(added);
    payload[count_offset..count_offset + 2].copy_from_slice(&count.to_be_bytes());
    payload.extend_from_slice(rest);
    payload
}

/// Encodes an untagged SWIM packet with at most one member update.
pub(super) fn build_packet(
    header: &Header<Identity>,
    update: Option<&Member<Identity>>,
) -> Option<Vec<u8>> {
    let mut packet = Vec::with_capacity(160);
    PostcardCodec.encode_header(header, &mut packet).ok()?;
    packet.extend_from_slice(&u16::from(update.is_some()).to_be_bytes());
    if let Some(update) = update {
        PostcardCodec.encode_member(update, &mut packet).ok()?;
    }
    Some(packet)
}

/// Whether the state is alive or suspect.
pub(super) fn is_active(state: State) -> bool {
    state != State::Down
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;

    fn id(name: &str) -> Identity {
        Identity::new(
            NodeId::new(name).expect("name"),
            SocketAddr::from(([127, 0, 0, 1], 1)),
            Incarnation(1),
        )
    }

    fn gossip(src: Identity, updates: &[Member<Identity>]) -> Vec<u8> {
        let header = Header {
            src,
            src_incarnation: 0,
            dst: id("b"),
            message: Message::Gossip,
        };
        let mut packet = Vec::new();
        PostcardCodec
            .encode_header(&header, &mut packet)
            .expect("encodes");
        packet.extend_from_slice(
            &u16::try_from(updates.len())
                .expect("update count should fit in u16")
                .to_be_bytes(),
        );
        for update in updates {
            PostcardCodec
                .encode_member(update, &mut packet)
                .expect("encodes");
        }
        encode_swim(&packet)
    }

    #[test]
    fn swim_and_control_messages_round_trip() {
        let payload = gossip(id("a"), &[Member::alive(id("c"))]);
        let Ok(GossipPayload::Swim {
            header,
            updates,
            header_bytes,
            broadcast_bytes,
        }) = decode(&payload)
        else {
            panic!("expected a SWIM packet")
        };

        let stripped = encode_swim(&without_updates(
            header_bytes,
            broadcast_bytes,
            &header.message,
        ));
        assert_eq!(
            decode(&stripped).map(|decoded| matches!(decoded, GossipPayload::Swim { updates, .. } if updates.is_empty())),
            Ok(true)
        );

        let rebuilt =
            encode_swim_with_updates(&stripped[1..], header_bytes.len(), |_max_bytes, out| {
                PostcardCodec
                    .encode_member(&Member::alive(id("c")), out)
                    .expect("encodes");
                1
            });
        assert_eq!(rebuilt, payload);
        assert_eq!(
            (header.src, updates),
            (id("a"), vec![Member::alive(id("c"))])
        );

        for control in [
            ControlMessage::NameLookup(NodeId::new("a").expect("name")),
            ControlMessage::NameClaimRejected(id("a"), true),
        ] {
            assert_eq!(
                decode(&encode_control(&control).expect("encodes")),
                Ok(GossipPayload::Control(control))
            );
        }
    }

    #[test]
    fn wildcard_member_is_rejected() {
        let wildcard = Identity::wildcard(SocketAddr::from(([127, 0, 0, 1], 1)));
        assert_eq!(
            decode(&gossip(wildcard.clone(), &[])),
            Err(DropReason::Malformed)
        );
        assert_eq!(
            decode(&gossip(id("a"), &[Member::down(wildcard)])),
            Err(DropReason::Malformed)
        );
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_never_panics(noise in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _outcome = decode(&noise);
        }
    }

    #[test]
    fn golden_gossip_messages() {
        use starling_golden::{Fixtures, json};

        let owner =
            json!({"node": "a", "address": "10.0.0.1:7400", "incarnation": 1, "generation": 2});
        let control = json!([
            {"NameLookup": "a"}, {"NameOwner": ["a", [owner, true]]},
            {"NameClaimRejected": [owner, false]}, {"Leave": owner}, {"DuplicateName": owner},
        ]);
        let broadcast = json!({
            "node": "a", "incarnation": 1, "addr_hash": 2, "version": 3,
            "delta": {"base_version": 4, "changes": [{"c": [5, 2]}, {"l": [6, "key", "value"]}]},
        });
        Fixtures::check("gossip", |fixtures| {
            let updates = [Member::alive(id("c")), Member::down(id("d"))];
            fixtures.exact("swim_packet", gossip(id("a"), &updates));
            fixtures.positional::<Vec<ControlMessage>>("control_messages", control);
            fixtures.positional::<RecordBroadcast>("record_broadcast", broadcast);
        });
    }
}
