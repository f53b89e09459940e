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
      - From vllm serve to production: getting-started/production.md
      - In front of existing servers: getting-started/existing-servers.md
      - Does my model work?: getting-started/supported-models.md
      - Install: getting-started/install.md
      - Tutorial without a GPU: getting-started/tutorial.md
      - Coming from Dynamo: getting-started/coming-from-dynamo.md
  - Guides:
      - Serve models:
          - Recipes: guides/serve/recipes.md
          - vLLM: guides/serve/vllm.md
          - SGLang: guides/serve/sglang.md
          - TensorRT-LLM: guides/serve/trtllm.md
          - llama.cpp: guides/serve/llama-cpp.md
          - Engines that span machines: guides/serve/multi-node.md
          - Offloading: guides/serve/offloading.md
          - Disaggregated serving: guides/serve/disaggregation.md
          - Native disaggregation: guides/serve/native-disaggregation.md
          - KV transfer between GPUs: guides/serve/gpu.md
          - Images, audio and video: guides/serve/media.md
          - LoRA adapters: guides/serve/lora.md
          - Weight updates: guides/serve/weight-updates.md
          - Reinforcement learning: guides/serve/reinforcement-learning.md
          - More models than GPUs: guides/serve/sleeping-models.md
      - Operate a cluster:
          - Cluster setup: guides/operate/cluster-setup.md
          - Kubernetes: guides/operate/kubernetes.md
          - Security: guides/operate/security.md
          - Tenants: guides/operate/tenants.md
          - Dashboard: guides/operate/dashboard.md
          - Requests and usage: guides/operate/requests.md
          - Observability: guides/operate/observability.md
          - Troubleshooting: guides/operate/troubleshooting.md
          - Probes and draining: guides/operate/draining.md
          - Model rollouts: guides/operate/rollouts.md
          - Upgrades: guides/operate/upgrades.md
          - Backup and restore: guides/operate/backup.md
          - Autoscaling: guides/operate/autoscaling.md
          - Worker profiles: guides/operate/worker-profiles.md
          - Large clusters: guides/operate/scaling.md
          - Compare with your router: guides/operate/compare-routers.md
      - Build applications:
          - Clients: guides/build/clients.md
          - Tool calling and reasoning: guides/build/tool-calling.md
          - Structured outputs: guides/build/structured-outputs.md
          - Batch jobs: guides/build/batches.md
          - Python workers: guides/build/python-workers.md
          - Rust SDK: guides/build/actor-sdk.md
          - Keyed actors: guides/build/keyed-actors.md
          - Typed actors in Python: guides/build/typed-actors.md
          - Model client: guides/build/model-client.md
  - Concepts:
      - KV-aware routing: concepts/kv-aware-routing.md
      - Agent sessions: concepts/sessions.md
      - Scheduling: concepts/scheduling.md
      - Migration and failover: concepts/migration.md
      - Resilience: concepts/resilience.md
      - Supervision: concepts/supervision.md
      - Codecs: concepts/codecs.md
      - Pass-through: concepts/pass-through.md
  - Reference:
      - APIs:
          - HTTP API: reference/api/http.md
          - Request parameters: reference/api/parameters.md
          - Differences from vLLM: reference/api/vllm-differences.md
          - Responses API: reference/api/responses.md
          - Anthropic Messages API: reference/api/anthropic.md
          - Token routes: reference/api/token-routes.md
          - Python API: reference/python.md
      - Engines:
          - Engines and models: reference/engines/overview.md
          - Feature matrix: reference/features.md
          - Managed engines: reference/engines/managed.md
          - Tokenizers and chat templates: reference/engines/tokenizers.md
          - vLLM KV connector: reference/engines/vllm-connector.md
          - SGLang KV connector: reference/engines/sglang-connector.md
          - Engines' own cache tiers: reference/engines/cache-tiers.md
          - Pauses and new weights: reference/engines/state.md
      - Nodes:
          - Command line: reference/cli.md
          - Settings: reference/settings.md
          - Metrics: reference/metrics.md
          - Diagnostics: reference/diagnostics.md
          - Gateway limits: reference/limits.md
          - Request timeouts: reference/timeouts.md
          - Glossary: reference/glossary.md
  - Development:
      - Architecture: repository/ARCHITECTURE.md
      - Contributing: repository/CONTRIBUTING.md
      - Concurrency and messaging: development/concurrency.md
      - Testing: development/testing.md
      - Releasing: development/releasing.md
      - Benchmark results: repository/bench/RESULTS.md
      - Running benchmarks: repository/bench/README.md
      - Security policy: repository/SECURITY.md
      - Changelog: repository/CHANGELOG.md
