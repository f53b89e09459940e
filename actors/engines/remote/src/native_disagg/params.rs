//! The disaggregation fields of each protocol. A ticket's parameters are a JSON object that is
//! merged into the decode request.

use serde_json::{Value, json};

use crate::options::{BootstrapAddress, DataParallelRank};
use crate::protocol::EngineProtocol;
use crate::protocol::json_fields::array_items;

/// A prefill response without the parameters for a decode request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum MissingParams {
    #[error("the response has no disaggregated_params; set cache_transceiver_config on the server")]
    Trtllm,
    #[error(
        "the response has no kv_transfer_params; start vLLM with NixlConnector in --kv-transfer-config"
    )]
    Vllm,
}

/// Sets the fields of the object `params` in `body`.
pub(super) fn merge(body: &mut Value, params: Value) {
    if let (Value::Object(body), Value::Object(params)) = (body, params) {
        body.extend(params);
    }
}

/// Returns the fields that turn a vLLM or TensorRT-LLM completion into a prefill. Both servers
/// return the transfer parameters only in unstreamed responses.
pub(super) fn prefill_params(protocol: EngineProtocol) -> Value {
    let mut params = match protocol {
        // The server stops by itself, and its token becomes the first of the output.
        EngineProtocol::Trtllm => json!({"disaggregated_params": {"request_type": "context_only"}}),
        _ => {
            json!({"kv_transfer_params": {"do_remote_decode": true}, "max_tokens": 1, "min_tokens": 0})
        }
    };
    merge(
        &mut params,
        json!({"stream": false, "stream_options": null}),
    );
    params
}

/// Extracts the decode request's fields from a prefill response. Returns `None` if the first token
/// ended the sequence and the server holds no blocks.
pub(super) fn decode_params(
    protocol: EngineProtocol,
    response: &Value,
) -> Result<Option<Value>, MissingParams> {
    if protocol == EngineProtocol::Trtllm {
        let choice = &response["choices"][0];
        if choice["finish_reason"] == "stop" {
            return Ok(None);
        }

        let mut params = choice["disaggregated_params"].clone();
        if params["ctx_request_id"].is_null() {
            return Err(MissingParams::Trtllm);
        }

        params["request_type"] = json!("generation_only");
        return Ok(Some(json!({"disaggregated_params": params})));
    }

    let params = &response["kv_transfer_params"];
    // Parameters without block IDs fail an assertion in the decode server's scheduler.
    if params["do_remote_prefill"] != true || array_items(&params["remote_block_ids"]).is_empty() {
        return Err(MissingParams::Vllm);
    }
    Ok(Some(json!({"kv_transfer_params": params})))
}

/// Returns the fields that pair SGLang's prefill and decode requests by a new `bootstrap_room`.
pub(super) fn bootstrap_params(
    address: &BootstrapAddress,
    rank: Option<DataParallelRank>,
) -> Value {
    let mut params = json!({
        "bootstrap_host": address.host,
        "bootstrap_port": address.port,
        "bootstrap_room": rand::random::<u64>() >> 1,
    });
    if let Some(rank) = rank {
        params["disagg_prefill_dp_rank"] = json!(rank.index);
    }
    params
}

/// Returns the fields that make SGLang skip the transfer, as in its own health check. The output
/// of such a request is meaningless.
pub(super) fn sglang_probe_params() -> Value {
    json!({"bootstrap_host": "2.2.2.2", "bootstrap_room": 0})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_without_held_blocks_yields_no_parameters() {
        let no_blocks =
            json!({"kv_transfer_params": {"do_remote_prefill": true, "remote_block_ids": []}});
        for protocol in [EngineProtocol::Vllm, EngineProtocol::Trtllm] {
            assert!(decode_params(protocol, &no_blocks).is_err());
            assert!(decode_params(protocol, &Value::Null).is_err());
        }
        let finished = json!({"choices": [{"finish_reason": "stop"}]});
        assert_eq!(decode_params(EngineProtocol::Trtllm, &finished), Ok(None));
    }
}
