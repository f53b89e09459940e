//! Tests of engine detection and launch planning.

use crate::engine::health::codec_qualification::read_defaults;
use crate::shared::launch::flags;
use crate::shared::launch::settings::LaunchSetting as Key;
use crate::{GroupOptions, LaunchPlan, LaunchResources, PlanError, RankAssignment, ServerCommand};

/// Stands for an interpreter that has Starling's package.
const WITH_PACKAGE: &str = "/starling/bin/vllm";

fn parse(line: &str, engine: Option<&str>) -> Result<ServerCommand, PlanError> {
    ServerCommand::parse(line.split(' ').map(str::to_owned).collect(), engine)
}

fn try_plan(line: &str, yaml: &str, settings: &[(Key, &str)]) -> Result<LaunchPlan, PlanError> {
    plan_in_group(line, yaml, settings, None)
}

fn plan_in_group(
    line: &str,
    yaml: &str,
    settings: &[(Key, &str)],
    group: Option<GroupOptions>,
) -> Result<LaunchPlan, PlanError> {
    let mut command = parse(line, None)?;
    command.add_defaults(yaml, &|_| None).unwrap();
    plan_command(&command, settings, group)
}

fn plan_command(
    command: &ServerCommand,
    settings: &[(Key, &str)],
    group: Option<GroupOptions>,
) -> Result<LaunchPlan, PlanError> {
    let settings = settings.iter().map(|&(key, text)| (key, text.to_owned()));
    let resources = LaunchResources {
        runtime_dir: "/run/s",
        free_port: 9000,
        secret: 7,
        connector: (command.connector_probe())
            .is_some_and(|probe| group.is_none() || probe.has_fallback),
        host_bytes: 1_000,
        shared_memory_bytes: 2_000,
        optional_flag: command.optional_flag().map(|flag| flag.name),
        has_guard: command
            .interpreter()
            .is_some_and(|argv| argv.contains(&WITH_PACKAGE)),
    };
    command.plan(settings.collect(), group, &resources)
}

fn plan(line: &str) -> LaunchPlan {
    try_plan(line, "", &[]).unwrap()
}

#[test]
fn engines_are_detected_behind_wrappers() {
    for (line, engine) in [
        ("/venv/bin/vllm serve a/b", "vllm"),
        ("uv run --with sglang vllm serve a/b", "vllm"),
        (
            "env A=1 python3 -u -m vllm.entrypoints.openai.api_server",
            "vllm",
        ),
        ("conda run -n vllm python -m sglang.launch_server", "sglang"),
        ("sglang serve --model-path a/b", "sglang"),
        ("numactl -m 0 ./llama-server -m vllm.gguf", "llama.cpp"),
        ("trtllm-serve a/b", "trtllm"),
    ] {
        assert_eq!(plan(line).settings[&Key::Engine], engine, "{line}");
    }
    assert!(parse("./serve.sh", Some("vllm")).is_ok());
    assert!(parse("vllm serve a/b", Some("sglang")).is_err());
}

#[test]
fn engine_that_shares_devices_gets_its_sleep_flags_and_stays_on_loopback() {
    let added = |line: &str| {
        let plan = try_plan(line, "", &[(Key::SharedDevices, "/gpu0")]);
        plan.map(|plan| plan.added_args.join(" "))
    };

    assert!(
        added("vllm serve a/b")
            .unwrap()
            .contains("--enable-sleep-mode")
    );
    assert!(
        !added("vllm serve a/b --no-enable-sleep-mode")
            .unwrap()
            .contains("sleep")
    );
    assert!(
        added("sglang serve")
            .unwrap()
            .contains("--enable-memory-saver --enable-weights-cpu-backup")
    );
    for line in ["vllm serve a/b --host 10.0.0.1", "llama-server"] {
        assert!(matches!(added(line), Err(PlanError::SharingUnsupported)));
    }
}

