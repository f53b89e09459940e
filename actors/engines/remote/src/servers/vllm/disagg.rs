//! Disaggregation through vLLM's `kv_transfer_params`, as its NIXL connector reads them.

use serde_json::{Value, json};

use crate::protocol::json_fields::array_items;
use crate::server_api::disagg::{DisaggProtocol, MissingParams, PullProtocol};

pub(super) const PROTOCOL: DisaggProtocol = DisaggProtocol::Pull(PullProtocol {
    prefill_params,
    decode_params,
    has_unsafe_late_reads: true,
});

fn prefill_params() -> Value {
    json!({"kv_transfer_params": {"do_remote_decode": true}, "max_tokens": 1, "min_tokens": 0})
}

fn decode_params(response: &Value) -> Result<Option<Value>, MissingParams> {
    let params = &response["kv_transfer_params"];
    // Parameters without block IDs fail an assertion in the decode server's scheduler.
    if params["do_remote_prefill"] != true || array_items(&params["remote_block_ids"]).is_empty() {
        return Err(MissingParams {
            field: "kv_transfer_params",
            remedy: "start vLLM with NixlConnector in --kv-transfer-config",
        });
    }
    Ok(Some(json!({"kv_transfer_params": params})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_without_held_blocks_is_an_error() {
        let params = json!({"do_remote_prefill": true, "remote_block_ids": []});

        assert!(decode_params(&json!({"kv_transfer_params": params})).is_err());
        assert!(decode_params(&Value::Null).is_err());
    }
}
