//! Chat completions with shared prefixes, sessions and cancellations.

use futures::future::join_all;
use rand::distr::{Alphanumeric, SampleString};
use rand::{random_bool, random_range};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::{Cluster, Member, eventually};
use crate::history::{self, Invariant};
use crate::http::{self, HttpError};
use crate::scenario::{pick, random_ms};

const NUM_PROMPTS: usize = 6;

#[derive(Clone)]
pub(crate) struct Prompt {
    pub(crate) text: String,
    pub(crate) max_tokens: u32,
    /// The answer of the undisturbed cluster, computed without a cache.
    answer: String,
}

impl Prompt {
    pub(crate) fn check_answer(&self, answer: &str) {
        if answer != self.answer {
            history::violate(
                Invariant::AnswersMatch,
                format!("expected {:?}, got {answer:?}", self.answer),
            );
        }
    }

    fn body(&self) -> Value {
        json!({
            "model": "simulated",
            "messages": [{"role": "user", "content": self.text}],
            "max_tokens": self.max_tokens,
            "temperature": 0,
        })
    }
}

pub(crate) async fn draw_prompts(cluster: &Cluster) -> Vec<Prompt> {
    let random_text = |len| Alphanumeric.sample_string(&mut rand::rng(), len);
    let prefixes = [0, 300, 400].map(random_text);

    let prompts = (0..NUM_PROMPTS).map(async |index| {
        let mut prompt = Prompt {
            text: pick(&prefixes) + random_text(random_range(1..60)).as_str(),
            max_tokens: random_range(16..40),
            answer: String::new(),
        };
        let mut body = prompt.body();
        body["cache_salt"] = json!(format!("undisturbed-{index}"));

        let answers = complete(cluster.pick_gateway().await, body, None).await;
        prompt.answer = answers.unwrap().remove(0);
        assert!(!prompt.answer.is_empty());
        prompt
    });
    join_all(prompts).await
}

pub(crate) async fn send_one(cluster: &Cluster, prompts: &[Prompt]) {
    let prompt = pick(prompts);
    let mut body = prompt.body();
    body["stream"] = json!(random_bool(0.7));
    body["n"] = json!(pick(&[1, 1, 1, 2]));
    // A salt makes the prompt new to the caches, which fills them until they evict.
    if random_bool(0.3) {
        body["cache_salt"] = json!(rand::random::<u32>().to_string());
    }
    let session = random_bool(0.3).then(|| ("x-session-id", pick(&["a", "b", "c"])));

    let gateway = cluster.pick_gateway().await;
    let name = &gateway.machine.name;
    let answers = complete(gateway, body, session);
    let outcome = if random_bool(0.15) {
        timeout(random_ms(0..2_000), answers).await
    } else {
        Ok(answers.await)
    };

    match outcome {
        Ok(Ok(answers)) => {
            history::record("chat completed", name);
            answers
                .iter()
                .for_each(|answer| prompt.check_answer(answer));
        }
        Ok(Err(error)) => cluster.record_failure("chat", format!("{name}: {error}")),
        Err(_) => history::record("chat cancelled", name),
    }
}

/// Waits until every gateway answers.
pub(crate) async fn check_recovery(cluster: &Cluster, prompts: &[Prompt]) {
    let checks = cluster.with_role("gateway").into_iter().map(|gateway| {
        eventually(Invariant::ServiceReturns, async || {
            let prompt = pick(prompts);
            let answers = complete(gateway, prompt.body(), None).await;
            answers.map(|answers| prompt.check_answer(&answers[0]))
        })
    });
    join_all(checks).await;
}

/// Returns the text of each choice.
async fn complete(
    gateway: &Member,
    body: Value,
    header: Option<(&'static str, &str)>,
) -> Result<Vec<String>, HttpError> {
    let is_stream = body["stream"] == true;
    let mut answers = vec![String::new(); body["n"].as_u64().unwrap_or(1) as usize];

    let mut request = http::request("POST", "/v1/chat/completions", Some(body));
    if let Some((name, value)) = header {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let response = http::send(gateway.http(), request).await?;

    let (documents, field) = if is_stream {
        let events = response
            .lines()
            .filter_map(|line| line.strip_prefix("data: "));
        (events.filter(|event| *event != "[DONE]").collect(), "delta")
    } else {
        (vec![response.as_str()], "message")
    };
    for document in documents {
        let document: Value = serde_json::from_str(document).unwrap();
        let Some(choices) = document["choices"].as_array() else {
            return Err(HttpError::Stream(document.to_string()));
        };
        for choice in choices {
            let index = choice["index"].as_u64().unwrap() as usize;
            answers[index] += choice[field]["content"].as_str().unwrap_or_default();
        }
    }
    Ok(answers)
}
