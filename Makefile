# Start with `make demo` or `make test`. docs/testing.md describes the test suites.

SHELL := /bin/bash
TARGET := $(or $(CARGO_TARGET_DIR),target)
TRIPLE := x86_64-unknown-linux-gnu
# The binaries for users: the CLI, and the node agent and provider executables beside it.
DIST := $(TARGET)/dist
# It would replace the wrapper that links the agent statically (.cargo/config.toml).
unexport RUSTC_WRAPPER
DEMO ?= blueprints/examples/local.yaml

# The providers that have a `test-provider-NAME` target. `make test-providers PROVIDERS=aws` selects some.
PROVIDERS ?= local aws

.PHONY: demo clean-demo build build-quick build-aws agent bench setup setup-test format deny lint lint-aws list-providers \
	test test-providers test-e2e test-soak test-all \
	test-unit test-sim test-smoke test-provider-local test-provider-aws test-scenarios test-soak-sim test-soak-mutants test-soak-aws
# Compiling the AWS SDK takes 8 GiB, and tests on real nodes need all CPUs.
.NOTPARALLEL:

## Using Castrum

demo: setup build-quick
	$(DIST)/castrum apply $(DEMO) --yes
	tests/workload.sh $(DIST)/castrum $(DEMO)

clean-demo:
	$(DIST)/castrum destroy $(DEMO) --yes

setup:
	@tests/packages.sh build demo

# Lightly optimized, and the two binaries share their compiled dependencies.
build-quick:
	cargo build --profile quick --package castrum --package castrum-agent
	install -D --strip -t $(DIST) $(TARGET)/quick/castrum $(TARGET)/quick/castrum-agent

# Fully optimized, for production use.
build: agent
	cargo build --release --package castrum
	install -D $(TARGET)/release/castrum $(DIST)/castrum

# One small static file that runs on any distribution.
agent:
	RUSTFLAGS="-C target-feature=+crt-static" cargo build --package castrum-agent --profile agent --target $(TRIPLE)
	install -D $(TARGET)/$(TRIPLE)/agent/castrum-agent $(DIST)/castrum-agent

AWS := castrum-provider-aws
build-aws:
	cargo build --package $(AWS)
	install -D --strip $(TARGET)/debug/$(AWS) $(DIST)/$(AWS)

bench: build
	cargo run --release --package castrum-tests --bin bench

## Test suites. Each one runs its steps in sequence and prints their durations.

SUITE = @MAKE="$(MAKE)" tests/suite.sh $@ $(TARGET)/test-logs

test:
	$(SUITE) setup-test lint test-unit test-sim test-smoke

test-providers:
	$(SUITE) setup-test lint $(if $(filter aws,$(PROVIDERS)),lint-aws) $(PROVIDERS:%=test-provider-%)

test-e2e:
	$(SUITE) setup-test lint agent test-scenarios

test-soak:
	$(SUITE) setup-test lint lint-aws test-soak-sim test-soak-mutants test-soak-aws

test-all:
	$(SUITE) test test-providers test-e2e test-soak

list-providers:
	@echo $(PROVIDERS)

## Steps of the suites. Each one also runs alone.

setup-test:
	@tests/packages.sh build demo test
	@tests/aws/peer.sh $(TARGET)/moto-venv >/dev/null

# Not part of the gate. It needs `cargo install cargo-deny`.
deny:
	cargo deny check bans licenses sources

format:
	cargo fmt --all --check

# Clippy compiles our crates here, because `cargo clippy` would process all dependencies a second time.
SEPARATOR := __CLIPPY_HACKERY__
CARGO := env RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS="--no-deps$(SEPARATOR)--deny$(SEPARATOR)warnings$(SEPARATOR)" cargo
# Always the default members: another selection would rebuild dependencies with other features.
CARGO_TEST := $(CARGO) test --no-fail-fast
# The binaries that tests run, stripped because every node gets a copy of the agent.
TESTED := $(abspath $(TARGET)/tested)
test-%: export CASTRUM_BIN := $(TESTED)/castrum
test-%: export CASTRUM_PROVIDER_AWS := $(TESTED)/$(AWS)

# Builds and lints all binaries and tests, except the cloud providers.
lint: format
	$(CARGO_TEST) --no-run --lib --bins --test '*'
	install -D --strip -t $(TESTED) $(TARGET)/debug/castrum $(TARGET)/debug/castrum-agent

lint-aws:
	$(CARGO) build --package $(AWS) --all-targets
	install -D --strip -t $(TESTED) $(TARGET)/debug/$(AWS)

# Many of these tests wait for a timer or a child process, so more threads than cores finish sooner.
test-unit: lint
	$(CARGO_TEST) -- --test-threads 4

test-sim: lint
	$(CARGO_TEST) --test sim

SMOKE := lifecycle:: existing::
test-smoke: lint
	$(CARGO_TEST) --test e2e -- $(SMOKE)

test-provider-local: lint
	$(CARGO_TEST) --test nodes

test-provider-aws: lint lint-aws
	$(CARGO_TEST) --package $(AWS)
	$(CARGO_TEST) --test aws -- --test-threads 3

# With the release agent, whose size and memory use these tests check. ONLY=backup:: selects tests by name.
test-scenarios: lint agent
	install -D -t $(TESTED)/release $(TESTED)/castrum $(DIST)/castrum-agent
	CASTRUM_BIN=$(TESTED)/release/castrum $(CARGO_TEST) --test e2e -- $(SMOKE:%=--skip %) $(ONLY)

test-soak-sim: lint
	$(CARGO_TEST) --test sim -- --ignored

test-soak-mutants:
	tests/mutants/run.sh $(TARGET)/mutants

test-soak-aws: lint lint-aws
	CASTRUM_ALL_POINTS=1 $(CARGO_TEST) --test aws -- --include-ignored --test-threads 3
