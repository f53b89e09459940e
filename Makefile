# `make up` builds everything and starts a node; `make test` runs every test. The rest is for people who change it.
.PHONY: up test chaos valgrind miri model bench lint fmt doc ci help

help:           ## this list
	@sed -n 's/^\([a-z-]*\):[^#]*## /\1\t/p' $(MAKEFILE_LIST) | expand -t 14

up:             ## build, start a node, which brings the model; ARGS="--http 0.0.0.0:8000" goes to `starling up`
	@scripts/up.sh $(ARGS)

test:           ## every test, the openai SDK included
	@scripts/test.sh $(ARGS)

chaos:          ## kill, terminate and freeze nodes under streaming load: 3 seeds, 75 s each
	for seed in 1 2 3; do STARLING_CHAOS_SEED=$$seed STARLING_CHAOS_SECONDS=75 \
		cargo test --locked --workspace --test system -- --nocapture chaos:: || exit 1; done

UNSAFE_TESTS = tests::memory:: thread_pool::

valgrind:       ## KV regions, page copies and the compute pool under Memcheck
	@scripts/need.sh valgrind
	PROPTEST_CASES=16 cargo test --locked -p starling-kv-transport -p starling-backend-cpu --lib \
		--config 'target."cfg(unix)".runner = "valgrind --quiet --error-exitcode=1 --fair-sched=yes"' \
		-- $(UNSAFE_TESTS) copy::

miri:           ## region locking and the compute pool under Miri; needs `rustup +nightly component add miri rust-src`
	PROPTEST_CASES=4 MIRIFLAGS=-Zmiri-disable-isolation \
		cargo +nightly miri test -p starling-kv-transport -p starling-backend-cpu --lib --target-dir target/miri -- $(UNSAFE_TESTS)

model:          ## bring the default model from the Hugging Face hub and print its folder
	@cargo run --locked --quiet --bin starling -- fetch

bench:          ## the benchmarks; their figures are recorded in bench/RESULTS.md
	cargo run --release --locked -p starling-bench -- $(ARGS)

lint:           ## formatting, lints, sizes: nothing is written
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings

fmt:            ## format
	cargo fmt --all

doc:            ## build the documentation, warnings are errors
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps

ci:             ## what continuous integration runs
	bash .ci/run