#[test]
fn added_flags_match_the_node_settings() {
    let plan = plan("vllm serve a/b");
    let added = flags::EngineFlags::parse(&plan.added_args);
    let setting = |key: Key| plan.settings[&key].as_str();
    assert_eq!(plan.added_args[..2], ["--uds", "/run/s/http.sock"]);
    assert_eq!(setting(Key::EngineUrl), "unix:///run/s/http.sock");
    assert!(added.contains("enable-prompt-tokens-details"));
    let events = added.object("kv-events-config");
    assert_eq!(events["endpoint"], setting(Key::KvEventsEndpoint));
    assert_eq!(
        events["replay_endpoint"],
        setting(Key::KvEventsReplayEndpoint)
    );
    let connector = &added.object("kv-transfer-config")["kv_connector_extra_config"];
    assert_eq!(connector["socket"], setting(Key::KvConnectorSocket));
}

#[test]
fn user_flags_are_read_in_any_spelling_and_never_overridden() {
    let plan = plan(
        "vllm serve a/b --host ::1 --port 1 --port=8001 --no-enable_prompt_tokens_details \
         --kv_events_config.enable_kv_cache_events true --kv-events-config.endpoint=ipc://events \
         --kv-transfer-config={} --max_num_seqs 8 --revision v1 --no-enable-scale-out",
    );
    assert!(plan.added_args.is_empty());
    assert_eq!(plan.address.unwrap(), "[::1]:8001");
    assert_eq!(plan.settings[&Key::KvEventsEndpoint], "ipc://events");
    assert_eq!(plan.model_settings["max_num_seqs"], "8");
    assert_eq!(plan.settings[&Key::Model], "a/b@v1");
    assert!(!plan.settings.contains_key(&Key::KvConnectorSocket));
}

#[test]
fn engine_config_file_is_not_overridden() {
    let yaml = "host: '10.0.0.1' # private\nport: 1\napi_key:\n  - one\n  - two\n\
                kv-events-config:\n  enable_kv_cache_events: true\n  endpoint: ipc://events\nkv-offloading-size: 4\n";
    let plan = try_plan("vllm serve --config c.yaml --port 2", yaml, &[]).unwrap();
    assert_eq!(
        plan.added_args,
        ["--enable-prompt-tokens-details", "--enable-scale-out"]
    );
    assert_eq!(plan.address.unwrap(), "10.0.0.1:2");
    assert_eq!(plan.api_key.as_deref(), Some("one"));
    assert_eq!(plan.settings[&Key::KvEventsEndpoint], "ipc://events");
}

#[test]
fn entries_that_vllm_takes_as_unset_change_nothing() {
    let yaml = "headless: false\nrevision: null\ntokenizer: None\nkv-offloading-size: no";
    let configured = try_plan("vllm serve a/b", yaml, &[]).unwrap();
    let plain = plan("vllm serve a/b");
    assert_eq!(configured.settings, plain.settings);
    assert_eq!(configured.added_args, plain.added_args);
}

