//! Disaggregation through TensorRT-LLM's `disaggregated_params`.

use serde_json::{Value, json};

use crate::shared::api::disagg::{DisaggProtocol, MissingParams, PullProtocol};

pub(super) const PROTOCOL: DisaggProtocol = DisaggProtocol::Pull(PullProtocol {
    // The server stops by itself, and its token becomes the first of the output.
    prefill_params: || json!({"disaggregated_params": {"request_type": "context_only"}}),
    decode_params,
    // Blocks are fetched by request ID.
    has_unsafe_late_reads: false,
    bootstrap: None,
});

fn decode_params(response: &Value) -> Result<Option<Value>, MissingParams> {
    let choice = &response["choices"][0];
    if choice["finish_reason"] == "stop" {
        return Ok(None);
    }

    let mut params = choice["disaggregated_params"].clone();
    if params["ctx_request_id"].is_null() {
        return Err(MissingParams {
            field: "disaggregated_params",
            remedy: "set cache_transceiver_config on the server",
        });
    }

    params["request_type"] = json!("generation_only");
    Ok(Some(json!({"disaggregated_params": params})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_sequence_may_hold_no_blocks() {
        let finished = json!({"choices": [{"finish_reason": "stop"}]});

        assert_eq!(decode_params(&finished), Ok(None));
        assert!(decode_params(&Value::Null).is_err());
    }
}
