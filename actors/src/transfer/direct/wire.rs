//! Control messages of direct transfers, on authenticated streams that the receiver opens.
//!
//! The encoding is MessagePack. New fields must be appended and have a default.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_kv_direct::{RankOffer, RankPair, ReadySlice};
use starling_kv_transport::{BlockPosition, CacheLayout};
use starling_protocol::disagg::DirectPath;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};

/// Opens a stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum DirectRequest {
    /// Asks for an [`Offer`]. The stream stays open for as long as that is valid.
    Connect {
        layout_digest: u64,
    },
    Probe(ProbeRequest),
    Prefill(Box<DirectPrefillRequest>),
}

/// How to reach the sender's ranks. It grants access to their memory, so it must not be logged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) id: u64,
    /// Tells whether both nodes are on one machine.
    pub(super) boot_id: Option<String>,
    pub(super) layout: CacheLayout,
    pub(super) ranks: Vec<RankOffer>,
}

/// The offer that the receiver has connected to, and how it fetches.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct PathChoice {
    pub(super) offer_id: u64,
    pub(super) path: DirectPath,
    /// Random, and the same for all transfers of one receiver over this path.
    pub(super) path_id: u64,
}

/// Asks for a test pattern; see [`starling_kv_direct::Plan::probe`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProbeRequest {
    pub(super) choice: PathChoice,
    pub(super) pairs: Vec<RankPair>,
    pub(super) page_bytes: u32,
    pub(super) purpose: ProbePurpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum ProbePurpose {
    /// Send the pattern once, and compare all of it.
    Verify,
    /// Send the pattern repeatedly, and compare samples.
    Measure { num_rounds: u8 },
}

impl ProbePurpose {
    pub(super) fn num_rounds(self) -> usize {
        match self {
            Self::Verify => 1,
            Self::Measure { num_rounds } => num_rounds.into(),
        }
    }
}

/// Asks the sender to compute all but the last token of a prompt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct DirectPrefillRequest {
    pub(super) choice: PathChoice,
    pub(crate) spec: GenerateSpec,
    /// The receiver's.
    pub(super) layout: CacheLayout,
    /// The blocks that the receiver lacks.
    pub(super) wanted: Vec<BlockPosition>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum SenderMsg {
    /// The receiver answers with [`Fetched`].
    Ready {
        id: u64,
        slice: ReadySlice,
    },
    /// The prefill's output, for its count of cached tokens.
    Frame(GenerateFrame),
    Heartbeat,
    /// No slice follows, and each stayed intact until it had been fetched.
    Done,
    /// The sender's device failed.
    Failed(String),
}

/// The receiver no longer reads the slice with this ID.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Fetched {
    pub(super) id: u64,
}

/// An empty result stands for a failure, which these types cannot cause.
pub(super) fn encode(message: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(message).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;

    #[test]
    fn golden_messages() {
        let segment = json!({"ranks": [1], "table": 2, "offset": 3, "stride": 4, "size": 5});
        let layout = json!({"num_blocks": 6, "groups": [[segment]]});
        let cuda = json!({"Cuda": {"device_uuid": "a", "ipc_handle": "b", "offset": 1, "size": 2}});
        let rank = json!({
            "device": "c", "cache": cuda, "buffer": {"Memfd": {"pid": 3, "fd": 4, "inode": 5}},
            "ucx": {"Ok": {"worker": [6], "key": [7], "buffer": 8}},
        });
        let offer = json!({"id": 9, "boot_id": "d", "layout": layout, "ranks": [rank]});

        let choice = json!({"offer_id": 1, "path": "direct-ucx", "path_id": 2});
        let position = json!({"group": 3, "end": 4});
        let probe = |purpose| {
            let pairs = json!([{"source": 5, "target": 6}]);
            json!({"Probe": {"choice": choice, "pairs": pairs, "page_bytes": 7, "purpose": purpose}})
        };
        let spec = crate::test_harness::spec(vec![1], 2);
        let requests = json!([
            {"Connect": {"layout_digest": 8}},
            probe(json!("Verify")),
            probe(json!({"Measure": {"num_rounds": 9}})),
            {"Prefill": {"choice": choice, "spec": spec, "layout": layout, "wanted": [position]}},
        ]);

        let ready = |sample| {
            let slice =
                json!({"lane": 1, "turn": 2, "blocks": [{"position": position, "ids": [5]}]});
            let slice = json!({"slice": slice, "slot": 6, "sample": sample, "checksum": 7});
            json!({"Ready": {"id": 8, "slice": slice}})
        };
        let sender_messages = json!([
            ready(json!({"Part": 9})), ready(json!("Pattern")),
            {"Frame": {"choice": 1, "tokens": [], "prompt_logprobs": []}},
            "Heartbeat", "Done", {"Failed": "a"},
        ]);

        Fixtures::check("direct_transfer", |fixtures| {
            fixtures.positional::<Offer>("offer", offer);
            fixtures.positional::<Vec<DirectRequest>>("requests", requests);
            fixtures.positional::<Vec<SenderMsg>>("sender_messages", sender_messages);
            fixtures.positional::<Fetched>("fetched", json!({"id": 1}));
        });
    }
}