#[test]
fn dotted_flag_replaces_the_whole_object_in_the_config_file() {
    let yaml = "override-generation-config: {temperature: 0.25}";
    for (line, expected) in [
        ("vllm serve a/b", r#"{"temperature":0.25}"#),
        (
            "vllm serve a/b --override-generation-config.top_k 5",
            r#"{"top_k":5}"#,
        ),
    ] {
        let settings = try_plan(line, yaml, &[]).unwrap().model_settings;
        assert_eq!(settings["override_generation_config"].to_string(), expected);
    }
}

#[test]
fn wildcard_host_does_not_expose_routes_that_no_key_guards() {
    for (line, yaml, url) in [
        (
            "vllm serve a/b --host 0.0.0.0",
            "",
            "unix:///run/s/http.sock",
        ),
        (
            "vllm serve a/b --port 1",
            "host: '::'",
            "http://127.0.0.1:1",
        ),
        (
            "trtllm-serve a/b --host 0.0.0.0",
            "",
            "http://127.0.0.1:9000",
        ),
    ] {
        let plan = try_plan(line, yaml, &[]).unwrap();
        assert_eq!(plan.added_args[..2], ["--host", "127.0.0.1"], "{line}");
        assert_eq!(plan.settings[&Key::EngineUrl], url);
        assert!(plan.warnings[0].contains("every interface"), "{line}");
    }

    for line in [
        "vllm serve a/b --host 10.0.0.1",
        "sglang serve --host 0.0.0.0",
    ] {
        assert!(
            !plan(line).added_args.contains(&"--host".to_owned()),
            "{line}"
        );
    }
}

#[test]
fn publisher_on_tcp_moves_to_private_sockets_unless_the_node_names_its_port() {
    for line in [
        r#"vllm serve a/b --kv-events-config {"enable_kv_cache_events":true,"topic":"t"}"#,
        "vllm serve a/b --kv-events-config.enable_kv_cache_events true --kv-events-config.topic t",
        r#"sglang serve --kv-events-config {"publisher":"zmq","topic":"t","endpoint":"ipc://e","replay_endpoint":"tcp://*:1"}"#,
    ] {
        let plan = plan(line);
        let command = flags::EngineFlags::parse(&[plan.argv, plan.added_args].concat());
        let config = command.object("kv-events-config");
        assert_eq!(config["topic"], "t", "{line}");
        assert_eq!(config["endpoint"], "ipc:///run/s/inproc-events");
        assert_eq!(config["replay_endpoint"], "ipc:///run/s/inproc-replay");
        assert_eq!(config["endpoint"], plan.settings[&Key::KvEventsEndpoint]);

        let kept = try_plan(line, "", &[(Key::KvEventsEndpoint, "tcp://a:1")]).unwrap();
        assert!(
            !kept.added_args.concat().contains("kv-events-config"),
            "{line}"
        );
    }
}

#[test]
fn sglang_gets_the_linker_on_the_nodes_socket() {
    let plan = plan("sglang serve --pp-size 1");
    let added = flags::EngineFlags::parse(&plan.added_args);
    let config = added.object("unified-cache-external-linker-config");

    assert_eq!(config["linker"], "StarlingLinker");
    assert_eq!(
        config["linker_extra_config"]["socket"],
        plan.settings[&Key::KvConnectorSocket]
    );
}

#[test]
fn sglang_runs_without_the_linker_if_a_flag_rules_it_out() {
    for (flag, reason) in [
        ("--enable-hierarchical-cache", "HiCache"),
        ("--pp-size 2", "pipeline parallelism"),
        ("--nnodes 2", "several machines"),
    ] {
        let plan = plan(&format!("sglang serve {flag}"));
        assert!(!plan.added_args.concat().contains("linker"), "{flag}");
        assert!(plan.warnings.concat().contains(reason), "{flag}");
    }
}

#[test]
fn sglang_labels_images_in_its_kv_events() {
    let added = flags::EngineFlags::parse(&plan("sglang serve").added_args);
    assert_eq!(added.object("kv-events-config")["format"], "dynamo");
}

#[test]
fn sglang_streams_incrementally_unless_the_user_chose_a_mode() {
    for (line, yaml, is_added) in [
        ("sglang serve", "", true),
        ("sglang serve --incremental-streaming-output", "", false),
        ("sglang serve", "incremental-streaming-output: false", false),
        ("vllm serve a/b", "", false),
    ] {
        let added = flags::EngineFlags::parse(&try_plan(line, yaml, &[]).unwrap().added_args);
        assert_eq!(
            added.contains("incremental-streaming-output"),
            is_added,
            "{line}"
        );
    }
}

#[test]
fn users_connector_runs_alone_with_a_warning() {
    for flag in [
        "--kv-offloading-size 4",
        r#"--kv-transfer-config {"kv_connector":"LMCacheConnectorV1"}"#,
    ] {
        let plan = plan(&format!("vllm serve a/b {flag}"));
        assert!(!plan.added_args.contains(&"--kv-transfer-config".to_owned()));
        assert!(plan.settings.contains_key(&Key::KvEventsEndpoint));
        assert!(plan.warnings[0].contains("not Starling's"));
    }
}

#[test]
fn node_settings_are_not_overridden() {
    let settings = [(Key::Tokenizer, "c/d"), (Key::KvEvents, "off")];
    let plan = try_plan("vllm serve a/b --tokenizer e/f", "", &settings).unwrap();
    assert_eq!(plan.settings[&Key::Tokenizer], "c/d");
    assert!(!plan.settings.contains_key(&Key::KvEventsEndpoint));
}

#[test]
fn disabled_publisher_is_not_subscribed_to() {
    let plan = plan("vllm serve a/b --kv-events-config {}");
    assert!(!plan.settings.contains_key(&Key::KvEventsEndpoint));
    assert_eq!(plan.warnings.len(), 1);
}

#[test]
fn disabled_prefix_cache_is_reported() {
    for (line, yaml, warnings) in [
        ("vllm serve a/b --no-enable-prefix-caching", "", 1),
        ("vllm serve a/b", "enable-prefix-caching: false", 1),
        (
            "vllm serve a/b --enable-prefix-caching",
            "enable-prefix-caching: false",
            0,
        ),
        ("sglang serve --disable-radix-cache", "", 1),
        ("sglang serve", "disable-radix-cache: false", 0),
    ] {
        let plan = try_plan(line, yaml, &[]).unwrap();
        assert_eq!(plan.warnings.len(), warnings, "{line} with {yaml:?}");
    }
}

#[test]
fn tokenizer_and_jinja_template_are_copied_from_the_command() {
    let settings = plan("vllm serve a/b --chat-template t.jinja --tokenizer c/d").settings;
    assert_eq!(settings[&Key::ChatTemplate], "t.jinja");
    assert_eq!(settings[&Key::Tokenizer], "c/d");
}

#[test]
fn built_in_chat_template_causes_a_warning() {
    assert!(plan("llama-server -m a.gguf --chat-template chatml").warnings[0].contains("Jinja"));
}

#[test]
fn trtllm_events_require_an_options_file() {
    assert_eq!(plan("trtllm-serve a/b").settings[&Key::KvEvents], "off");
    let plan = plan("trtllm-serve serve a/b --extra_llm_api_options o.yaml");
    assert!(!plan.settings.contains_key(&Key::KvEvents));
    assert_eq!(plan.settings[&Key::Model], "a/b");
}

#[test]
fn api_key_comes_from_the_flag_or_the_environment() {
    for line in [
        "env VLLM_API_KEY=other vllm serve a/b --api-key one two",
        "env VLLM_API_KEY=one vllm serve a/b",
        "llama-server --api-key one,two",
    ] {
        assert_eq!(plan(line).api_key.as_deref(), Some("one"), "{line}");
    }
}

#[test]
fn unusable_commands_are_rejected_with_a_remedy() {
    for (line, remedy) in [
        ("./serve.sh", "--engine KIND"),
        ("docker run image vllm serve a/b", "--engine-url"),
        ("sh -c vllm", "directly after"),
        ("vllm serve a/b --port 0", "omit it"),
        ("vllm serve a/b --uds /s", "remove --uds"),
        ("vllm serve a/b --config=c.yaml", "write --config FILE"),
    ] {
        let error = try_plan(line, "", &[]).err().unwrap().to_string();
        assert!(error.contains(remedy), "{error}");
    }
    for setting in [Key::EngineUrl, Key::KvEventsEndpoint] {
        let result = try_plan("vllm serve a/b", "", &[(setting, "x")]);
        assert!(
            result
                .err()
                .unwrap()
                .to_string()
                .contains(&setting.to_string())
        );
    }
}

#[test]
fn interpreter_runs_under_the_same_wrappers() {
    let module = parse("env A=1 python -m vllm.entrypoints.cli.main", None).unwrap();
    assert_eq!(module.interpreter().unwrap(), ["env", "A=1", "python"]);
    let script = parse("uv run vllm serve", None).unwrap();
    assert_eq!(script.interpreter().unwrap()[..3], ["uv", "run", "/bin/sh"]);
    assert_eq!(parse("uvx vllm serve", None).unwrap().interpreter(), None);
}

#[test]
fn native_lease_follows_the_engine_and_cannot_exceed_it() {
    const LEASE: Key = Key::NativeLeaseSecs;
    for (config, secs) in [
        (
            r#"={"kv_connector_extra_config":{"kv_lease_duration":10}}"#,
            "10",
        ),
        (".kv_connector_extra_config.kv_lease_duration 120", "120"),
        (".kv_connector NixlConnector", "30"),
    ] {
        let line = format!("vllm serve a/b --kv-transfer-config{config}");
        assert_eq!(plan(&line).settings[&LEASE], secs);
        assert!(try_plan(&line, "", &[(LEASE, secs)]).is_ok());
        let error = try_plan(&line, "", &[(LEASE, "121")])
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("raise kv_lease_duration"), "{error}");
    }
}

