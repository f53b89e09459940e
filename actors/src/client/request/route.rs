//! Builds route requests for new and resumed generations.
//!
//! A resumed request is routed as if its output so far were part of the prompt, because the next
//! worker must prefill both and may have either cached.

use std::borrow::Cow;

use starling_ids::RequestId;
use starling_kv::hash::{HashSeed, block_hash, block_hashes};
use starling_protocol::adapters::is_on_demand;
use starling_protocol::constraints::{REVISION_LABEL, RoutingConstraints, WorkerAttributes};
use starling_protocol::generate::{GenerateError, GenerateSpec};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ModelVersion, PYTHON_ARCHITECTURE, VersionedModel};
use starling_protocol::request_kind::RequestKind;
use starling_protocol::routing::RouteRequest;
use twox_hash::XxHash3_64;

use super::fingerprint::{fingerprint, shape};
use crate::catalog::snapshot::Catalog;

/// The model version and block hashing parameters of one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RouteRequestBuilder {
    version: ModelVersion,
    seed: HashSeed,
    block_size: usize,
    is_python: bool,
}

impl RouteRequestBuilder {
    pub(crate) fn new(spec: &GenerateSpec, card: &ModelCard) -> Self {
        Self {
            version: ModelVersion::from_card(card),
            seed: spec.hash_seed(card.hash_seed),
            block_size: (card.block_size as usize).max(1),
            is_python: card.architecture == PYTHON_ARCHITECTURE,
        }
    }

    pub(crate) fn build(self, call: &GenerateCall) -> RouteRequest {
        let spec = &call.spec;
        let hashes = block_hashes(self.seed, &spec.prompt, self.block_size);
        let tail = &spec.prompt[hashes.len() * self.block_size..];
        let kind = RequestKind {
            is_pass_through: spec.codec.is_pass_through(),
            is_python: self.is_python,
            has_sampler_state: !spec.codec.is_pass_through()
                && (spec.structured_output.is_some()
                    || spec.codec.grammar_hash().is_some()
                    || spec.sampling.depends_on_output()),
            is_buffered: call.part.is_buffered,
            has_unshared_adapter: false,
            is_rendering: spec.codec.is_rendering(),
        };

        RouteRequest {
            request: call.request,
            model: VersionedModel {
                name: spec.model.clone(),
                version: self.version,
            },
            fingerprint: fingerprint(spec, hashes.last().copied(), tail),
            hashes,
            prompt_tokens: saturating_u32(spec.prompt.len()),
            max_output_tokens: spec.choices.saturating_mul(spec.stop.max_tokens),
            exclude: Vec::new(),
            failed: Vec::new(),
            migrate_from: None,
            choices: spec.choices,
            session: call.session.clone(),
            allow_queueing: true,
            best_effort: call.part.best_effort,
            is_resumed: false,
            blamed: Vec::new(),
            timeouts: call.timeouts,
            is_preemptible: true,
            is_preempted: false,
            kind,
            shape: shape(spec),
            was_held: false,
            weight: call.weight,
            constraints: RoutingConstraints {
                explain: call.trace.is_some(),
                pass_through: spec.codec.is_pass_through(),
                adapter: spec.adapter.clone(),
                adapter_digest: spec.adapter_digest.clone(),
                ..call.constraints.clone()
            },
        }
    }

    /// Points a request at this builder's weights.
    pub(crate) fn update_weights(self, request: &mut RouteRequest, spec: &GenerateSpec) {
        request.model.version = self.version;
        request
            .constraints
            .adapter_digest
            .clone_from(&spec.adapter_digest);
        // The hashes of a pass-through request are only a routing key.
        if !spec.codec.is_pass_through() {
            request.hashes = block_hashes(self.seed, &spec.prompt, self.block_size);
        }
    }

    /// Extends `request` with the output of the longest unfinished choice.
    pub(crate) fn update_for_resume(self, request: &mut RouteRequest, spec: &GenerateSpec) {
        let unfinished = spec.unfinished_choices().map(|(_, output)| output);
        let longest = unfinished.clone().max_by_key(|output| output.len());
        let Some(output) = longest.filter(|_| !spec.codec.is_pass_through()) else {
            return;
        };
        // Drop the output hashes added by an earlier resume, since a different choice may now be
        // the longest.
        request.hashes.truncate(spec.prompt.len() / self.block_size);
        let rest = &spec.prompt[request.hashes.len() * self.block_size..];
        let tail = [rest, output].concat();
        for block in tail.chunks_exact(self.block_size) {
            let parent = request.hashes.last().copied();
            request.hashes.push(block_hash(self.seed, parent, block));
        }
        request.prompt_tokens = saturating_u32(spec.prompt.len() + output.len());
        request.choices = saturating_u32(unfinished.clone().count());
        let max_tokens = spec.stop.max_tokens as usize;
        let remaining = unfinished.map(|output| max_tokens.saturating_sub(output.len()));
        request.max_output_tokens = saturating_u32(remaining.sum());
    }
}

