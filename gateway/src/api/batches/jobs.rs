//! The routes under `/v1/batches`.

use std::collections::BTreeMap;

use serde_json::Value;
use starling_batches::{BatchError, Endpoint, NewBatch, Submitter};
use strum::VariantNames;

use super::{BATCH_PREFIX, Call, FILE_PREFIX, Reply, documents, parse_id, parse_lifetime};
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::ValueBudget;
use crate::chat::validate::{ValidationError, invalid_value};
use crate::error::{HttpError, RequestError};

/// Far above the largest valid body, so that parsing it takes no time.
const MAX_BODY_BYTES: usize = 256 << 10;
const DEFAULT_LISTED_BATCHES: usize = 20;
const MAX_LISTED_BATCHES: usize = 100;
const MAX_METADATA_PAIRS: usize = 16;
const MAX_METADATA_KEY_CHARS: usize = 64;
const MAX_METADATA_VALUE_CHARS: usize = 512;

pub(super) async fn create(call: Call<'_>) -> Result<Reply, RequestError> {
    let body = call.app.read_body(call.permit, call.request).await?;
    if body.len() > MAX_BODY_BYTES {
        let rule = "must be the ID of an uploaded file; this body is too large to be a batch's description";
        return Err(invalid_value("input_file_id", rule).into());
    }

    let submitter = Submitter {
        tenant: call.caller.tenant,
        key_name: call.caller.key_name,
        cache_group: call.caller.cache_group,
    };
    let budget = ValueBudget::new(call.app.config.limits.request.max_json_values);
    let new = parse(FieldReader::parse(&body, &budget)?, submitter)?;
    Ok(Reply::Document(documents::batch(
        &call.batches.create(new).await?,
    )))
}

fn parse(mut fields: FieldReader, submitter: Submitter) -> Result<NewBatch, RequestError> {
    let input_file = fields.required("input_file_id", FieldReader::string)?;
    let endpoint = fields.required("endpoint", FieldReader::string)?;
    let Ok(endpoint) = endpoint.parse() else {
        let rule = format!("must be one of {}", Endpoint::VARIANTS.join(", "));
        return Err(invalid_value("endpoint", rule).into());
    };
    if fields.required("completion_window", FieldReader::string)? != "24h" {
        return Err(invalid_value("completion_window", "must be \"24h\"").into());
    }

    let expiry = fields.take("output_expires_after").unwrap_or_default();
    let seconds = (!expiry.is_null()).then(|| expiry["seconds"].to_string());
    let lifetime = parse_lifetime(
        "output_expires_after",
        expiry["anchor"].as_str(),
        seconds.as_deref(),
    )?;
    let metadata = fields.take("metadata").map(parse_metadata).transpose()?;
    fields.finish(&[])?;

    let not_found = HttpError::Batch(BatchError::FileNotFound);
    Ok(NewBatch {
        submitter,
        endpoint,
        input_file: parse_id(&input_file, FILE_PREFIX).ok_or(not_found)?,
        metadata,
        output_lifetime_secs: lifetime,
    })
}

fn parse_metadata(value: Value) -> Result<BTreeMap<String, String>, ValidationError> {
    let is_valid = |pairs: &BTreeMap<String, String>| {
        pairs.len() <= MAX_METADATA_PAIRS
            && pairs.iter().all(|(key, value)| {
                key.chars().count() <= MAX_METADATA_KEY_CHARS
                    && value.chars().count() <= MAX_METADATA_VALUE_CHARS
            })
    };
    let rule = format!(
        "must have at most {MAX_METADATA_PAIRS} strings of {MAX_METADATA_VALUE_CHARS} characters, under keys of {MAX_METADATA_KEY_CHARS}"
    );
    let pairs = serde_json::from_value(value).ok().filter(is_valid);
    pairs.ok_or_else(|| invalid_value("metadata", rule))
}

pub(super) async fn list(call: Call<'_>) -> Result<Reply, RequestError> {
    let query = call.page_query(BATCH_PREFIX, DEFAULT_LISTED_BATCHES, MAX_LISTED_BATCHES)?;
    let page = call
        .batches
        .batches(Some(&call.caller.tenant), query)
        .await?;
    Ok(Reply::Document(documents::list(&page, documents::batch)))
}

pub(super) async fn retrieve(call: Call<'_>) -> Result<Reply, RequestError> {
    let id = call.id(BATCH_PREFIX).ok_or(BatchError::BatchNotFound)?;
    let batch = call.batches.batch(&call.caller.tenant, id).await?;
    Ok(Reply::Document(documents::batch(&batch)))
}

pub(super) async fn cancel(call: Call<'_>) -> Result<Reply, RequestError> {
    let id = call.id(BATCH_PREFIX).ok_or(BatchError::BatchNotFound)?;
    let batch = call.batches.cancel(&call.caller.tenant, id).await?;
    Ok(Reply::Document(documents::batch(&batch)))
}
