//! Encodes SDK messages as MessagePack with field names.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::RpcError;

use crate::error::RequestError;

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, RequestError> {
    let encoded =
        rmp_serde::to_vec_named(value).map_err(|error| RequestError::Encode(error.to_string()))?;
    Ok(encoded.into())
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RequestError> {
    starling_codec::decode(bytes).map_err(|error| RequestError::Decode(error.to_string()))
}

/// Server-side [`encode`], which reports failures as `Internal`.
pub(crate) fn encode_reply<T: Serialize>(value: &T) -> Result<Bytes, RpcError> {
    encode(value).map_err(|error| RpcError::internal(error.to_string()))
}

/// Server-side [`decode`], which reports failures as `Invalid`.
pub(crate) fn decode_request<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcError> {
    decode(bytes).map_err(|error| RpcError::invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};
    use starling_cluster::transport::stream::RpcErrorKind;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        a: u8,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        a: u8,
        #[serde(default)]
        b: Option<String>,
    }

    #[test]
    fn added_fields_are_backward_and_forward_compatible() {
        assert_eq!(
            decode::<New>(&encode(&Old { a: 7 }).unwrap()),
            Ok(New { a: 7, b: None })
        );
        assert_eq!(
            decode::<Old>(
                &encode(&New {
                    a: 7,
                    b: Some("x".into())
                })
                .unwrap()
            ),
            Ok(Old { a: 7 })
        );
        assert_eq!(
            decode_request::<Old>(b"\xc1").unwrap_err().kind,
            RpcErrorKind::Invalid
        );
        assert!(
            !encode(&()).unwrap().is_empty(),
            "an empty body is reserved for deferred responses"
        );
    }
}
