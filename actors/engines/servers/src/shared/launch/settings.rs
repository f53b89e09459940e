//! The node's settings that a launch plan reads or derives.

use std::collections::BTreeMap;

/// Largest value of `--max-num-seqs`: as many requests as a worker can have.
pub const MAX_NUM_SEQS: u32 = 16_384;
/// Largest value of `--native-lease-secs`.
pub const MAX_NATIVE_LEASE_SECS: u64 = 3600;

/// A setting of the node. Displays as the name of its flag.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
#[allow(missing_docs, reason = "the settings reference describes each")]
pub enum LaunchSetting {
    ChatTemplate,
    Engine,
    EngineApiKeyFile,
    EngineUrl,
    KvConnector,
    KvConnectorSocket,
    KvEvents,
    KvEventsEndpoint,
    KvEventsReplayEndpoint,
    Model,
    NativeBootstrapAddress,
    NativeDisaggregation,
    NativeLeaseSecs,
    ServedModelName,
    SharedDevices,
    Tokenizer,
    WorkerRole,
}

/// Unparsed values. A setting that has its default is absent.
pub type LaunchSettings = BTreeMap<LaunchSetting, String>;
