//! The vLLM or SGLang server beside a worker node, which is a process of its own.
//!
//! The node attaches to it over Unix sockets, as in production. The server outlives the node, and
//! the node the server.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use starling::config::Key;
use starling_engine::simulated::byte_to_token;
use starling_fake_server::{FakeServer, ServerOptions, files};
use tokio::time::{Instant, sleep};

use crate::history::{self, Invariant};
use crate::os::{self, Machine, Process};
use crate::scenario::{NUM_WEIGHTS, Scenario, ServerSpec};

/// The length of `<|im_start|>assistant`.
const HEADER_TOKENS: usize = 10;

pub(crate) fn model_path(directory: &Path, weights: u32) -> PathBuf {
    directory.join(format!("model-{weights}"))
}

/// Writes the checkpoints among which rollouts and reloads move.
pub(crate) fn write_models(directory: &Path) {
    for weights in 0..NUM_WEIGHTS {
        files::write_model(&model_path(directory, weights), weights, false);
    }
}

pub(crate) struct Server {
    spec: ServerSpec,
    directory: PathBuf,
    options: ServerOptions,
    run: RefCell<Option<(Rc<Process>, FakeServer)>>,
    /// No process starts before this time.
    down_until: Cell<Instant>,
}

impl Server {
    /// Returns `None` if the scenario's engines run in the nodes.
    pub(crate) fn new(
        scenario: &Scenario,
        directory: &Path,
        machine: &Machine,
        num_ranks: u16,
    ) -> Option<Self> {
        let spec = scenario.server?;
        let options = ServerOptions {
            dialect: spec.dialect,
            model: model_path(directory, 0),
            socket_prefix: directory.join(&machine.name).display().to_string(),
            num_ranks: num_ranks.into(),
            max_num_seqs: spec.max_num_seqs,
            timing: scenario.timing,
            has_connector: spec.has_connector,
            stream_lag: spec.stream_lag,
            replay_capacity: spec.replay_capacity.unwrap_or(0),
        };

        Some(Self {
            spec,
            directory: directory.to_owned(),
            options,
            run: RefCell::default(),
            down_until: Cell::new(Instant::now()),
        })
    }

    /// Returns the flags that attach a node to the server.
    pub(crate) fn node_flags(&self) -> Vec<(Key, String)> {
        let options = &self.options;
        let url = |scheme, path: PathBuf| format!("{scheme}://{}", path.display());
        let mut flags = vec![
            (Key::engine, options.dialect.name().to_owned()),
            (Key::engine_url, url("unix", options.http_socket())),
            (
                Key::kv_events_endpoint,
                url("ipc", options.events_socket(0)),
            ),
        ];

        if self.spec.replay_capacity.is_some() {
            let endpoint = url("ipc", options.replay_socket(0));
            flags.push((Key::kv_events_replay_endpoint, endpoint));
        }
        if options.has_connector {
            let path = options.connector_socket(0).display().to_string();
            flags.push((Key::kv_connector_socket, path));
        }
        flags
    }

    /// Returns where the node may listen for the ranks' connectors.
    pub(crate) fn connector_sockets(&self) -> Vec<PathBuf> {
        let ranks = 0..self.options.num_ranks;
        ranks
            .map(|rank| self.options.connector_socket(rank))
            .collect()
    }

    /// Returns the running process, and the handle that controls it.
    pub(crate) fn current(&self) -> Option<(Rc<Process>, FakeServer)> {
        let run = self.run.borrow().clone();
        run.filter(|(process, _)| !process.has_exited())
    }

    /// Starts a process with `weights`, unless one runs or must not yet.
    pub(crate) fn keep_running(&self, machine: &Rc<Machine>, weights: u32) {
        if self.current().is_some() || Instant::now() < self.down_until.get() {
            return;
        }

        let server = FakeServer::new(ServerOptions {
            model: model_path(&self.directory, weights),
            ..self.options.clone()
        });
        let process = os::spawn(machine, server.clone().run());
        self.run.replace(Some((process, server)));
    }

    /// Kills the server, and lets it restart after `downtime`.
    pub(crate) async fn crash(&self, downtime: Duration) {
        self.down_until.set(Instant::now() + downtime);
        if let Some((process, _)) = self.run.take() {
            process.kill();
        }
        sleep(downtime).await;
    }

    /// Penalties do not change the simulated output, so this checks what would change a real one:
    /// earlier output that the server takes for prompt.
    pub(crate) fn check_penalized_requests(&self) {
        let requests = self.current().map(|(_, server)| server.requests());
        for body in requests.into_iter().flatten().map(|request| request.body) {
            let params = body.get("sampling_params").unwrap_or(&body);
            if params["presence_penalty"].as_f64().unwrap_or(0.0) == 0.0 {
                continue;
            }

            let tokens = body.get("input_ids").unwrap_or(&body["prompt"]);
            let tokens = tokens.as_array().unwrap();
            let resume = &body["kv_transfer_params"]["starling_resume"];
            let num_resumed = resume["num_tokens"].as_u64().unwrap_or(0) as usize;

            // An answer has no line break. A remote prefill omits the one that precedes it.
            let last_line = tokens[..tokens.len() - num_resumed]
                .rsplit(|token| *token == byte_to_token(b'\n'))
                .next();
            if !matches!(last_line.unwrap().len(), 0 | HEADER_TOKENS) {
                let detail = format!("a request with penalties has output in its prompt: {body}");
                history::violate(Invariant::AnswersMatch, detail);
            }
        }
    }

    /// Loads other weights, as a trainer does that bypasses the node.
    pub(crate) async fn reload(&self, weights: u32) {
        if let Some((_, server)) = self.current() {
            server.reload(model_path(&self.directory, weights)).await;
        }
    }
}
