//! The properties of a request that decide which capabilities it gets.

use serde::{Deserialize, Serialize};

const KV_TRANSFER_CAPABILITIES: [&str; 3] = ["migration", "offloading", "disaggregation"];

/// The default describes a stream of plain text. Field names are part of the public JSON output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKind {
    /// Whether the engine tokenizes the prompt and parses the output.
    pub is_pass_through: bool,
    /// Whether the model is a Python generator.
    pub is_python: bool,
    /// Whether a remote engine may be unable to restore the state of the sampler or grammar.
    pub has_sampler_state: bool,
    /// See [`crate::generate::BatchPart::is_buffered`].
    pub is_buffered: bool,
    /// Whether the KV connector keeps the blocks of the request's LoRA adapter in the engine.
    pub has_unshared_adapter: bool,
    /// See [`crate::pass_through::PassThroughRequest::is_rendering`].
    pub is_rendering: bool,
}

impl RequestKind {
    /// Returns whether no worker can continue the output or transfer its KV blocks.
    pub fn is_opaque(self) -> bool {
        self.is_pass_through || self.is_python
    }

    /// Returns whether any worker can continue the output unchanged.
    pub fn is_resumable(self) -> bool {
        !self.is_opaque() && !self.has_sampler_state
    }

    /// Returns whether the request can resume or restart after its first token.
    pub fn is_preemptible_after_output(self) -> bool {
        self.is_resumable() || self.is_buffered
    }

    /// Returns the capabilities that such a request lacks, each with the reason.
    pub fn missing_capabilities(self) -> Vec<(&'static str, &'static str)> {
        let (mut missing, reason) = if self.is_pass_through {
            (vec!["exact cache routing"], "the request is passed through")
        } else if self.is_python {
            (Vec::new(), "the model is a Python generator")
        } else {
            (
                Vec::new(),
                "a grammar or penalties need vLLM with the KV connector on every worker",
            )
        };

        if self.is_opaque() {
            missing.extend(KV_TRANSFER_CAPABILITIES);
            missing.extend((!self.is_buffered).then_some("failover in mid-stream"));
        }
        if self.has_sampler_state && !self.is_opaque() {
            missing.push("migration between remote engines");
        }
        if !self.is_preemptible_after_output() {
            missing.push("preemption in mid-stream");
        }

        let mut missing: Vec<_> = missing.into_iter().map(|name| (name, reason)).collect();
        if self.has_unshared_adapter && !self.is_opaque() {
            let reason = "a LoRA adapter needs --label revision=NAME on the workers";
            missing.extend(KV_TRANSFER_CAPABILITIES.map(|name| (name, reason)));
        }
        missing
    }
}