#[test]
fn model_aliases_cause_no_warning() {
    assert!(
        plan("vllm serve a/b --served-model-name a b")
            .warnings
            .is_empty()
    );
}

fn group_plan(line: &str, settings: &[(Key, &str)]) -> Result<LaunchPlan, PlanError> {
    let group = GroupOptions {
        name: "g".to_owned(),
        size: 2,
        rank: None,
    };
    plan_in_group(line, "", settings, Some(group))
}

#[test]
fn ranks_get_their_engines_flags() {
    let args = |line, rank| {
        let rendezvous = "[fd00::1]:15000".parse().unwrap();
        let group = group_plan(line, &[]).unwrap().group.unwrap();
        group
            .rank_args(RankAssignment { rank, rendezvous })
            .join(" ")
    };

    assert_eq!(
        args("vllm serve a/b", 0),
        "--nnodes 2 --node-rank 0 --master-addr fd00::1 --master-port 15000"
    );
    assert!(args("vllm serve a/b -dp 3", 1).ends_with("--data-parallel-rpc-port 15001 --headless"));
    assert_eq!(
        args("sglang serve", 1),
        "--nnodes 2 --node-rank 1 --dist-init-addr [fd00::1]:15000"
    );
}

#[test]
fn group_spec_ignores_order_wrappers_secrets_and_local_flags() {
    let spec = |line, settings| group_plan(line, settings).unwrap().group.unwrap().spec;
    let base = spec("vllm serve a/b -tp 2 --max-model-len 8", &[]);

    let same = "env A=1 /venv/vllm serve a/b --max_model_len=8 --port 1 --api-key k -tp 2";
    assert_eq!(spec(same, &[]), base);
    assert_ne!(
        spec("vllm serve a/c -tp 2 --max-model-len 8", &[]).model,
        base.model
    );
    assert_ne!(
        spec("vllm serve a/b -tp 2 --max-model-len 9", &[]).flags,
        base.flags
    );
    assert_ne!(spec(same, &[(Key::WorkerRole, "decode")]).flags, base.flags);
}

