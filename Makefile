# Start with `make demo` or `make test`. docs/testing.md describes the test suites.

SHELL := /bin/bash
TARGET := $(or $(CARGO_TARGET_DIR),target)
TRIPLE := x86_64-unknown-linux-gnu
# The binaries for users: the CLI, and the node agent and provider executables beside it.
DIST := $(TARGET)/dist
# It would replace the wrapper that links the agent statically (.cargo/config.toml).
unexport RUSTC_WRAPPER
DEMO ?= blueprints/examples/local.yaml
VM_PROVIDERS := castrum-provider-libvirt castrum-provider-metal
export CASTRUM_BMC_VENV := $(abspath $(TARGET)/bmc-venv)

# The providers that have a `test-provider-NAME` target. `make test-providers PROVIDERS=aws` selects some.
PROVIDERS ?= local libvirt metal aws

.PHONY: demo demo-libvirt demo-metal clean-demo clean-demo-libvirt clean-demo-metal \
	build build-quick build-quick-vm build-aws agent imager bench setup setup-test setup-vm format deny lint lint-aws list-providers \
	test test-providers test-e2e test-vm test-soak test-all \
	test-unit test-sim test-smoke test-provider-local test-provider-libvirt test-provider-metal test-provider-aws \
	test-scenarios test-scenarios-vm test-soak-sim test-soak-mutants test-soak-aws
# Compiling the AWS SDK takes 8 GiB, and tests on real nodes need all CPUs.
.NOTPARALLEL:

## Using Castrum

demo: setup build-quick
	$(DIST)/castrum apply $(DEMO) --yes
	tests/workload.sh $(DIST)/castrum $(DEMO)

clean-demo:
	$(DIST)/castrum destroy $(DEMO) --yes

# Each has its own testbed of virtual machines. They are emulated, unless you add KVM=1.
demo-libvirt demo-metal: demo-%: setup-vm build-quick-vm
	tests/vm/demo.sh $(DIST)/castrum $* $(if $(KVM),--kvm)

clean-demo-libvirt clean-demo-metal: clean-%:
	tests/vm/testbed.sh down $*

setup:
	@tests/packages.sh build demo

# Lightly optimized, and the two binaries share their compiled dependencies.
build-quick:
	cargo build --profile quick --package castrum --package castrum-agent
	install -D --strip -t $(DIST) $(TARGET)/quick/castrum $(TARGET)/quick/castrum-agent

# With the providers `libvirt` and `metal`. Emulated machines need the optimized agent and imager.
build-quick-vm: agent imager
	cargo build --profile quick --package castrum $(VM_PROVIDERS:%=--package %)
	install -D --strip -t $(DIST) $(addprefix $(TARGET)/quick/,castrum $(VM_PROVIDERS))

# Fully optimized, for production use.
build: agent imager
	cargo build --release --package castrum $(VM_PROVIDERS:%=--package %)
	install -D -t $(DIST) $(addprefix $(TARGET)/release/,castrum $(VM_PROVIDERS))

# One small static file that runs on any distribution.
agent:
	RUSTFLAGS="-C target-feature=+crt-static" cargo build --package castrum-agent --profile agent --target $(TRIPLE)
	install -D $(TARGET)/$(TRIPLE)/agent/castrum-agent $(DIST)/castrum-agent

imager:
	cargo build --release --package castrum-imager
	install -D -t $(DIST) $(TARGET)/release/castrum-imager

AWS := castrum-provider-aws
build-aws:
	cargo build --package $(AWS)
	install -D --strip $(TARGET)/debug/$(AWS) $(DIST)/$(AWS)

bench: setup-vm build
	cargo run --release --package castrum-tests --bin bench

## Test suites. Each one runs its steps in sequence and prints their durations.

SUITE = @MAKE="$(MAKE)" tests/suite.sh $@ $(TARGET)/test-logs

test:
	$(SUITE) setup-test lint test-unit test-sim test-smoke

test-providers:
	$(SUITE) setup-test $(if $(filter libvirt metal,$(PROVIDERS)),setup-vm) lint $(if $(filter aws,$(PROVIDERS)),lint-aws) $(PROVIDERS:%=test-provider-%)

test-e2e:
	$(SUITE) setup-test lint agent test-scenarios

test-vm:
	$(SUITE) setup-test setup-vm lint agent imager test-scenarios-vm

test-soak:
	$(SUITE) setup-test lint lint-aws test-soak-sim test-soak-mutants test-soak-aws

test-all:
	$(SUITE) test test-providers test-e2e test-vm test-soak

list-providers:
	@echo $(PROVIDERS)

## Steps of the suites. Each one also runs alone.

setup-test:
	@tests/packages.sh build demo test
	@tests/venv.sh $(TARGET)/moto-venv tests/aws/requirements.txt >/dev/null

setup-vm:
	@tests/packages.sh build demo vm
	@tests/venv.sh $(CASTRUM_BMC_VENV) tests/vm/requirements.txt >/dev/null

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

# Builds and lints all binaries and tests, except the cloud providers. `cargo test` builds only the programs that have
# integration tests. Naming a test makes `cargo build` use the same dependency features.
lint: format
	$(CARGO_TEST) --no-run --lib --bins --test '*'
	$(CARGO) build $(VM_PROVIDERS:%=--bin %) --test testbed
	install -D --strip -t $(TESTED) $(addprefix $(TARGET)/debug/,castrum castrum-agent castrum-imager $(VM_PROVIDERS))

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

test-provider-libvirt test-provider-metal: test-provider-%: lint
	$(CARGO_TEST) --test testbed -- $*:: --test-threads 3

test-provider-aws: lint lint-aws
	$(CARGO_TEST) --package $(AWS)
	$(CARGO_TEST) --test aws -- --test-threads 3

# With the release agent, whose size and memory use these tests check. ONLY=backup:: selects tests by name.
test-scenarios: lint agent
	install -D -t $(TESTED)/release $(TESTED)/castrum $(DIST)/castrum-agent
	CASTRUM_BIN=$(TESTED)/release/castrum $(CARGO_TEST) --test e2e -- $(SMOKE:%=--skip %) $(ONLY)

# Emulated machines need the optimized agent and imager, and all CPUs. ONLY=mixed selects a test by name.
test-scenarios-vm: lint agent imager
	install -D -t $(TESTED)/release $(addprefix $(TESTED)/,castrum $(VM_PROVIDERS)) $(DIST)/castrum-agent $(DIST)/castrum-imager
	CASTRUM_BIN=$(TESTED)/release/castrum $(CARGO_TEST) --test e2e -- --ignored --nocapture --test-threads 1 vm::$(ONLY)

test-soak-sim: lint
	$(CARGO_TEST) --test sim -- --ignored

test-soak-mutants:
	tests/mutants/run.sh $(TARGET)/mutants

test-soak-aws: lint lint-aws
	CASTRUM_ALL_POINTS=1 $(CARGO_TEST) --test aws -- --include-ignored --test-threads 3
