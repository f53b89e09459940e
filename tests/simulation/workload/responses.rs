//! Stored responses that are created, read, cancelled and deleted through any gateway.

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use hyper::header::AUTHORIZATION;
use rand::random_bool;
use serde_json::{Value, json};

use super::prompt::Prompt;
use crate::cluster::{Cluster, Member, eventually};
use crate::history::{self, Invariant};
use crate::http::{self, HttpError};
use crate::os;
use crate::scenario::pick;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Get,
    Cancel,
    Delete,
}

/// What clients have been told about one response.
struct Response {
    id: String,
    prompt: Prompt,
    is_background: bool,
    /// The simulated time that the request took.
    created: Range<Duration>,
    final_status: OnceCell<String>,
    may_be_deleted: Cell<bool>,
    is_deleted: Cell<bool>,
}

impl Response {
    fn observe(&self, cluster: &Cluster, document: &Value) {
        let status = document["status"].as_str().unwrap();
        match status {
            "queued" | "in_progress" => return,
            "completed" | "incomplete" => {
                let text = &document["output"][0]["content"][0]["text"];
                self.prompt.check_answer(
                    &[text.as_str().unwrap_or_default().to_owned()],
                    &cluster.oracle.weights_since(0),
                    &[None],
                    None,
                );
            }
            "failed" if self.final_status.get().is_none() => {
                cluster.record_failure("background response", &document["error"]);
            }
            _ => {}
        }

        self.final_status.get_or_init(|| status.to_owned());
        self.check_status(status);
    }

    fn may_be_gone(&self, cluster: &Cluster) -> bool {
        let mut disks = cluster.members.iter().map(|member| &member.machine.disk);
        self.may_be_deleted.get() || disks.any(|disk| disk.may_have_lost(&self.created))
    }

    fn check_status(&self, status: &str) {
        if let Some(first) = self.final_status.get().filter(|first| *first != status) {
            history::violate(
                Invariant::FinalStatusesHold,
                format!("{} was {first}, and is {status}", self.id),
            );
        }
    }

    /// Checks that another tenant can neither read nor change the response.
    async fn check_privacy(&self, gateway: &Member, operation: Operation) {
        let mut request = self.request(operation);
        let key = http::bearer(http::TENANTS[1]);
        request.headers_mut().insert(AUTHORIZATION, key);

        match gateway.http.send(request).await {
            Err(HttpError::Status(404, _)) => history::count("response hidden from a tenant", 1),
            Ok(_) | Err(HttpError::Status(400, _)) => {
                let detail = format!("another tenant's {operation:?} found {}", self.id);
                history::violate(Invariant::TenantsAreIsolated, detail);
            }
            Err(_) => {}
        }
    }

    /// A follow-up is built on the stored input.
    async fn check_input(&self, gateway: &Member) {
        let path = format!("/v1/responses/{}/input_items", self.id);
        if let Ok(items) = gateway.http.send(http::request("GET", &path, None)).await
            && items
                .body()
                .matches(&json!(self.prompt.text).to_string())
                .count()
                != 1
        {
            let detail = format!("{} has the input {}", self.id, items.body());
            history::violate(Invariant::AnswersMatch, detail);
        }
    }

    fn request(&self, operation: Operation) -> hyper::Request<String> {
        let (method, suffix) = match operation {
            Operation::Get => ("GET", ""),
            Operation::Cancel => ("POST", "/cancel"),
            Operation::Delete => ("DELETE", ""),
        };
        http::request(method, &format!("/v1/responses/{}{suffix}", self.id), None)
    }

