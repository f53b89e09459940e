//! Disaggregation through vLLM's `kv_transfer_params`, as its NIXL and Mooncake connectors read them.

use serde_json::{Value, json};

use crate::shared::api::disagg::{BootstrapProtocol, DisaggProtocol, MissingParams, PullProtocol};
use crate::shared::protocol::json_fields::array_items;

pub(super) const MOONCAKE_GROUP: &str = "mooncake";

pub(super) const PROTOCOL: DisaggProtocol = DisaggProtocol::Pull(PullProtocol {
    prefill_params,
    decode_params,
    has_unsafe_late_reads: true,
    bootstrap: Some(BootstrapProtocol {
        group_prefix: MOONCAKE_GROUP,
        path: "/query",
        pair_params: mooncake_params,
    }),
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

fn mooncake_params(url: &str, engines: &Value, rank: u16) -> Result<[Value; 2], MissingParams> {
    let engine_id = engines[rank.to_string()]
        .get("engine_id")
        .ok_or(MissingParams {
            field: "engine_id",
            remedy: "set --native-bootstrap-address to this engine's Mooncake bootstrap service",
        })?;

    let transfer_id = format!("{:032x}", rand::random::<u128>());
    let prefill = json!({"do_remote_decode": true, "transfer_id": transfer_id});
    let decode = json!({
        "do_remote_prefill": true,
        "transfer_id": transfer_id,
        "remote_engine_id": engine_id,
        "remote_bootstrap_addr": url,
    });
    Ok([
        // The connector holds no blocks for a request that ends at a stop token.
        json!({"kv_transfer_params": prefill, "ignore_eos": true, "stop_token_ids": []}),
        json!({"kv_transfer_params": decode}),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mooncake_phases_share_a_transfer_and_name_the_engine_of_the_rank() {
        let engines = json!({"0": {"engine_id": "a"}, "1": {"engine_id": "b"}});
        let [prefill, decode] = mooncake_params("http://p:1", &engines, 1)
            .unwrap()
            .map(|mut fields| fields["kv_transfer_params"].take());

        assert_eq!(prefill["transfer_id"], decode["transfer_id"]);
        assert_eq!(decode["remote_engine_id"], "b");
        assert!(mooncake_params("http://p:1", &engines, 2).is_err());
    }

    #[test]
    fn response_without_held_blocks_is_an_error() {
        let params = json!({"do_remote_prefill": true, "remote_block_ids": []});

        assert!(decode_params(&json!({"kv_transfer_params": params})).is_err());
        assert!(decode_params(&Value::Null).is_err());
    }
}