#[test]
fn disaggregated_group_uses_nixl_with_the_nodes_lease() {
    let settings = [(Key::WorkerRole, "prefill"), (Key::NativeLeaseSecs, "300")];
    let plan = group_plan("vllm serve a/b", &settings).unwrap();

    let config = flags::EngineFlags::parse(&plan.added_args).object("kv-transfer-config");
    assert_eq!(config["kv_connector"], "NixlConnector");
    assert_eq!(
        config["kv_connector_extra_config"]["kv_lease_duration"],
        300
    );
    assert_eq!(plan.settings[&Key::NativeDisaggregation], "nixl");
    assert!(plan.warnings[0].contains("uses native disaggregation"));

    let offloading = group_plan("vllm serve a/b --kv-offloading-size 4", &settings);
    assert!(
        offloading
            .err()
            .unwrap()
            .to_string()
            .contains("MultiConnector")
    );
}

#[test]
fn aggregated_group_loads_the_connector_unless_data_parallel_ranks_span_machines() {
    let added = |line| group_plan(line, &[]).unwrap().added_args.concat();

    assert!(added("vllm serve a/b").contains("fallback_bytes"));
    assert!(!added("vllm serve a/b -dp 3").contains("kv-transfer-config"));
}

#[test]
fn members_with_whole_ranks_serve_them_with_events_and_the_connector() {
    for flags in ["-dp 4", "-dp 4 -dpl 2 --data-parallel-hybrid-lb"] {
        let plan = group_plan(&format!("vllm serve a/b {flags}"), &[]).unwrap();
        let rendezvous = "10.0.0.1:15000".parse().unwrap();
        let rank_args = plan.group.unwrap().rank_args(RankAssignment {
            rank: 1,
            rendezvous,
        });
        let line = [plan.argv, plan.added_args, rank_args].concat().join(" ");

        assert_eq!(line.matches("--data-parallel-hybrid-lb").count(), 1);
        assert!(!line.contains("--headless"));
        assert!(plan.settings.contains_key(&Key::KvEventsEndpoint));
        assert!(plan.settings.contains_key(&Key::KvConnectorSocket));
    }
}

