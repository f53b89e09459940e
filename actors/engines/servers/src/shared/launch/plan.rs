//! A launch plan, and the steps that most kinds of server share.

use serde_json::Value;

use super::command::{EngineCommand, LOOPBACK};
use super::error::PlanError;
use super::group::GroupPlan;
use super::settings::LaunchSetting::{
    self, ChatTemplate, EngineApiKeyFile, EngineUrl, KvConnectorSocket, Model, Tokenizer,
};
use super::settings::LaunchSettings;

const EMPTY_KEY_WARNING: &str = "the engine's API key is empty, so any program that reaches its TCP port can bypass the gateway; remove the empty key from the engine's command or config file";

/// Name of the engine's socket in the runtime directory. llama.cpp requires the extension.
pub const HTTP_SOCKET: &str = "http.sock";
/// With these flags, an engine needs a TCP port or the node a URL that has a host.
const TCP_FLAGS: &[&str] = &["port", "ssl-certfile", "ssl-cert-file", "api-prefix"];

/// The warning about an engine whose prefix cache is off.
pub const PREFIX_CACHE_OFF: &str = "the engine's prefix cache is off, so every prompt is recomputed; give vLLM --enable-prefix-caching, or remove SGLang's --disable-radix-cache";

/// Local resources reserved for the engine.
pub struct LaunchResources<'a> {
    /// Private directory for sockets and files.
    pub runtime_dir: &'a str,
    /// The port to use if the engine needs one and the command sets none.
    pub free_port: u16,
    /// Random, for an engine that needs a key.
    pub secret: u128,
    /// Whether to load Starling's KV connector.
    pub connector: bool,
    /// The value of `--kv-host-size`.
    pub host_bytes: u64,
    /// The free space in `/dev/shm`.
    pub shared_memory_bytes: u64,
    /// The [optional flag](crate::OptionalFlag), if the installed release supports it.
    pub optional_flag: Option<&'static str>,
    /// Whether the [guard's probe](crate::ServerCommand::guard_probe) has succeeded.
    pub has_guard: bool,
}

/// How to start an engine and connect to it. Not `Debug`, because it may contain API keys.
#[derive(Default)]
pub struct LaunchPlan {
    /// The user's command, in which only the path of a configuration file may have changed.
    pub argv: Vec<String>,
    /// Arguments to append. They contain no secrets.
    pub added_args: Vec<String>,
    /// Variables to add to the engine's environment.
    pub env: Vec<(&'static str, String)>,
    /// Variables that default to the node's address, at which other engines reach this one.
    pub address_variables: Vec<&'static str>,
    /// Whether the command lets a recent release be the codec of requests with token IDs.
    pub has_token_routes: bool,
    /// Whether the engine is expected to render chats, even if it parses no tokens.
    pub has_render_route: bool,
    /// The paths and contents of the files to create in the runtime directory.
    pub files: Vec<(String, String)>,
    /// The node's settings, completed from the command.
    pub settings: LaunchSettings,
    /// See [`crate::ServerOptions::launch_settings`].
    pub model_settings: Value,
    /// The engine's HTTP address, as `HOST:PORT`. `None` if it listens on [`HTTP_SOCKET`].
    pub address: Option<String>,
    /// The key that the node sends, unless the user has put it in a file.
    pub api_key: Option<String>,
    /// Whether the user has given the engine an API key: in its command, environment or config file.
    pub has_user_api_key: bool,
    /// The features that the command rules out, each with its remedy.
    pub warnings: Vec<&'static str>,
    /// Set if the engine spans machines.
    pub group: Option<GroupPlan>,
}

impl LaunchPlan {
    /// Returns a setting's value unless it is the default.
    pub(crate) fn get(&self, setting: LaunchSetting) -> Option<&str> {
        self.settings.get(&setting).map(String::as_str)
    }

    pub(crate) fn set_default(&mut self, setting: LaunchSetting, value: impl ToString) {
        self.settings.entry(setting).or_insert(value.to_string());
    }

    pub(crate) fn add_flag(&mut self, name: &str, value: impl ToString) {
        self.added_args
            .extend([format!("--{name}"), value.to_string()]);
    }

    /// Adds a flag without a value, unless the user has turned it on or off.
    pub(crate) fn enable(&mut self, command: &EngineCommand, name: &str) {
        if command.flags.switch(name).is_none() {
            self.added_args.push(format!("--{name}"));
        }
    }

    /// Creates a file in the runtime directory, and returns its path.
    pub(crate) fn add_file(
        &mut self,
        resources: &LaunchResources<'_>,
        name: &str,
        text: String,
    ) -> String {
        let path = format!("{}/{name}", resources.runtime_dir);
        self.files.push((path.clone(), text));
        path
    }

