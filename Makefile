# The two commands of the README are `make demo` and `make test`; the rest is what they are made of.
# Everything built for use lands in $(DIST): the command line and the node agent beside it.

SHELL := /bin/bash
TARGET := $(or $(CARGO_TARGET_DIR),target)
TRIPLE := x86_64-unknown-linux-gnu
DIST := $(TARGET)/dist
DEMO ?= blueprints/examples/local.yaml

.PHONY: demo test test-quick test-nodes test-patient bench build build-aws build-tests agent agent-next setup setup-test format lint clean-demo
# One after the other: the dependencies of `providers/aws` take one compiler of 7 to 8 GiB.
.NOTPARALLEL:

demo: setup build
	$(DIST)/castrum apply $(DEMO) --yes
	tests/workload.sh $(DIST)/castrum $(DEMO)

clean-demo:
	$(DIST)/castrum destroy $(DEMO) --yes

# Real nodes leave the processors idle for a third of the time, and starve all else for seconds when they boot: what has deadlines of
# seconds runs before them, and only what can wait beside them.
test: setup-test build-tests
	$(MAKE) test-patient & patient=$$!; $(MAKE) --keep-going test-quick test-nodes; others=$$?; wait $$patient && exit $$others

test-quick:
	$(CARGO_TEST)

test-nodes:
	$(CARGO_TEST) --test e2e

# Told of in one piece, since others speak meanwhile.
test-patient:
	nice $(CARGO_TEST) --test aws --test worlds >$(TARGET)/patient.txt 2>&1; code=$$?; cat $(TARGET)/patient.txt; exit $$code

# Tests run the programs that are built for them anyway: a release would take all dependencies once more.
AWS := castrum-provider-aws
TESTED := $(TARGET)/tested
test-quick test-nodes test-patient: export CASTRUM_BIN := $(abspath $(TESTED)/castrum)
test-patient: export CASTRUM_PROVIDER_AWS := $(abspath $(TARGET)/debug/$(AWS))

# The SDK of AWS keeps one core busy for minutes at the end: the agents get the other.
build-tests:
	nice -n 19 $(MAKE) agent agent-next & agents=$$!; $(MAKE) lint; built=$$?; wait $$agents && exit $$built
	$(LINTED) cargo build --workspace --bins --test '*'
	install -D -t $(TESTED) $(TARGET)/debug/castrum $(DIST)/castrum-agent $(DIST)/castrum-agent-next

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

# The same source under another version: what nodes are brought from one agent to another with, in tests.
agent-next:
	CASTRUM_AGENT_VERSION=0.1.0-next RUSTFLAGS="-C target-feature=+crt-static" \
		cargo build --package castrum-agent --profile agent --target $(TRIPLE)
	install -D $(TARGET)/$(TRIPLE)/agent/castrum-agent $(DIST)/castrum-agent-next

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
