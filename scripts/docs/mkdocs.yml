# The documentation site; `make docs` builds it. Keep `nav` in step with docs/README.md.
site_name: Starling
site_description: Distributed LLM inference serving
docs_dir: ../../docs
site_dir: ../../target/site
# MkDocs' default port is the gateway's.
dev_addr: 127.0.0.1:8800
hooks: [hooks.py]
extra_css: [assets/site.css]
extra_javascript: [assets/site.js]

strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  icon:
    logo: material/bird
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

plugins:
  - search:
      # Also splits metric names and request fields at underscores.
      separator: '[\s\-_,:=/()`"]+'
  - mkdocstrings:
      handlers:
        python:
          paths: [../../python/src]
          options:
            docstring_section_style: list
            filters: ["!^_"]
            merge_init_into_class: true
            separate_signature: true
            show_if_no_docstring: true
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - tables
  - toc:
      permalink: true
      # The anchors that GitHub generates.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Home: README.md
  - Getting started:
      - Overview: repository/README.md
      - Tutorial: tutorial.md
      - Install: install.md
      - Cluster setup: cluster-setup.md
      - Coming from Dynamo: coming-from-dynamo.md
  - Guides:
      - Serve models:
          - Engines and models: engines.md
          - Managed engines: engines/managed.md
          - vLLM: engines/vllm.md
          - SGLang: engines/sglang.md
          - TensorRT-LLM: engines/trtllm.md
          - llama.cpp: engines/llama-cpp.md
          - Engines that span machines: engines/multi-node.md
          - Pauses and weight updates: engines/state.md
          - Tokenizers and chat templates: models.md
          - Feature matrix: features.md
          - Media: media.md
          - Codecs: codecs.md
          - Pass-through: pass-through.md
          - LoRA adapters: lora.md
          - Weight updates: weight-updates.md
          - Reinforcement learning: reinforcement-learning.md
      - Call models:
          - Clients: clients.md
          - Tool calling and reasoning: tool-calling.md
          - Structured outputs: structured-outputs.md
      - Move and offload the KV cache:
          - vLLM KV connector: engines/vllm-connector.md
          - SGLang KV connector: engines/sglang-connector.md
          - Offloading: offloading.md
          - Engines' own cache tiers: engines/cache-tiers.md
          - Native disaggregation: native-disaggregation.md
      - Write programs:
          - Python workers: python-workers.md
          - Actor SDK: actor-sdk.md
          - Keyed and durable actors: keyed-actors.md
          - Model client: model-client.md
  - Operations:
      - Deploy and scale:
          - Kubernetes: kubernetes.md
          - Worker profiles: worker-profiles.md
          - Sleeping models: sleeping-models.md
          - Autoscaling: autoscaling.md
          - Scaling: scaling.md
          - Probes and draining: draining.md
          - Rollouts: rollouts.md
          - Upgrades: upgrades.md
      - Control access:
          - Security: security.md
          - Tenants: tenants.md
      - Monitor and diagnose:
          - Dashboard: dashboard.md
          - Observability: observability.md
          - Resilience: resilience.md
          - Troubleshooting: troubleshooting.md
  - Concepts:
      - KV-aware routing: kv-aware-routing.md
      - Scheduling: scheduling.md
      - Agent sessions: sessions.md
      - Disaggregated serving: disaggregation.md
      - KV transfer between GPUs: gpu.md
      - Migration and failover: migration.md
      - Supervision: supervision.md
      - Architecture: repository/ARCHITECTURE.md
      - Glossary: glossary.md
  - Reference:
      - APIs:
          - HTTP API: api.md
          - Request parameters: api/parameters.md
          - Token routes: api/token-routes.md
          - Responses API: api/responses.md
          - Anthropic Messages API: api/anthropic.md
          - Python API: reference/python.md
      - Configuration and metrics:
          - Command line: reference/cli.md
          - Settings: reference/settings.md
          - Metrics: reference/metrics.md
          - Gateway limits: limits.md
          - Request timeouts: timeouts.md
      - Project:
          - Benchmark results: repository/bench/RESULTS.md
          - Running benchmarks: repository/bench/README.md
          - Testing: testing.md
          - Releasing: releasing.md
          - Contributing: repository/CONTRIBUTING.md
          - Security policy: repository/SECURITY.md
          - Changelog: repository/CHANGELOG.md