/// Sets the properties of the request's kind that depend on the model's workers.
pub(crate) fn refine_kind(request: &mut RouteRequest, catalog: &Catalog) {
    let Some(model) = catalog.models.get(&request.model) else {
        return;
    };
    let all = |holds: fn(&WorkerAttributes) -> bool| {
        let mut workers = model.workers.iter();
        workers.all(|worker| holds(&worker.attributes))
    };

    let kind = &mut request.kind;
    kind.has_sampler_state = kind.has_sampler_state && !all(|worker| worker.status.resumes_output);
    kind.has_unshared_adapter = request
        .constraints
        .adapter
        .as_deref()
        .is_some_and(|name| !is_on_demand(name))
        && !all(|worker| worker.labels.contains_key(REVISION_LABEL))
        && all(|worker| worker.status.kv_connector.is_some());
}

/// Restricts `request` to the workers that take media with token IDs. If the model has none, an
/// engine's refusal tells the gateway to stop trying.
pub(crate) fn require_token_media(
    catalog: &Catalog,
    request: &mut RouteRequest,
) -> Result<(), GenerateError> {
    let Some(model) = catalog.models.get(&request.model) else {
        return Ok(());
    };
    let constraints = &mut request.constraints;
    let was_routable = model.has_eligible_worker(constraints);

    let mut decoders = model
        .workers
        .iter()
        .filter(|worker| worker.role.can_decode());
    constraints.token_media = decoders.any(|worker| !worker.status().lacks_token_media);

    if was_routable && !model.has_eligible_worker(constraints) {
        // Without the media `param`, only this request falls back to pass-through.
        return Err(GenerateError::Invalid {
            message: "no eligible worker takes media with token IDs".to_owned(),
            param: None,
        });
    }
    Ok(())
}

/// Returns the key that selects among model versions and adapter digests.
pub(crate) fn selection_key(request: RequestId, tenant: &str, session: Option<&str>) -> u64 {
    match session {
        Some(session) => XxHash3_64::oneshot(session_key(tenant, session).as_bytes()),
        None => request.0 as u64,
    }
}