#[test]
fn disaggregation_follows_from_the_engines_command() {
    let vllm = |config| format!("vllm serve a/b --kv-transfer-config {config}");
    let nixl = r#"{"kv_connector":"NixlConnector","kv_role":"kv_consumer"}"#;
    let nested = format!(
        r#"{{"kv_connector":"MultiConnector","kv_connector_extra_config":{{"connectors":[{{}},{nixl}]}}}}"#
    );
    let mooncake = r#"{"kv_connector":"MooncakeConnector","kv_role":"kv_producer"}"#;
    let sglang = "sglang serve --disaggregation-mode prefill".to_owned();

    for (line, group, role) in [
        (vllm(nixl), "nixl", "decode"),
        (vllm(&nested), "nixl", "decode"),
        (vllm(mooncake), "mooncake", "prefill"),
        (sglang, "mooncake", "prefill"),
    ] {
        let settings = plan(&line).settings;
        assert_eq!(settings[&Key::NativeDisaggregation], group, "{line}");
        assert_eq!(settings[&Key::WorkerRole], role, "{line}");
        assert!(!settings.contains_key(&Key::KvConnectorSocket), "{line}");
        assert_eq!(
            settings.contains_key(&Key::NativeBootstrapAddress),
            role == "prefill"
        );
    }
}

#[test]
fn sampling_defaults_come_from_the_command() {
    let read = |flags| {
        let plan = plan(&format!("vllm serve a/b {flags}"));
        let defaults = read_defaults(&plan.model_settings, false)?;
        Some((defaults.sampling.temperature, defaults.sampling.top_p))
    };

    assert_eq!(read("--generation-config auto"), None);
    assert_eq!(
        read("--generation-config vllm"),
        Some((Some(1.0), Some(1.0)))
    );
    assert_eq!(
        read("--override-generation-config.temperature 0"),
        Some((Some(0.0), None))
    );
}

#[test]
fn fallback_tier_has_the_host_caches_size_if_that_fits_in_shared_memory() {
    for (line, bytes) in [("vllm serve a/b", 1_000), ("vllm serve a/b -dp 2", 750)] {
        let config = flags::EngineFlags::parse(&plan(line).added_args).object("kv-transfer-config");
        assert_eq!(config["kv_connector_extra_config"]["fallback_bytes"], bytes);
    }
}

#[test]
fn data_parallel_group_publishes_no_kv_events() {
    let plan = group_plan("sglang serve --dp-size 2", &[]).unwrap();
    assert!(!plan.settings.contains_key(&Key::KvEventsEndpoint));
}

#[test]
fn ray_data_parallel_ranks_get_no_local_event_sockets() {
    let plan = plan("vllm serve a/b -dp 2 --data-parallel-backend ray");
    assert!(!plan.added_args.join(" ").contains("kv-events-config"));
    assert!(plan.warnings[0].contains("cannot publish KV events"));
}

