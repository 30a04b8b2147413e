# The two commands of the README are `make demo` and `make test`; the rest is what they are made of.
# Everything built for use lands in $(DIST): the command line and the node agent beside it.

SHELL := /bin/bash
TARGET := $(or $(CARGO_TARGET_DIR),target)
TRIPLE := x86_64-unknown-linux-gnu
DIST := $(TARGET)/dist
DEMO ?= blueprints/examples/local.yaml

.PHONY: demo test test-quick test-aws test-worlds test-nodes test-long bench build build-aws build-tests agent setup setup-test format lint clean-demo
# One after the other: the dependencies of `providers/aws` take one compiler of 7 to 8 GiB.
.NOTPARALLEL:

demo: setup build
	$(DIST)/castrum apply $(DEMO) --yes
	tests/workload.sh $(DIST)/castrum $(DEMO)

clean-demo:
	$(DIST)/castrum destroy $(DEMO) --yes

test: setup-test build-tests
	@tests/parts.sh $(TARGET)/told

test-quick:
	$(CARGO_TEST)

# These sleep for much of their time.
test-aws:
	$(CARGO_TEST) --test aws -- --test-threads 3

test-worlds:
	$(CARGO_TEST) --test worlds

test-nodes:
	$(CARGO_TEST) --test e2e

# What does not fit into the hour of `make test`.
test-long:
	$(CARGO_TEST) --test e2e -- --ignored

# Tests run the programs that are built for them anyway: a release would take all dependencies once more.
AWS := castrum-provider-aws
TESTED := $(TARGET)/tested
test-quick test-aws test-worlds test-nodes test-long: export CASTRUM_BIN := $(abspath $(TESTED)/castrum)
test-aws: export CASTRUM_PROVIDER_AWS := $(abspath $(TARGET)/debug/$(AWS))

# Side by side: the SDK of AWS and the agent each end with minutes on one core.
build-tests:
	$(MAKE) agent & beside=$$!; $(MAKE) lint; built=$$?; wait $$beside && exit $$built
	$(LINTED) cargo build --workspace --bins --test '*'
	install -D -t $(TESTED) $(TARGET)/debug/castrum $(DIST)/castrum-agent

build-aws:
	cargo build --package $(AWS)
	install -D --strip $(TARGET)/debug/$(AWS) $(DIST)/$(AWS)

bench: build
	cargo run --release --package castrum-tests --bin bench

build: agent
	cargo build --release --package castrum
	install -D $(TARGET)/release/castrum $(DIST)/castrum

# One static file that runs on any distribution of the architecture.
agent:
	RUSTFLAGS="-C target-feature=+crt-static" cargo build --package castrum-agent --profile agent --target $(TRIPLE)
	install -D $(TARGET)/$(TRIPLE)/agent/castrum-agent $(DIST)/castrum-agent

# `cargo clippy` would go through all dependencies a second time, to check them only: here clippy looks on while tests are built.
ARG := __CLIPPY_HACKERY__
LINTED := env RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS="--no-deps$(ARG)--deny$(ARG)warnings$(ARG)"

# Always of the same packages: of others, dependencies would be built with other features.
CARGO_TEST = $(LINTED) cargo test --workspace --no-fail-fast

lint: format
	$(CARGO_TEST) --no-run --lib --bins --test '*'

format:
	cargo fmt --all --check

setup:
	@tests/packages.sh build demo

setup-test:
	@tests/packages.sh build demo test
	@tests/aws/peer.sh $(TARGET)/moto-venv
