# `make up` builds everything and starts a node; `make test` runs the tests. `make help` lists the other targets.

.PHONY: help
help:
	@awk -F ':[^#]*## ' '/^##@ / { printf "%s%s\n", groups++ ? "\n" : "", substr($$0, 5) } \
		/^[a-z0-9-]+:.*## / { printf "  %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ Start here
.PHONY: up test test-all fmt lint docs

up:             ## build and start a node; ARGS="--http 127.0.0.1:9000" is passed to `starling up`
	@scripts/up.sh $(ARGS)

test:           ## run the unit, simulation and smoke tests, which need no further tool; ARGS selects tests by name
	@scripts/test.sh $(foreach argument,$(ARGS),'$(argument)')

test-all:       ## also run the system, scenario, doc and Python tests; downloads a model and pinned tools; ARGS selects Rust tests by regex
	@scripts/need.sh python3
	@python3 scripts/test_all.py $(foreach argument,$(ARGS),'$(argument)')

fmt:            ## format the Rust and Python code
	cargo fmt --all
	"$$(scripts/venv.sh)" -m ruff format

lint:           ## check formatting, spelling, dependency policy, Markdown links, versions, workflows, Python types and lints
	cargo fmt --all --check
	scripts/tool.sh typos
	scripts/tool.sh cargo-deny --locked --workspace --log-level error check licenses bans
	python3 scripts/check_links.py
	python3 bench/report.py --check
	scripts/check_version.sh
	scripts/lint_workflows.sh
	git apply --check $(PLANTED_BUGS)
	"$$(scripts/venv.sh)" -m ruff format --check
	"$$(scripts/venv.sh)" -m ruff check
	"$$(scripts/venv.sh)" -m mypy --config-file python/pyproject.toml
	cargo clippy --locked --workspace --all-targets --features starling/kubernetes,starling-fuzz/targets -- -D warnings

docs:           ## build the documentation site in target/site; a broken link is an error; ARGS=serve serves it
	@scripts/docs.sh $(ARGS)

##@ Real engines and clients
.PHONY: test-engines test-differential qualify-vllm record-engines test-clients test-dashboard test-observability

test-engines:   ## install pinned vLLM, SGLang and llama.cpp, and test against them; ARGS is passed to pytest; ARGS=--full runs every model and release
	@scripts/test_engines.sh $(ARGS)

test-differential: ## test the KV connector against the scheduler of each vLLM release; takes VERSION, SEEDS, SEED and ARGS
	@VERSION="$(VERSION)" scripts/test_differential.sh $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),2000)) $(ARGS)

qualify-vllm:   ## install the vLLM release VERSION=0.N.0, and test the KV connector against it; ARGS is passed to pytest
	@scripts/qualify_vllm.sh "$(VERSION)" $(ARGS)

record-engines: ## record the vLLM and SGLang traffic that `make test-all` replays
	@scripts/test_engines.sh --record -k test_conformance -m "vllm or sglang"

test-clients:   ## install pinned SDKs, agent frameworks and tools, and run them against a gateway; ARGS is passed to pytest
	@scripts/test_clients.sh $(ARGS)

test-dashboard: ## install Playwright and drive the dashboard in Chromium; ARGS is passed to pytest
	@scripts/test_dashboard.sh $(ARGS)

test-observability: ## run the Grafana dashboard's queries and the alert rules on Prometheus; ARGS is passed to pytest
	@scripts/test_observability.sh $(ARGS)

##@ GPUs and RDMA
.PHONY: test-gpu test-gpu-emulated test-rdma

test-gpu:       ## run the CUDA and KV connector tests on an NVIDIA GPU; see docs/guides/serve/gpu.md
	@scripts/test_gpu.sh $(ARGS)

test-gpu-emulated: ## install pinned UCX and NIXL, and test the GPU path on the driver emulator; ARGS is passed to pytest
	@scripts/test_gpu_emulated.sh $(ARGS)

test-rdma:      ## run the transfer tests over soft-RoCE in a QEMU VM; ARGS is passed to pytest
	@scripts/test_rdma.sh $(ARGS)

##@ Simulation, faults and fuzzing
.PHONY: simulate simulate-bugs simulate-mechanisms chaos test-durable fuzz valgrind miri

SIMULATE = cargo test --locked --profile simulation --test simulation -- --nocapture
PLANTED_BUGS = tests/simulation/planted-bugs.patch

simulate:       ## simulate real nodes under faults for 500 seeds, or for SEEDS; SEED=7 replays one with the nodes' logs
	STARLING_SIMULATION_SEEDS=$(or $(SEEDS),500) $(if $(SEED),STARLING_SIMULATION_SEED=$(SEED)) $(SIMULATE) invariants_hold

