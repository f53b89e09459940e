//! The experts that a mixture-of-experts model chose for each token, which trainers replay.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The request field that asks for routed experts in vLLM's format.
pub const PROMPT_START_PARAM: &str = "routed_experts_prompt_start";
/// The request field that asks for them in SGLang's format.
pub const ROUTED_EXPERTS_PARAM: &str = "return_routed_experts";

/// A long sequence has hundreds of megabytes of rows, far more than fit in a frame.
const MAX_PART_BYTES: usize = 512 << 10;

/// Asks for a row per token of the prompt and the output, except for the last token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedExpertsParams {
    /// The position of the first row.
    pub start: u32,
    /// Whether the request fails without rows. vLLM's token route also returns them unasked.
    pub is_required: bool,
    /// Whether the rows must be a `.npy` file, whose shape only vLLM reports.
    pub is_npy: bool,
}

impl RoutedExpertsParams {
    /// Returns the request field that errors name.
    pub fn param(self) -> &'static str {
        if self.is_npy {
            PROMPT_START_PARAM
        } else {
            ROUTED_EXPERTS_PARAM
        }
    }
}

/// The rows of one sequence, or a part of their bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedExperts {
    /// The array as the engine has encoded it: a `.npy` file, or only the IDs.
    pub data: Bytes,
    /// The position of `data` in the whole array.
    pub offset: usize,
    /// The size of the header that precedes the IDs.
    pub header_bytes: usize,
    /// The size of one little-endian expert ID.
    pub id_bytes: usize,
}

impl RoutedExperts {
    /// Removes and returns a leading part, unless the rest fits in a frame.
    pub fn split_part(&mut self) -> Option<Self> {
        if self.data.len() <= MAX_PART_BYTES {
            return None;
        }

        let data = self.data.split_to(MAX_PART_BYTES);
        let part = Self { data, ..*self };
        self.offset += MAX_PART_BYTES;
        Some(part)
    }
}
