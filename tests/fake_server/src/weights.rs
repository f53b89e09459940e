//! The weights and adapters of a server, and its connector's report on them. Follows
//! `starling/connector/state.py`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::files::read_weights;
use crate::options::STATIC_ADAPTER;

const DEFAULT_VERSION: &str = "default";
const UNKNOWN_TAG: &str = "starling-0-1";

pub(crate) struct Weights {
    pub(crate) number: u32,
    pub(crate) has_changed: bool,
    /// The checkpoint that was loaded last.
    pub(crate) path: PathBuf,
    pub(crate) version: String,
    /// The seconds that the last update took.
    pub(crate) load_secs: Option<f64>,
    /// The adapters that requests can name, with their paths.
    pub(crate) listed_adapters: BTreeMap<String, String>,
    /// The engine keeps an unloaded adapter for the requests that use it.
    pub(crate) adapters: BTreeMap<String, u32>,
    pub(crate) report: Value,
    /// The serial of the report with which the weights last changed.
    weights_serial: u64,
    is_tagged: bool,
}

impl Weights {
    pub(crate) fn new(path: &Path) -> Self {
        let model = json!({
            "epoch": 0,
            "is_updating": false,
            "source": describe_source(path),
            "version": null,
            "configuration": null,
        });
        Self {
            number: read_weights(&path.join("model.safetensors")).unwrap(),
            has_changed: false,
            path: path.to_owned(),
            version: DEFAULT_VERSION.to_owned(),
            load_secs: None,
            listed_adapters: [(STATIC_ADAPTER.to_owned(), "org/adapter".to_owned())].into(),
            adapters: BTreeMap::new(),
            report: json!({"serial": 0, "model": model, "adapters": {}}),
            weights_serial: 0,
            is_tagged: false,
        }
    }

    pub(crate) fn serial(&self) -> u64 {
        self.report["serial"].as_u64().unwrap()
    }

    /// Returns whether a request runs on the weights that the report `serial` described.
    pub(crate) fn is_current(&self, serial: u64, adapter: Option<&str>) -> bool {
        let load = adapter.and_then(|name| self.report["adapters"][name]["serial"].as_u64());
        serial >= self.weights_serial.max(load.unwrap_or(0))
    }

    pub(crate) fn begin_update(&mut self) {
        self.has_changed = true;
        self.weights_serial = self.advance_serial();

        let model = &mut self.report["model"];
        model["epoch"] = json!(rand::random::<u64>() >> 1);
        model["is_updating"] = json!(true);
        model["source"] = Value::Null;
        model["version"] = json!(self.is_tagged.then_some(UNKNOWN_TAG));
    }

    /// `checkpoint` is set if all weights come from it.
    pub(crate) fn finish_update(&mut self, number: u32, checkpoint: Option<&Path>) {
        self.advance_serial();
        self.number = number;
        if let Some(path) = checkpoint {
            path.clone_into(&mut self.path);
        }

        let model = &mut self.report["model"];
        model["is_updating"] = json!(false);
        model["source"] = json!(checkpoint.map(describe_source));
    }

    pub(crate) fn declare_version(&mut self, version: String) {
        let is_rollback = version == DEFAULT_VERSION && self.version == UNKNOWN_TAG;
        if is_rollback || version.starts_with("starling-") {
            self.is_tagged = !is_rollback;
            self.weights_serial = self.advance_serial();
            self.report["model"]["version"] = json!(self.is_tagged.then_some(&version));
        }
        self.version = version;
    }

    pub(crate) fn add_adapter(&mut self, name: String, path: String, number: u32) {
        let serial = self.advance_serial();
        let load = &mut self.report["adapters"][&name];
        *load = json!({
            "serial": serial,
            "is_replacement": !load.is_null(),
            "files": {"path": path, "stats": {}},
        });

        self.adapters.insert(name.clone(), number);
        self.listed_adapters.insert(name, path);
    }

    fn advance_serial(&mut self) -> u64 {
        self.report["serial"] = json!(self.serial() + 1);
        self.serial()
    }
}

fn describe_source(path: &Path) -> Value {
    json!({"files": {"path": path, "stats": {}}})
}
