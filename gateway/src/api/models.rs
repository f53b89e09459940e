//! `GET /v1/models` and `GET /v1/models/{id}`, served from local state.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::response::Response;
use itertools::Itertools;
use serde_json::{Value, json};
use starling_ids::ModelId;
use starling_protocol::model::ModelCard;

use crate::api::anthropic;
use crate::chat::validate::ValidationError;
use crate::error::{HttpError, RequestError};
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::{AppState, record_caller};

/// A base model, or one of its aliases or LoRA adapters.
#[derive(Clone)]
struct ModelEntry {
    model: ModelId,
    alias: Option<ModelId>,
    adapter: Option<String>,
    /// Unknown while the model is scaled to zero.
    context_length: Option<u32>,
}

impl ModelEntry {
    fn routable(card: &ModelCard) -> Self {
        Self {
            model: card.id.clone(),
            alias: None,
            adapter: None,
            context_length: Some(card.context_length),
        }
    }

    fn scaled_to_zero(model: ModelId) -> Self {
        Self {
            model,
            alias: None,
            adapter: None,
            context_length: None,
        }
    }

    fn with_adapter(self, adapter: Option<String>) -> Self {
        Self { adapter, ..self }
    }

    fn with_alias(self, alias: ModelId) -> Self {
        Self {
            alias: Some(alias),
            ..self
        }
    }

    /// Returns the name that selects this entry in a request.
    fn id(&self) -> &str {
        let name = self.alias.as_ref().unwrap_or(&self.model);
        self.adapter.as_deref().unwrap_or(name.as_str())
    }
}

fn identify_tenant(app: &AppState, request: &Request) -> Result<String, HttpError> {
    let caller = app.authenticate(request.headers())?;
    record_caller(request, &caller);
    Ok(caller.tenant)
}

/// Lists the routable models and then those scaled to zero, each followed by its adapters, and
/// then the exact aliases.
pub(crate) async fn list(State(app): State<Arc<AppState>>, request: Request) -> Response {
    let headers = request.headers();
    let permit = app.admission.begin_request(Route::Models);
    let tenant = match identify_tenant(&app, &request) {
        Ok(tenant) => tenant,
        Err(error) => return json_response::reject(&error.into(), permit),
    };

    // A model may be served in several versions. List it once, with the longest context length
    // among them.
    let mut models = app.backend.models();
    models.sort_by_key(|served| (served.card.id.clone(), Reverse(served.card.context_length)));
    models.dedup_by(|a, b| a.card.id == b.card.id);

    let mut scaled_to_zero = app.backend.models_scaled_to_zero();
    scaled_to_zero.retain(|model| models.iter().all(|served| served.card.id != *model));
    let bases = models.iter().map(|each| ModelEntry::routable(&each.card));
    let bases = bases.chain(scaled_to_zero.into_iter().map(ModelEntry::scaled_to_zero));

    let entries = bases.flat_map(|base| {
        let mut adapters = app.backend.adapters(&base.model, &tenant);
        // Omit adapters that `model` cannot select, because their name is taken or ambiguous.
        adapters.retain(|name| matches!(app.adapter_parent(name, &tenant), Ok(Some(_))));
        let variants = std::iter::once(None).chain(adapters.into_iter().map(Some));
        variants.map(move |adapter| base.clone().with_adapter(adapter))
    });

    let mut entries: Vec<_> = entries.collect();
    let mut aliases = Vec::new();
    for entry in entries.iter().filter(|entry| entry.adapter.is_none()) {
        let names = app.backend.aliases(&entry.model).into_iter();
        aliases.extend(names.map(|alias| entry.clone().with_alias(alias)));
    }
    entries.extend(aliases);

    let list = if headers.contains_key(anthropic::VERSION_HEADER) {
        let data: Vec<_> = entries.iter().map(anthropic_model).collect();
        json!({
            "first_id": data.first().map(|model| &model["id"]),
            "last_id": data.last().map(|model| &model["id"]),
            "has_more": false,
            "data": data,
        })
    } else {
        let data: Vec<_> = entries.iter().map(openai_model).collect();
        json!({"object": "list", "data": data})
    };
    json_response::ok(list.to_string().into(), permit)
}

/// Returns one model. Slashes in its name may be literal or `%2F`.
pub(crate) async fn retrieve(
    State(app): State<Arc<AppState>>,
    name: Result<Path<String>, PathRejection>,
    request: Request,
) -> Response {
    let headers = request.headers();
    let permit = app.admission.begin_request(Route::Models);
    // A name that is not UTF-8 is rejected like an empty one.
    let name = name.map_or_else(|_| String::new(), |Path(name)| name);
    let tenant = match identify_tenant(&app, &request) {
        Ok(tenant) => tenant,
        Err(error) => return json_response::reject(&error.into(), permit),
    };
    match find_model(&app, name, &tenant) {
        Ok(entry) if headers.contains_key(anthropic::VERSION_HEADER) => {
            json_response::ok(anthropic_model(&entry).to_string().into(), permit)
        }
        Ok(entry) => json_response::ok(openai_model(&entry).to_string().into(), permit),
        Err(error) => json_response::reject(&error, permit),
    }
}

/// Returns the model for a request that names none, if there is exactly one.
pub(crate) fn sole_model(app: &AppState) -> Result<String, ValidationError> {
    let routable = app
        .backend
        .models()
        .into_iter()
        .map(|served| served.card.id);
    routable
        .chain(app.backend.models_scaled_to_zero())
        .map(String::from)
        .all_equal_value()
        .map_err(|_| ValidationError::Missing("model".to_owned()))
}

fn find_model(app: &AppState, name: String, tenant: &str) -> Result<ModelEntry, RequestError> {
    if let Ok(alias) = ModelId::new(&name)
        && let Some(model) = app.backend.resolve_alias(&alias)
    {
        return Ok(find_model_or_adapter(app, model.into(), tenant)?.with_alias(alias));
    }
    find_model_or_adapter(app, name, tenant)
}

fn find_model_or_adapter(
    app: &AppState,
    name: String,
    tenant: &str,
) -> Result<ModelEntry, RequestError> {
    let parent = app.adapter_parent(&name, tenant)?;
    let base = parent.as_ref().map_or(name.as_str(), ModelId::as_str);
    let mut scaled_to_zero = app.backend.models_scaled_to_zero().into_iter();
    let entry = match scaled_to_zero.find(|model| model.as_str() == base) {
        Some(model) => ModelEntry::scaled_to_zero(model),
        None => ModelEntry::routable(&app.served_model(base)?.card),
    };
    Ok(entry.with_adapter(parent.map(|_| name)))
}

fn anthropic_model(entry: &ModelEntry) -> Value {
    let id = entry.id();
    json!({
        "type": "model",
        "id": id,
        "display_name": id,
        "created_at": "1970-01-01T00:00:00Z",
        "lifecycle": "active",
        "max_input_tokens": entry.context_length,
    })
}

fn openai_model(entry: &ModelEntry) -> Value {
    // Models have no creation time, but clients require the field.
    let mut model =
        json!({"id": entry.id(), "object": "model", "created": 0, "owned_by": "starling"});

    if entry.adapter.is_some() {
        model["parent"] = entry.model.as_str().into();
    } else if entry.alias.is_some() {
        model["root"] = entry.model.as_str().into();
    }
    if let Some(length) = entry.context_length {
        model["max_model_len"] = length.into();
    }
    model
}