#[test]
fn flags_for_one_machine_do_not_conflict_with_the_connector() {
    let line = "nice -n 5 vllm serve a/b --nnodes 1 -dp 2 -dpb mp --enable-extensible-kv-cache";
    let probe = parse(line, None).unwrap().connector_probe().unwrap();
    assert_eq!(probe.conflict, None);
}

#[test]
fn unusable_groups_are_rejected_with_a_remedy() {
    for (line, remedy) in [
        ("llama-server", "vLLM or SGLang"),
        (
            "vllm serve a/b --master-port 1",
            "remove the engine's --master-port",
        ),
    ] {
        let error = group_plan(line, &[]).err();
        assert!(error.unwrap().to_string().contains(remedy), "{line}");
    }
}

#[test]
fn runtime_adapters_are_enabled_only_for_one_server_on_loopback() {
    assert_eq!(plan("vllm serve a/b --enable-lora").env.len(), 1);
    for line in [
        "vllm serve a/b",
        "vllm serve a/b --enable-lora --host 10.0.0.1",
        "vllm serve a/b --enable-lora -dp 2",
        "env VLLM_ALLOW_RUNTIME_LORA_UPDATING=0 vllm serve a/b --enable-lora",
    ] {
        let is_enabled = |(name, _): &(&str, String)| *name == "VLLM_ALLOW_RUNTIME_LORA_UPDATING";
        assert!(!plan(line).env.iter().any(is_enabled), "{line}");
    }
}

#[test]
fn development_routes_leave_loopback_only_for_an_explicit_address() {
    for (mode, host, is_allowed) in [
        (1, "::1", true),
        (0, "gpu.example", true),
        (1, "gpu.example --port 1", false),
        (1, "10.0.0.1", false),
        (1, "10.0.0.1 --port 1", true),
    ] {
        let line = format!("env VLLM_SERVER_DEV_MODE={mode} vllm serve a/b --host {host}");
        assert_eq!(try_plan(&line, "", &[]).is_ok(), is_allowed, "{line}");
    }
}

#[test]
fn node_has_sglangs_admin_key_or_names_the_remedy() {
    for (line, warns) in [
        ("env SGLANG_ADMIN_API_KEY=a sglang serve", false),
        ("sglang serve --api-key a --admin-api-key a", false),
        ("sglang serve --api-key a --admin-api-key b", true),
        ("sglang serve --api-key a", true),
    ] {
        let plan = plan(line);
        assert!(plan.env.iter().all(|(_, key)| key == "a"), "{line}");
        assert_eq!(plan.api_key.as_deref(), Some("a"), "{line}");
        assert_eq!(plan.warnings.concat().contains("--admin-api-key"), warns);
    }
}

#[test]
fn engine_gets_a_private_socket_unless_it_needs_tcp() {
    for (line, flag) in [
        ("vllm serve a/b --host 127.0.0.1", "--uds"),
        ("llama-server", "--host"),
    ] {
        let plan = plan(line);
        assert_eq!(plan.added_args[..2], [flag, "/run/s/http.sock"]);
        assert!(plan.address.is_none() && plan.warnings.is_empty(), "{line}");
    }

    for (line, url) in [
        ("vllm serve a/b --port 1", "http://127.0.0.1:1"),
        ("vllm serve a/b --ssl-certfile c", "https://127.0.0.1:9000"),
        ("llama-server --api-prefix /p", "http://127.0.0.1:9000/p"),
        ("sglang serve", "http://127.0.0.1:9000"),
    ] {
        let plan = plan(line);
        assert_eq!(plan.added_args[..2], ["--host", "127.0.0.1"]);
        assert_eq!(plan.settings[&Key::EngineUrl], url);
    }
}

#[test]
fn tcp_port_gets_a_key_that_is_not_in_the_command() {
    for (line, variable) in [
        ("vllm serve a/b --port 1", "VLLM_API_KEY"),
        ("llama-server --port 1", "LLAMA_API_KEY"),
        ("sglang serve", "SGLANG_ADMIN_API_KEY"),
        ("sglang serve --host 0.0.0.0", "SGLANG_ADMIN_API_KEY"),
    ] {
        let plan = plan(line);
        let key = plan.api_key.unwrap();

        assert!(plan.settings.contains_key(&Key::EngineApiKeyFile));
        assert!(!plan.added_args.concat().contains(&key), "{line}");
        assert_eq!(plan.env, [(variable, key)]);
    }
}