simulate-bugs:  ## patch bugs into the working tree for the time of the run, and check that the simulation detects each
	git apply $(PLANTED_BUGS)
	trap 'git apply --reverse $(PLANTED_BUGS)' EXIT; trap 'exit 1' INT TERM; $(SIMULATE) --ignored planted_bugs::

simulate-mechanisms: ## compare the scheduler's mechanisms with having them off, for 20 seeds or SEEDS; also takes ONLY, COMPARE and TRIAL
	STARLING_JUDGE_SEEDS=$(SEEDS) STARLING_JUDGE_ONLY=$(ONLY) STARLING_JUDGE_COMPARE=$(COMPARE) STARLING_JUDGE_TRIAL=$(TRIAL) \
		$(SIMULATE) --ignored judge::

chaos:          ## kill, terminate and freeze nodes under streaming load: 3 seeds, 75 s each
	for seed in 1 2 3; do STARLING_CHAOS_SEED=$$seed STARLING_CHAOS_SECONDS=75 \
		cargo test --locked --workspace --test system -- --nocapture chaos:: || exit 1; done

test-durable:   ## run durable actors through 100 faults, on a directory and on SeaweedFS; needs root; ARGS=s3 selects one
	@scripts/test_durable.sh $(ARGS)

fuzz:           ## run each fuzz target, or TARGET, for 600 s or SECONDS; ARGS is passed to libFuzzer
	@scripts/fuzz.sh "$(TARGET)" $(or $(SECONDS),600) $(ARGS)

UNSAFE_TESTS = tests::memory:: thread_pool::

valgrind:       ## KV regions, page copies and the compute pool under Memcheck
	@scripts/need.sh valgrind
	PROPTEST_CASES=16 cargo test --locked -p starling-kv-transport -p starling-backend-cpu --lib \
		--config 'target."cfg(unix)".runner = "valgrind --quiet --error-exitcode=1 --fair-sched=yes"' \
		-- $(UNSAFE_TESTS) copy::

miri:           ## region locking and the compute pool under Miri; needs `rustup +nightly component add miri rust-src`
	PROPTEST_CASES=4 MIRIFLAGS=-Zmiri-disable-isolation \
		cargo +nightly miri test -p starling-kv-transport -p starling-backend-cpu --lib --target-dir target/miri -- $(UNSAFE_TESTS)

##@ Deployment and releases
.PHONY: dist release test-deploy test-upgrade test-aarch64 test-sdk-package audit

dist:           ## build a stripped binary and a wheel in dist/; PROFILE selects the Cargo profile
	@PROFILE=$(or $(PROFILE),release) scripts/dist.sh

release:        ## build, test and package a release in dist/ without publishing it; needs Docker and Helm; takes TAG and IMAGE
	@scripts/build_release.sh "$$TAG"

test-deploy:    ## test deploy/ on a temporary Kubernetes cluster, which needs root, or on the cluster CONTEXT=kind-kind
	@$(if $(filter command line,$(origin CONTEXT)),STARLING_TEST_CONTEXT="$(CONTEXT)") exec scripts/test_deploy.sh $(ARGS)

test-upgrade:   ## open the data of release 0.2.0, and upgrade a cluster under load; ARGS="OLD [NEW]" uses existing binaries
	@scripts/test_upgrade.sh $(ARGS)

test-aarch64:   ## cross-build for aarch64, and test a mixed cluster under qemu-user; ARGS is passed to pytest
	@scripts/test_aarch64.sh $(ARGS)

test-sdk-package: ## package the SDK, and build the README's example from it outside the workspace
	@scripts/test_sdk_package.sh

audit:          ## check the Rust dependencies for security advisories, yanked releases and unknown sources
	scripts/tool.sh cargo-deny --locked --workspace --all-features check advisories sources

##@ Generated files and other tasks
.PHONY: doc docs-reference golden-fixtures model bench ci

doc:            ## build the Rust API documentation; warnings are errors
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --features starling/test-dependencies --no-deps

docs-reference: ## regenerate the command-line, settings and metrics references, and the tables of engines, features and models
	UPDATE_REFERENCE_DOCS=1 cargo test --locked --workspace --test reference_docs
	UPDATE_REFERENCE_DOCS=1 cargo test --locked --workspace --lib support_matrix
	UPDATE_REFERENCE_DOCS=1 "$$(scripts/venv.sh)" -m pytest -q tests/engines/test_feature_matrix.py tests/engines/test_supported_models.py tests/engines/test_vllm_routes.py -m "not vllm"

golden-fixtures: ## rewrite this version's wire fixtures; the samples of stored formats are frozen
	UPDATE_GOLDEN=1 cargo test --locked --workspace --lib golden

model:          ## download the default model from the Hugging Face hub and print its folder
	@cargo run --locked --quiet --features test-dependencies --bin starling -- fetch

bench:          ## list the benchmarks, or run one: ARGS=index
	@python3 bench/run.py $(ARGS)

ci:             ## run the CI pipeline
	bash .ci/run