    /// Makes the engine serve HTTP on a Unix socket in the private runtime directory, if it has a
    /// `socket_flag` and the command does not ask for TCP.
    pub(crate) fn listen(
        &mut self,
        command: &EngineCommand,
        resources: &LaunchResources<'_>,
        socket_flag: Option<&str>,
    ) -> Result<(), PlanError> {
        let flags = &command.flags;
        if !flags.contains("port") && self.get(EngineUrl).is_some() {
            return Err(PlanError::DerivedSetting(EngineUrl, "port"));
        }

        if command.is_confined {
            self.add_flag("host", LOOPBACK);
            self.warnings.push("the engine has routes that no API key guards, so it does not listen on every interface as its --host asks; clients use the node's --http, and one interface's IP address in --host opens the engine itself");
        }

        let needs_tcp = TCP_FLAGS.iter().any(|flag| flags.contains(flag));
        if let Some(flag) = socket_flag.filter(|_| !needs_tcp) {
            let path = format!("{}/{HTTP_SOCKET}", resources.runtime_dir);
            self.set_default(EngineUrl, format!("unix://{path}"));
            self.add_flag(flag, path);
            return Ok(());
        }

        let host = flags.value(&["host"]).unwrap_or_else(|| {
            self.add_flag("host", LOOPBACK);
            LOOPBACK
        });

        let port = match flags.value(&["port"]).map(str::parse::<u16>) {
            Some(Ok(port @ 1..)) => port,
            Some(_) => return Err(PlanError::InvalidPort),
            None => {
                self.add_flag("port", resources.free_port);
                resources.free_port
            }
        };

        let address = format!("{}:{port}", connect_host(host));
        let certificate = flags.value(&["ssl-certfile", "ssl-cert-file"]);
        let scheme = certificate.map_or("http", |_| "https");
        let prefix = flags.value(&["api-prefix"]).unwrap_or_default();
        self.set_default(EngineUrl, format!("{scheme}://{address}{prefix}"));
        self.address = Some(address);
        Ok(())
    }

    /// Gives the node the API key in the engine's command. Returns a new key if the engine listens
    /// on TCP and has none. An empty key is kept, with a warning.
    pub(crate) fn adopt_api_key(
        &mut self,
        command: &EngineCommand,
        resources: &LaunchResources<'_>,
    ) -> Option<String> {
        let key = command.flags.value(&["api-key"]);
        let path = command.flags.value(&["api-key-file"]);
        match (key, path) {
            (Some(key), _) => self.api_key = Some(key.to_owned()),
            (None, Some(path)) => self.set_default(EngineApiKeyFile, path),
            // An empty key disables authentication, and would override a generated one.
            (None, None) if command.flags.contains("api-key") => {
                if self.address.is_some() {
                    self.warnings.push(EMPTY_KEY_WARNING);
                }
                return None;
            }
            (None, None) => {}
        }
        self.has_user_api_key = key.or(path).is_some();

        let is_open = self.address.is_some() && !self.has_api_key();
        is_open.then(|| format!("{:032x}", resources.secret))
    }

    /// Passes `key` to the engine in `variable`, because every user can read a command line.
    pub(crate) fn set_api_key(&mut self, variable: &'static str, key: &str) {
        self.env.push((variable, key.to_owned()));
        self.api_key = Some(key.to_owned());
    }

    /// Warns if the engine listens on TCP without a key, unless an empty key has been reported.
    pub(crate) fn report_open_port(&mut self) {
        let is_open = self.address.is_some() && !self.has_api_key();
        if is_open && !self.warnings.contains(&EMPTY_KEY_WARNING) {
            self.warnings.push("any program that reaches the engine's TCP port can bypass the gateway, because the node cannot give this engine an API key; run it in a container or on a host of its own");
        }
    }

    fn has_api_key(&self) -> bool {
        self.api_key.is_some() || self.get(EngineApiKeyFile).is_some()
    }

    /// Copies what gateways need to build prompts, and what engines do not report over HTTP.
    pub(crate) fn copy_model_flags(&mut self, command: &EngineCommand) {
        let flags = &command.flags;
        let pin = |name: &str, flag| {
            let revision = flags
                .value(&[flag])
                .filter(|_| !name.starts_with(['/', '.']))?;
            Some(format!("{name}@{revision}"))
        };

        if let Some(model) = command.model().and_then(|model| pin(model, "revision")) {
            self.set_default(Model, model);
        }
        if let Some(tokenizer) = flags.value(&["tokenizer", "tokenizer-path"]) {
            let pinned = pin(tokenizer, "tokenizer-revision");
            self.set_default(Tokenizer, pinned.as_deref().unwrap_or(tokenizer));
        }
    }

    /// Copies a chat template that is Jinja. The flag may also name a built-in format.
    pub(crate) fn copy_jinja_template(&mut self, command: &EngineCommand) {
        let flags = &command.flags;
        let Some(template) = flags.value(&["chat-template", "chat-template-file"]) else {
            return;
        };

        let is_jinja = flags.contains("chat-template-file")
            || template.ends_with(".jinja")
            || template.contains('{');
        if is_jinja {
            self.set_default(ChatTemplate, template);
        } else if self.get(ChatTemplate).is_none() {
            self.warnings.push("the engine's --chat-template is not a Jinja template, so gateways cannot apply it; pass --chat-template FILE before `--`");
        }
    }

    /// Returns the socket on which the node awaits the KV connector.
    pub(crate) fn connector_socket(&mut self, resources: &LaunchResources<'_>) -> String {
        self.set_default(
            KvConnectorSocket,
            format!("{}/connector", resources.runtime_dir),
        );
        self.settings[&KvConnectorSocket].clone()
    }
}

/// Returns the URL host that reaches a local server bound to `host`.
fn connect_host(host: &str) -> String {
    match host.trim_matches(['[', ']']) {
        "0.0.0.0" => "127.0.0.1".to_owned(),
        "::" => "[::1]".to_owned(),
        ipv6 if ipv6.contains(':') => format!("[{ipv6}]"),
        host => host.to_owned(),
    }
}