/// Qualifies a session's name with its tenant, because different tenants may choose the same name.
pub(crate) fn session_key<'a>(tenant: &str, session: &'a str) -> Cow<'a, str> {
    if tenant.is_empty() {
        return session.into();
    }
    [tenant, session].join("\0").into()
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_ids::{ModelId, TokenId};
    use starling_protocol::disagg::WorkerRole;
    use starling_protocol::generate::PartialOutput;

    use super::*;
    use crate::catalog::snapshot::CatalogModel;
    use crate::client::test_harness::{call, catalog_worker};
    use crate::tests::harness::{TestModel, spec};

    fn build_request(spec: &GenerateSpec, builder: RouteRequestBuilder) -> RouteRequest {
        builder.build(&call(spec.clone()))
    }

    #[test]
    fn same_session_name_has_a_different_key_in_each_tenant() {
        assert_ne!(session_key("a", "s"), session_key("b", "s"));
        assert_ne!(session_key("a", "bc"), session_key("ab", "c"));
        assert_ne!(session_key("a", "s"), session_key("", "s"));
    }

    proptest! {
        #[test]
        fn resumed_request_treats_output_as_prompt(
            prompt in prop::collection::vec(0u32..9_000, 1..90),
            chunks in prop::collection::vec(prop::collection::vec(0u32..9_000, 0..40), 1..4),
        ) {
            let card = TestModel::new().card;
            let mut resumed = spec(prompt.clone(), 1_000);
            let builder = RouteRequestBuilder::new(&resumed, &card);
            let mut request = build_request(&resumed, builder);
            resumed.partial_outputs = vec![PartialOutput::default()];
            let mut output: Vec<TokenId> = Vec::new();
            for chunk in chunks {
                output.extend(&chunk);
                resumed.partial_outputs[0].tokens.extend(chunk);
                builder.update_for_resume(&mut request, &resumed);
            }
            let expected = build_request(&spec([prompt, output.clone()].concat(), 1_000 - output.len() as u32), builder);
            prop_assert_eq!(&request, &RouteRequest { fingerprint: request.fingerprint, ..expected });
        }
    }

    #[test]
    fn stream_with_output_is_preemptible_only_if_it_resumes_unchanged() {
        let is_preemptible = |spec: &GenerateSpec, card: &ModelCard| {
            let request = build_request(spec, RouteRequestBuilder::new(spec, card));
            request.kind.is_preemptible_after_output()
        };
        let card = TestModel::new().card;
        let plain = spec(vec![7], 1);
        assert!(is_preemptible(&plain, &card));

        let mut penalized = plain.clone();
        penalized.sampling.presence_penalty = 0.5;
        assert!(!is_preemptible(&penalized, &card));

        let architecture = PYTHON_ARCHITECTURE.to_owned();
        assert!(!is_preemptible(
            &plain,
            &ModelCard {
                architecture,
                ..card
            }
        ));
    }

    /// Returns the capabilities that `spec` lacks on two workers with these attributes.
    fn missing_capabilities(
        spec: &GenerateSpec,
        workers: [&WorkerAttributes; 2],
    ) -> Vec<&'static str> {
        let card = TestModel::new().card;
        let mut request = build_request(spec, RouteRequestBuilder::new(spec, &card));
        let worker = |attributes| catalog_worker(0, WorkerRole::Decode, attributes);

        let model = CatalogModel {
            card,
            bundle: None,
            workers: workers.into_iter().cloned().map(worker).collect(),
        };
        let mut catalog = Catalog::default();
        catalog.models.insert(request.model.clone(), model);

        refine_kind(&mut request, &catalog);
        let missing = request.kind.missing_capabilities();
        missing.into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn one_worker_without_a_connector_rules_out_preemption() {
        let mut spec = spec(vec![7], 1);
        spec.sampling.presence_penalty = 0.5;
        let mut connector = WorkerAttributes::default();
        connector.status.resumes_output = true;

        assert!(missing_capabilities(&spec, [&connector; 2]).is_empty());
        let missing = missing_capabilities(&spec, [&connector, &WorkerAttributes::default()]);
        assert!(missing.contains(&"preemption in mid-stream"));
    }

    #[test]
    fn adapter_without_a_revision_label_lacks_kv_transfer() {
        let mut spec = spec(vec![7], 1);
        let mut unlabeled = WorkerAttributes::default();
        unlabeled.status.kv_connector = Some("write-back".to_owned());
        let mut labeled = unlabeled.clone();
        labeled.labels.insert(REVISION_LABEL.into(), "1".into());
        assert!(missing_capabilities(&spec, [&unlabeled; 2]).is_empty());

        spec.adapter = Some("law".to_owned());
        assert!(missing_capabilities(&spec, [&labeled; 2]).is_empty());
        assert_eq!(
            missing_capabilities(&spec, [&unlabeled; 2]),
            ["migration", "offloading", "disaggregation"]
        );
    }

    #[test]
    fn resumed_request_uses_longest_unfinished_choice() {
        let card = TestModel::new().card;
        let mut resumed = GenerateSpec {
            choices: 3,
            model: ModelId::new("test").expect("name"),
            ..spec(vec![7; 20], 100)
        };
        let builder = RouteRequestBuilder::new(&resumed, &card);
        let mut request = build_request(&resumed, builder);
        assert_eq!(
            (
                request.choices,
                request.max_output_tokens,
                request.hashes.len()
            ),
            (3, 300, 1)
        );

        let output = |len: usize, finished| PartialOutput {
            tokens: vec![9; len],
            finished,
        };
        resumed.partial_outputs = vec![output(90, true), output(13, false), output(2, false)];
        builder.update_for_resume(&mut request, &resumed);
        assert_eq!((request.choices, request.max_output_tokens), (2, 87 + 98));
        assert_eq!((request.prompt_tokens, request.hashes.len()), (33, 2));

        // Another choice becomes the longest, so its hashes replace the previous ones.
        resumed.partial_outputs[1].finished = true;
        resumed.partial_outputs[2].tokens = vec![8; 40];
        builder.update_for_resume(&mut request, &resumed);
        assert_eq!(
            (
                request.prompt_tokens,
                request.hashes.len(),
                request.max_output_tokens
            ),
            (60, 3, 60)
        );
        let expected = build_request(&spec([vec![7; 20], vec![8; 40]].concat(), 60), builder);
        assert_eq!(request.hashes, expected.hashes);
    }
}