#[test]
fn tcp_port_with_an_empty_key_is_reported() {
    for line in [
        "vllm serve a/b --port 1 --api-key=",
        "env LLAMA_API_KEY= llama-server --port 1",
        "sglang serve --api-key=",
    ] {
        let plan = plan(line);
        assert_eq!(plan.api_key, None, "{line}");

        let warnings = plan.warnings.concat();
        assert!(warnings.contains("remove the empty key"), "{line}");
        assert!(!warnings.contains("in a container"), "{line}");
    }

    // An inherited variable is replaced.
    let mut command = parse("llama-server --port 1", None).unwrap();
    command.add_defaults("", &|_| Some(String::new())).unwrap();
    assert!(plan_command(&command, &[], None).unwrap().api_key.is_some());
}

#[test]
fn sglang_reads_its_key_and_the_users_config_from_one_file() {
    let plain = plan("sglang serve --admin-api-key a");
    let added = flags::EngineFlags::parse(&plain.added_args);
    assert_eq!(added.value(&["config"]), Some("/run/s/config.yaml"));
    assert_eq!(plain.files[0].1, r#"{"api-key":"a"}"#);

    let yaml = "---\nadmin-api-key: a\ntp-size: 2\n";
    let merged = try_plan("sglang serve --config c.yaml", yaml, &[]).unwrap();
    assert_eq!(merged.argv[2..], ["--config", "/run/s/config.yaml"]);
    assert!(!merged.added_args.contains(&"--config".to_owned()));
    assert_eq!(
        merged.files[0].1,
        r#"{"admin-api-key":"a","tp-size":"2","api-key":"a"}"#
    );
}

#[test]
fn key_guards_all_routes_of_vllms_port_unless_it_is_opened_to_a_trainer() {
    let sharing = [(Key::SharedDevices, "/gpu0")];
    for (variable, flags, settings, is_guarded) in [
        ("A=1", "--port 1", &[][..], true),
        ("A=1", "--host 10.0.0.1 --api-key k", &[], true),
        ("A=1", "--port 1", &sharing, true),
        ("A=1", "--port 1 --api-key=", &[], false),
        ("VLLM_SERVER_DEV_MODE=1", "--port 1 --api-key k", &[], false),
        ("VLLM_USE_RUST_FRONTEND=1", "--port 1", &[], false),
    ] {
        let line = format!("env {variable} {WITH_PACKAGE} serve a/b {flags}");
        let plan = try_plan(&line, "", settings).unwrap();
        let has_middleware = plan.added_args.contains(&"--middleware".to_owned());
        let has_warning = plan.warnings.concat().contains("ignore API keys");
        assert_eq!(
            [has_middleware, has_warning],
            [is_guarded, !is_guarded],
            "{line}"
        );
    }
}

#[test]
fn routes_that_no_key_guards_are_reported() {
    let sharing = [(Key::SharedDevices, "/gpu0")];
    let publisher = r#"vllm serve a/b -dpb ray --kv-events-config {"enable_kv_cache_events":true}"#;
    for (line, settings, warning) in [
        ("vllm serve a/b --port 1", &[][..], "/invocations"),
        ("vllm serve a/b --port 1", &sharing, "replace its weights"),
        (
            "env VLLM_SERVER_DEV_MODE=1 vllm serve a/b --port 1",
            &[],
            "replace its weights",
        ),
        ("sglang serve --grpc-port 1", &[], "cannot give this engine"),
        ("trtllm-serve a/b", &[], "cannot give this engine"),
        (publisher, &[], "can read the tokens of prompts"),
    ] {
        let plan = try_plan(line, "", settings).unwrap();
        assert!(plan.warnings.concat().contains(warning), "{line}");
    }
}
