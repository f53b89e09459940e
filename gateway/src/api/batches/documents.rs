//! The JSON of files, batches and their lists.

use serde_json::{Value, json};
use starling_batches::{Batch, File, Id, Page, Status};
use strum::VariantArray;

use super::{BATCH_PREFIX, FILE_PREFIX};

fn file_id(id: Id) -> String {
    format!("{FILE_PREFIX}{id}")
}

pub(super) fn file(file: &File) -> Value {
    json!({
        "id": file_id(file.id),
        "object": "file",
        "bytes": file.num_bytes(),
        "created_at": file.id.created_at(),
        "expires_at": file.expires_at,
        "filename": file.name,
        "purpose": file.purpose.to_string(),
        "status": "processed",
    })
}

pub(crate) fn batch(batch: &Batch) -> Value {
    let Batch { spec, progress, .. } = batch;
    let errors = &progress.input_errors;
    let usage = progress.usage;

    let mut document = json!({
        "id": format!("{BATCH_PREFIX}{}", spec.id),
        "object": "batch",
        "endpoint": spec.endpoint.to_string(),
        "model": progress.model,
        "errors": (!errors.is_empty()).then(|| json!({"object": "list", "data": errors})),
        "input_file_id": file_id(spec.input_file),
        "completion_window": "24h",
        "status": batch.status.to_string(),
        "output_file_id": batch.output_file().map(file_id),
        "error_file_id": batch.error_file().map(file_id),
        "created_at": spec.id.created_at(),
        "expires_at": spec.expires_at(),
        "request_counts": {
            "total": progress.total,
            "completed": progress.completed,
            "failed": progress.failed,
        },
        "usage": {
            "input_tokens": usage.input_tokens,
            "input_tokens_details": {"cached_tokens": usage.cached_tokens},
            "output_tokens": usage.output_tokens,
            "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
            "total_tokens": usage.input_tokens + usage.output_tokens,
        },
        "metadata": spec.metadata,
        "delayed_by": progress.delay,
    });
    for status in Status::VARIANTS
        .iter()
        .filter(|status| **status != Status::Validating)
    {
        document[format!("{status}_at")] = json!(batch.times.get(status));
    }
    document
}

pub(crate) fn list<T>(page: &Page<T>, document: fn(&T) -> Value) -> Value {
    let data = Vec::from_iter(page.entries.iter().map(document));
    json!({
        "object": "list",
        "first_id": data.first().map(|entry| &entry["id"]),
        "last_id": data.last().map(|entry| &entry["id"]),
        "has_more": page.has_more,
        "data": data,
    })
}