    /// Returns whether the response exists.
    async fn apply(
        &self,
        cluster: &Cluster,
        gateway: &Member,
        operation: Operation,
    ) -> Result<bool, HttpError> {
        // Only what was acknowledged before the request began binds its answer.
        let was_deleted = self.is_deleted.get();
        let was_final = self.final_status.get().is_some();

        if operation == Operation::Delete {
            self.may_be_deleted.set(true);
        }
        let request = self.request(operation);
        let target = format!("{} on {}", self.id, gateway.machine.name);

        let document: Value = match gateway.http.send(request).await {
            Ok(response) => serde_json::from_str(response.body()).unwrap(),
            Err(HttpError::Status(404, _)) => {
                if !self.may_be_gone(cluster) {
                    cluster.record_failure("response lookup", target);
                }
                return Ok(false);
            }
            // The response has ended.
            Err(HttpError::Status(400, _)) if operation == Operation::Cancel => return Ok(true),
            Err(error) => return Err(error),
        };
        history::record(
            &format!("response {operation:?}"),
            format!("{target}: {}", document["status"]),
        );

        if operation == Operation::Delete {
            self.is_deleted.set(true);
            return Ok(false);
        }
        if was_deleted {
            history::violate(Invariant::DeletionsHold, target);
        }
        if was_final {
            self.check_status(document["status"].as_str().unwrap());
        }
        self.observe(cluster, &document);
        Ok(true)
    }
}

#[derive(Default)]
pub(crate) struct Responses(RefCell<Vec<Rc<Response>>>);

impl Responses {
    pub(crate) async fn create_one(&self, cluster: &Cluster, prompts: &[Prompt]) {
        let prompt = pick(prompts);
        let is_background = random_bool(0.6);
        let body = json!({
            "model": "simulated",
            "input": prompt.text,
            "max_output_tokens": prompt.max_tokens,
            "temperature": 0,
            "background": is_background,
        });

        let gateway = cluster.pick_gateway().await;
        let name = &gateway.machine.name;
        let request = http::request("POST", "/v1/responses", Some(body));
        let started = os::elapsed();
        let document: Value = match gateway.http.send(request).await {
            Ok(response) => serde_json::from_str(response.body()).unwrap(),
            Err(error) => {
                return cluster.record_failure("response Create", format!("{name}: {error}"));
            }
        };

        if document["store"] != true {
            return cluster.record_failure("response Store", name);
        }

        let response = Response {
            id: document["id"].as_str().unwrap().to_owned(),
            prompt,
            is_background,
            created: started..os::elapsed(),
            final_status: OnceCell::new(),
            may_be_deleted: Cell::new(false),
            is_deleted: Cell::new(false),
        };
        history::record(
            "response Create",
            format!("{} on {name}: {}", response.id, document["status"]),
        );
        response.observe(cluster, &document);
        self.0.borrow_mut().push(Rc::new(response));
    }

    pub(crate) async fn use_one(&self, cluster: &Cluster) {
        // The latest is the most likely to be running.
        let Some(latest) = self.0.borrow().last().cloned() else {
            return;
        };
        let response = if random_bool(0.3) {
            latest
        } else {
            pick(&self.0.borrow())
        };
        let operation = match rand::random_range(0..10) {
            0 | 1 => Operation::Delete,
            2 | 3 if response.is_background => Operation::Cancel,
            _ => Operation::Get,
        };

        let send = async |operation| {
            let gateway = cluster.pick_gateway().await;
            if let Err(error) = response.apply(cluster, gateway, operation).await {
                let detail = format!("{} on {}: {error}", response.id, gateway.machine.name);
                cluster.record_failure(&format!("response {operation:?}"), detail);
            }
        };

        if cluster.scenario.has_tenants && random_bool(0.3) {
            let gateway = cluster.pick_gateway().await;
            return response.check_privacy(gateway, operation).await;
        }

        if random_bool(0.1) {
            return response.check_input(cluster.pick_gateway().await).await;
        }

        send(operation).await;
        if operation != Operation::Get {
            join_all([Operation::Get; 3].map(send)).await;
        }
    }

    /// Waits until every gateway reports every response as ended, or as missing where the
    /// history allows that.
    pub(crate) async fn check_recovery(&self, cluster: &Cluster) {
        let responses = self.0.take();
        let pairs = itertools::iproduct!(&responses, cluster.with_role("gateway"));
        let checks = pairs.map(|(response, gateway)| {
            eventually(Invariant::StoredResponsesHold, async move || match response
                .apply(cluster, gateway, Operation::Get)
                .await
            {
                Ok(true) if response.final_status.get().is_none() => {
                    Err(format!("{} does not end", response.id))
                }
                Ok(false) if !response.may_be_gone(cluster) => {
                    Err(format!("{} is lost", response.id))
                }
                Ok(_) => Ok(()),
                Err(error) => Err(format!("{}: {error}", response.id)),
            })
        });
        join_all(checks).await;
    }
}
