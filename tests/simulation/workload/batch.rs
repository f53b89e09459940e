//! A batch that runs beside the other clients, and must end with one right result for each line.

use hyper::header::CONTENT_TYPE;
use itertools::Itertools;
use serde_json::{Value, json};

use super::prompt::Prompt;
use crate::cluster::{Cluster, eventually};
use crate::history::{self, Invariant};
use crate::http::{self, HttpError};

const NUM_LINES: usize = 60;
const CHAT: &str = "/v1/chat/completions";

pub(crate) struct Batch<'a> {
    id: String,
    /// Line `n` has the prompt at `n`, modulo their number.
    prompts: &'a [Prompt],
}

async fn call(cluster: &Cluster, request: hyper::Request<String>) -> Result<String, HttpError> {
    let response = cluster.pick_gateway().await.http.send(request).await?;
    Ok(response.into_body())
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

impl<'a> Batch<'a> {
    /// To be called while the cluster is undisturbed.
    pub(crate) async fn submit(cluster: &Cluster, prompts: &'a [Prompt]) -> Self {
        let lines = (0..NUM_LINES).zip(prompts.iter().cycle()).map(|(number, prompt)| {
            let body = json!({
                "model": "simulated",
                "messages": prompt.messages,
                "max_tokens": prompt.max_tokens,
                "temperature": 0,
            });
            json!({"custom_id": number.to_string(), "method": "POST", "url": CHAT, "body": body})
        });
        let part = |name| format!("--~\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n");
        let lines = lines.format("\n");

        let mut upload = http::request("POST", "/v1/files", None);
        let content_type = "multipart/form-data; boundary=\"~\"".parse().unwrap();
        upload.headers_mut().insert(CONTENT_TYPE, content_type);
        *upload.body_mut() = format!(
            "{}batch\r\n{}{lines}\r\n--~--\r\n",
            part("purpose"),
            part("file")
        );
        let file = parse(&call(cluster, upload).await.unwrap());

        let body =
            json!({"input_file_id": file["id"], "endpoint": CHAT, "completion_window": "24h"});
        let batch = call(cluster, http::request("POST", "/v1/batches", Some(body))).await;
        Self {
            id: parse(&batch.unwrap())["id"].as_str().unwrap().to_owned(),
            prompts,
        }
    }

    /// Waits until a checkpoint has some of the lines' results, but not all.
    pub(crate) async fn wait_for_first_results(&self, cluster: &Cluster) {
        eventually(Invariant::BatchLinesHaveOneResult, async || {
            let request = http::request("GET", &format!("/v1/batches/{}", self.id), None);
            let batch = parse(&call(cluster, request).await.unwrap());
            match batch["request_counts"]["completed"].as_u64() {
                Some(count) if (1..NUM_LINES as u64).contains(&count) => Ok(()),
                _ => Err(batch.to_string()),
            }
        })
        .await;
    }

    pub(crate) async fn check_recovery(&self, cluster: &Cluster) {
        eventually(Invariant::BatchLinesHaveOneResult, async || {
            let results = self.read_results(cluster).await?;
            self.check(cluster, &results);
            Ok::<_, String>(())
        })
        .await;
    }

    /// Fails until the batch has completed.
    async fn read_results(&self, cluster: &Cluster) -> Result<Vec<Value>, String> {
        let get = async |path: String| {
            let body = call(cluster, http::request("GET", &path, None)).await;
            body.map_err(|error| error.to_string())
        };
        let batch = parse(&get(format!("/v1/batches/{}", self.id)).await?);
        if batch["status"] != "completed" {
            return Err(batch.to_string());
        }

        let mut results = Vec::new();
        for id in ["output_file_id", "error_file_id"]
            .iter()
            .filter_map(|name| batch[name].as_str())
        {
            results.extend(
                get(format!("/v1/files/{id}/content"))
                    .await?
                    .lines()
                    .map(parse),
            );
        }
        Ok(results)
    }

    fn check(&self, cluster: &Cluster, results: &[Value]) {
        let number = |result: &Value| {
            result["custom_id"]
                .as_str()
                .unwrap()
                .parse::<usize>()
                .unwrap()
        };
        let numbers = results.iter().map(number).sorted().collect_vec();
        if !numbers.iter().copied().eq(0..NUM_LINES) {
            history::violate(Invariant::BatchLinesHaveOneResult, format!("{numbers:?}"));
        }

        let scenario = &cluster.scenario;
        for result in results {
            match result["response"]["body"]["choices"][0]["message"]["content"].as_str() {
                Some(text) => {
                    let prompt = &self.prompts[number(result) % self.prompts.len()];
                    prompt.check_answer(
                        &[text.to_owned()],
                        &cluster.oracle.weights_since(0),
                        &[None],
                        None,
                    );
                    history::count("batch line answered", 1);
                }
                None if scenario.faults.is_empty() && scenario.transfer_fault.is_none() => {
                    history::violate(Invariant::OrdinaryChangesFailNothing, result);
                }
                None => history::count("batch line failed", 1),
            }
        }
    }
}
