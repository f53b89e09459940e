//! `POST /v1/completions`.

use starling_ids::TokenId;
use starling_protocol::model::ModelCard;

use crate::admission::Ticket;
use crate::state::App;
use super::dispatch::ApiRequest;
use crate::error::Fault;
use crate::metrics::Route;
use crate::openai::json_writer;
use crate::openai::request::CompletionRequest;
use crate::openai::request::PromptInput;
use crate::openai::response::Shape;
use crate::openai::generate_spec;
use crate::openai::generate_spec::PromptOrigin;
use crate::openai::validate::ValidateError;
use crate::preprocess::EncodeOptions;
use crate::preprocess::PromptModel;
use crate::generation::response::PreprocessedRequest;
use crate::postprocess::MessageRules;
use crate::state::version_affinity::ConversationKey;

const ORIGIN: PromptOrigin = PromptOrigin { param: "prompt" };

impl ApiRequest for CompletionRequest {
    const ROUTE: Route = Route::Completions;

    fn conversation_key(&self, tenant: &str) -> ConversationKey {
        ConversationKey::from_prompt((tenant, &self.params.model), &self.prompts)
    }

    async fn preprocess(self, app: &App, ticket: &mut Ticket, card: ModelCard) -> Result<PreprocessedRequest, Fault> {
        let bytes = ticket.body_bytes();
        let Self { prompts, echo, mut params } = self;
        let model = app.models.get(&*app.backend, &card).await?;
        params.drawing = params.drawing.or(model.drawing());
        let tokenizing = model.clone();
        let options =
            EncodeOptions { context_length: card.context_length as usize, cache_salt: params.cache_salt.clone() };
        let echo_max = echo.then_some(app.config.limits.body_size_max);
        let job = move || tokenize(&tokenizing, prompts, &options, echo_max);
        let Tokenized { prompts, echo } = app.pool.run(ticket.tenant(), bytes, job).await??;
        // Every choice holds a copy of its echoed prompt, and the response holds another.
        let echoes = echo.iter().map(|text| params.choices as usize * (text.len() + json_writer::escaped_len(text)));
        ticket.set_memory(prompts.iter().map(|ids| params.generation_bytes(ids.len())).chain(echoes).sum())?;
        let seed = rand::random::<u64>();
        let spec = |(index, prompt)| {
            // Each prompt gets a distinct sampling seed. A client-provided seed overrides it for every prompt.
            generate_spec::spec(&params, &card, prompt, ORIGIN, seed.wrapping_add(index as u64 * u64::from(params.choices)))
        };
        let specs = prompts.into_iter().enumerate().map(spec).collect::<Result<_, _>>()?;
        let message = MessageRules::default();
        Ok(PreprocessedRequest { card, model, params, specs, origin: ORIGIN, shape: Shape::Text, message, echo })
    }
}

#[derive(Default)]
struct Tokenized {
    prompts: Vec<Vec<TokenId>>,
    /// The text of each prompt; empty without `echo`.
    echo: Vec<String>,
}

/// Tokenizes a batch, stopping at the first prompt that exceeds the context length.
///
/// `echo_max` enables echo and bounds its total size, since token ids can decode to far more text than the body held.
fn tokenize(
    model: &PromptModel,
    prompts: Vec<PromptInput>,
    options: &EncodeOptions,
    echo_max: Option<usize>,
) -> Result<Tokenized, Fault> {
    let context = options.context_length;
    let mut batch = Tokenized::default();
    let mut echo_bytes = 0;
    for prompt in prompts {
        let (ids, text) = match prompt {
            PromptInput::Text(text) => (model.completion(&text, options)?, Some(text)),
            PromptInput::Tokens(ids) => (ids, None),
        };
        if ids.len() >= context {
            return Err(ValidateError::Context { param: ORIGIN.param, prompt: ids.len(), context }.into());
        }
        if let Some(max) = echo_max {
            let text = text.map_or_else(|| model.text(&ids), Ok)?;
            echo_bytes += text.len();
            if echo_bytes > max {
                let rule = format!("may repeat at most {max} bytes (--max-body-size); send fewer prompts");
                return Err(ValidateError::value("echo", rule).into());
            }
            batch.echo.push(text);
        }
        batch.prompts.push(ids);
    }
    Ok(batch)
}
