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
      - Tutorial: getting-started/tutorial.md
      - Install: getting-started/install.md
      - Cluster setup: guides/operate/cluster-setup.md
      - Coming from Dynamo: getting-started/coming-from-dynamo.md
  - Guides:
      - Serve models:
          - Engines and models: reference/engines/overview.md
          - Managed engines: reference/engines/managed.md
          - vLLM: guides/serve/vllm.md
          - SGLang: guides/serve/sglang.md
          - TensorRT-LLM: guides/serve/trtllm.md
          - llama.cpp: guides/serve/llama-cpp.md
          - Engines that span machines: guides/serve/multi-node.md
          - Pauses and weight updates: reference/engines/state.md
          - Tokenizers and chat templates: reference/engines/tokenizers.md
          - Feature matrix: reference/features.md
          - Media: guides/serve/media.md
          - Codecs: concepts/codecs.md
          - Pass-through: concepts/pass-through.md
          - LoRA adapters: guides/serve/lora.md
          - Weight updates: guides/serve/weight-updates.md
          - Reinforcement learning: guides/serve/reinforcement-learning.md
      - Call models:
          - Clients: guides/build/clients.md
          - Tool calling and reasoning: guides/build/tool-calling.md
          - Structured outputs: guides/build/structured-outputs.md
      - Move and offload the KV cache:
          - vLLM KV connector: reference/engines/vllm-connector.md
          - SGLang KV connector: reference/engines/sglang-connector.md
          - Offloading: guides/serve/offloading.md
          - Engines' own cache tiers: reference/engines/cache-tiers.md
          - Native disaggregation: guides/serve/native-disaggregation.md
      - Write programs:
          - Python workers: guides/build/python-workers.md
          - Actor SDK: guides/build/actor-sdk.md
          - Keyed and durable actors: guides/build/keyed-actors.md
          - Model client: guides/build/model-client.md
  - Operations:
      - Deploy and scale:
          - Kubernetes: guides/operate/kubernetes.md
          - Worker profiles: guides/operate/worker-profiles.md
          - Sleeping models: guides/serve/sleeping-models.md
          - Autoscaling: guides/operate/autoscaling.md
          - Scaling: guides/operate/scaling.md
          - Probes and draining: guides/operate/draining.md
          - Rollouts: guides/operate/rollouts.md
          - Upgrades: guides/operate/upgrades.md
      - Control access:
          - Security: guides/operate/security.md
          - Tenants: guides/operate/tenants.md
      - Monitor and diagnose:
          - Dashboard: guides/operate/dashboard.md
          - Observability: guides/operate/observability.md
          - Resilience: concepts/resilience.md
          - Troubleshooting: guides/operate/troubleshooting.md
  - Concepts:
      - KV-aware routing: concepts/kv-aware-routing.md
      - Scheduling: concepts/scheduling.md
      - Agent sessions: concepts/sessions.md
      - Disaggregated serving: guides/serve/disaggregation.md
      - KV transfer between GPUs: guides/serve/gpu.md
      - Migration and failover: concepts/migration.md
      - Supervision: concepts/supervision.md
      - Architecture: repository/ARCHITECTURE.md
      - Glossary: reference/glossary.md
  - Reference:
      - APIs:
          - HTTP API: reference/api/http.md
          - Request parameters: reference/api/parameters.md
          - Token routes: reference/api/token-routes.md
          - Responses API: reference/api/responses.md
          - Anthropic Messages API: reference/api/anthropic.md
          - Python API: reference/python.md
      - Configuration and metrics:
          - Command line: reference/cli.md
          - Settings: reference/settings.md
          - Metrics: reference/metrics.md
          - Gateway limits: reference/limits.md
          - Request timeouts: reference/timeouts.md
      - Project:
          - Benchmark results: repository/bench/RESULTS.md
          - Running benchmarks: repository/bench/README.md
          - Testing: development/testing.md
          - Releasing: development/releasing.md
          - Contributing: repository/CONTRIBUTING.md
          - Security policy: repository/SECURITY.md
          - Changelog: repository/CHANGELOG.md
