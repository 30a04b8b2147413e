# Start with `make demo` or `make test`. docs/testing.md describes the test suites.

SHELL := /bin/bash
TARGET := $(or $(CARGO_TARGET_DIR),target)
TRIPLE := $(shell uname -m)-unknown-linux-gnu
TRIPLE_amd64 := x86_64-unknown-linux-gnu
TRIPLE_arm64 := aarch64-unknown-linux-gnu
# The binaries for users: the CLI, and the node agent and provider executables beside it.
DIST := $(TARGET)/dist
# Cargo runs as the user. Only commands that install packages or create nodes run as root, and so do the test programs.
AS_ROOT := $(CURDIR)/tests/scripts/as-root.sh
# It would replace the wrapper that links the agent statically (.cargo/config.toml).
unexport RUSTC_WRAPPER
# `make demo DEMO=blueprints/examples/custom-stack.yaml` runs the example stack instead of Kubernetes.
DEMO ?= blueprints/examples/demo.yaml
DEMO_PROGRAMS := castrum castrum-agent castrum-kube castrum-provider-local
LINUX_PROVIDERS := $(addprefix castrum-provider-,libvirt local metal)
export CASTRUM_BMC_VENV := $(abspath $(TARGET)/bmc-venv)
OIDC_VERSION := 8.8.1
export CASTRUM_OIDC_PREFIX := $(abspath $(TARGET)/oidc-provider-$(OIDC_VERSION))
export CASTRUM_PROMTOOL := $(abspath $(TARGET)/promtool/promtool)
export CASTRUM_CONFORMANCE := $(abspath $(TARGET)/conformance)

# Each cloud provider is built alone, so that nothing else waits for its SDK or changes the SDK's features.
CLOUDS := aws gcp azure openstack
# The clouds that need no testbed.
EMULATED := $(filter-out openstack,$(CLOUDS))
# The providers that `make test-providers` tests. `make test-providers PROVIDERS=aws` selects some.
PROVIDERS ?= local libvirt metal $(EMULATED)

.PHONY: demo demo-libvirt demo-metal clean-demo clean-demo-libvirt clean-demo-metal \
	build build-quick build-quick-vm agent kube nodes-amd64 nodes-arm64 cli imager install uninstall dist dist-macos debian-mirror sbom pins bench bench-clouds setup setup-test setup-oidc setup-promtool setup-browser setup-clouds setup-conformance setup-vm format deny advisories lint lint-docs lint-scripts lint-workflows list-providers \
	test test-providers test-openstack test-clouds-boot test-e2e test-kubernetes test-conformance test-resilience test-ssh test-distributions test-software test-catalog test-volumes test-sources test-vm test-soak test-fuzz test-all test-live test-upstream \
	setup-cross build-arm64 test-platforms test-macos test-cli-arm64 test-scenarios-arm64 test-outbound \
	test-unit test-sim test-smoke test-provider-local test-provider-libvirt test-provider-metal test-aws-faults \
	test-scenarios test-scenarios-kubernetes test-scenarios-conformance test-scenarios-resilience test-scenarios-ssh test-scenarios-distributions test-scenarios-software test-scenarios-catalog test-scenarios-volumes test-scenarios-sources test-mirror test-scenarios-vm test-soak-sim test-soak-mutants test-soak-aws test-soak-clouds test-azurite \
	$(foreach step,build build-quick lint test-unit test-provider test-boot,$(CLOUDS:%=$(step)-%))
# Compiling the AWS SDK takes 8 GiB, and tests on real nodes need all CPUs.
.NOTPARALLEL:

# The Debian mirror for machines without apt. The default is the one in this machine's apt sources, without its login.
# Debian's cloud images keep the URL in a mirror list. Other distributions get the default of mmdebstrap.
DEBIAN_MIRROR ?= $(shell { apt-get indextargets --format '$$(SITE)' 'Origin: Debian'; cat /etc/apt/mirrors/debian.list; \
	grep -qx ID=debian /etc/os-release && apt-get indextargets --no-release-info --format '$$(SITE)' 'Component: main'; \
	grep -o 'http://[a-z.]*/debian' /usr/bin/mmdebstrap; } 2>/dev/null | \
	grep -m1 '^http[^@]*/debian$$')
build build-quick build-quick-vm cli: export CASTRUM_DEFAULT_DEBIAN_MIRROR = $(DEBIAN_MIRROR)
ifeq ($(shell grep -sx ID=debian /etc/os-release),)
test-%: export CASTRUM_DEBIAN_MIRROR ?= $(DEBIAN_MIRROR)
endif
# A stale mirror must not break the demo or the tests.
demo demo-libvirt demo-metal bench: export CASTRUM_ACCEPT_EXPIRED_LISTS ?= 1
test-%: export CASTRUM_ACCEPT_EXPIRED_LISTS ?= 1
# The nodes of tests and benchmarks have no route out.
bench: export CASTRUM_LOCAL_OUTBOUND := 0
test-%: export CASTRUM_LOCAL_OUTBOUND := 0

## Using Castrum

demo: setup build-quick
	$(AS_ROOT) $(DIST)/castrum apply $(DEMO) --yes
	@$(AS_ROOT) tests/scripts/workload.sh $(DIST)/castrum $(DEMO)
	@$(AS_ROOT) tests/scripts/dashboard.sh start $(DIST)/castrum $(DEMO)

clean-demo:
	@$(AS_ROOT) tests/scripts/dashboard.sh stop $(DIST)/castrum $(DEMO)
	$(AS_ROOT) $(DIST)/castrum destroy $(DEMO) --yes

# Each has its own testbed of virtual machines. They are emulated, unless you add KVM=1.
demo-libvirt demo-metal: demo-%: setup-vm build-quick-vm
	$(AS_ROOT) tests/scripts/demo-vm.sh $(DIST)/castrum $* $(if $(KVM),--kvm)

clean-demo-libvirt clean-demo-metal: clean-%:
	$(AS_ROOT) tests/emulators/vm/testbed.sh down $*

setup:
	@tests/scripts/packages.sh build demo

# Hardly optimized, and the binaries share their compiled dependencies.
build-quick:
	cargo build --profile quick $(DEMO_PROGRAMS:%=--package %)
	install -D --strip -t $(DIST) $(addprefix $(TARGET)/quick/,$(DEMO_PROGRAMS))

# With the providers `libvirt` and `metal`. Emulated machines need the optimized agent and imager.
build-quick-vm: agent kube imager
	cargo build --profile quick --package castrum $(LINUX_PROVIDERS:%=--package %)
	install -D --strip -t $(DIST) $(addprefix $(TARGET)/quick/,castrum $(LINUX_PROVIDERS))

# Fully optimized, for production use.
build: agent kube imager
	$(if $(DEBIAN_MIRROR),,@echo 'warning: no Debian mirror was found, so the CLI gets no default one; set DEBIAN_MIRROR=URL' >&2)
	cargo build --release --package castrum $(LINUX_PROVIDERS:%=--package %)
	install -D -t $(DIST) $(addprefix $(TARGET)/release/,castrum $(LINUX_PROVIDERS))

# Small static files that run on any distribution. Each is built alone, so that it gets no dependency feature of the other.
agent kube:
	RUSTFLAGS="-C target-feature=+crt-static" cargo build --package castrum-$@ --profile agent --target $(TRIPLE)
	install -D -t $(DIST) $(TARGET)/$(TRIPLE)/agent/castrum-$@

# The same two programs for nodes of one architecture, whatever this machine is.
nodes-amd64 nodes-arm64: nodes-%:
	for program in castrum-agent castrum-kube; do \
		installer/packaging/cross.sh $(TRIPLE_$*) cargo build --package $$program --profile agent && \
		install -D $(TARGET)/$(TRIPLE_$*)/agent/$$program $(DIST)/$$program-$* || exit; \
	done

# Only the CLI. This is the build for macOS.
cli:
	cargo build --release --package castrum
	mkdir -p $(DIST) && install $(TARGET)/release/castrum $(DIST)

imager:
	cargo build --release --package castrum-imager
	install -D -t $(DIST) $(TARGET)/release/castrum-imager

$(CLOUDS:%=build-%): build-%:
	cargo build --release --package castrum-provider-$*
	mkdir -p $(DIST) && install $(TARGET)/release/castrum-provider-$* $(DIST)

# The development profile, whose dependencies the provider's tests also use.
$(CLOUDS:%=build-quick-%): build-quick-%:
	cargo build --package castrum-provider-$*
	mkdir -p $(DIST) && install -s $(TARGET)/debug/castrum-provider-$* $(DIST)

# Installs the binaries of the last build. It builds nothing, so that `sudo make install` does not run Cargo as root.
PREFIX ?= /usr/local
install:
	DESTDIR="$(DESTDIR)" PREFIX="$(PREFIX)" installer/packaging/package.sh install $(DIST)

uninstall:
	DESTDIR="$(DESTDIR)" PREFIX="$(PREFIX)" installer/packaging/package.sh uninstall

# A tarball and a .deb with all providers, and their checksums.
dist: build $(CLOUDS:%=build-%)
	installer/packaging/package.sh dist $(DIST) $(TARGET)/packages

# $(DIST) must have the files of `make nodes-amd64 nodes-arm64` from a Linux machine.
dist-macos: cli $(CLOUDS:%=build-%)
	installer/packaging/package-macos.sh $(DIST) $(TARGET)/packages

debian-mirror:
	@echo $(DEBIAN_MIRROR)

# The crates in the programs, as CycloneDX. It compiles nothing.
sbom:
	mkdir -p $(TARGET)/packages
	installer/packaging/sbom.py castrum $(addprefix castrum-,agent imager kube) $(LINUX_PROVIDERS) $(CLOUDS:%=castrum-provider-%) >$(TARGET)/packages/castrum.cdx.json

# The documentation as a site with search, in $(TARGET)/docs. An mdBook on PATH takes precedence over the pinned one.
MDBOOK_VERSION := 0.5.2
MDBOOK_ROOT := $(abspath $(TARGET)/mdbook-$(MDBOOK_VERSION))
.PHONY: docs
docs: export PATH := $(PATH):$(MDBOOK_ROOT)/bin
docs:
	@command -v mdbook >/dev/null || cargo install mdbook --version $(MDBOOK_VERSION) --locked --root $(MDBOOK_ROOT)
	docs/site/build.py $(TARGET)/docs
	docs/site/check_links.py $(TARGET)/docs

# ONLY=kubernetes selects benchmarks by name. Only the programs that `bench` measures need an optimized build.
bench: setup-vm build $(if $(ONLY),,bench-clouds)
	$(CARGO) build --bin bench --test clouds
	$(TARGET)/debug/bench $(ONLY)

# Counts API calls, so it needs no optimized build. OpenStack is included while its testbed is up.
BENCH_CLOUDS ?= $(EMULATED) $(if $(wildcard $(TARGET)/openstack/run/ready),openstack)
bench-clouds: setup-test lint $(BENCH_CLOUDS:%=lint-%)
	$(CARGO) build --bin bench --test clouds
	CASTRUM_BIN=$(TESTED)/castrum $(TARGET)/debug/bench clouds $(BENCH_CLOUDS)

## Test suites. Each one runs its steps in sequence and prints their durations.

SUITE = @MAKE="$(MAKE)" tests/scripts/suite.sh $@ $(TARGET)/test-logs

test:
	$(SUITE) setup-test lint-scripts lint test-unit test-sim test-smoke

test-providers:
	$(SUITE) setup-test $(if $(filter libvirt metal,$(PROVIDERS)),setup-vm) lint $(addprefix lint-,$(filter $(CLOUDS),$(PROVIDERS))) \
		$(PROVIDERS:%=test-provider-%) $(if $(filter aws,$(PROVIDERS)),test-aws-faults)

test-openstack:
	$(SUITE) setup-test lint lint-openstack test-provider-openstack

test-clouds-boot:
	$(SUITE) setup-test lint $(CLOUDS:%=lint-%) $(CLOUDS:%=test-boot-%)

test-e2e:
	$(SUITE) setup-test lint agent test-scenarios

test-kubernetes:
	$(SUITE) setup-test setup-oidc setup-promtool lint agent test-scenarios-kubernetes

test-conformance:
	$(SUITE) setup-test setup-conformance lint test-scenarios-conformance

test-resilience test-ssh test-distributions test-volumes: test-%:
	$(SUITE) setup-test lint test-scenarios-$*

test-software:
	$(SUITE) setup-test setup-browser lint test-scenarios-software

test-catalog:
	$(SUITE) setup-test lint test-scenarios-catalog

test-sources:
	$(SUITE) setup-test lint test-mirror test-scenarios-sources

test-vm:
	$(SUITE) setup-test setup-vm lint agent kube imager test-scenarios-vm

test-platforms:
	$(SUITE) setup-test setup-vm setup-cross lint build-arm64 test-cli-arm64 test-macos test-scenarios-arm64 test-outbound

test-soak:
	$(SUITE) setup-test lint $(EMULATED:%=lint-%) test-soak-sim test-soak-mutants test-soak-aws test-soak-clouds test-azurite

# ONLY=archive selects a target. FUZZ_SECONDS is the time for each; with 0, the targets only run their corpus.
FUZZ_SECONDS ?= 600
CARGO_FUZZ_VERSION := 0.13.2
CARGO_FUZZ_ROOT := $(abspath $(TARGET)/cargo-fuzz-$(CARGO_FUZZ_VERSION))
test-fuzz: export PATH := $(CARGO_FUZZ_ROOT)/bin:$(PATH)
test-fuzz:
	@tests/scripts/packages.sh fuzz
	@test -x $(CARGO_FUZZ_ROOT)/bin/cargo-fuzz || cargo install cargo-fuzz --version $(CARGO_FUZZ_VERSION) --locked --debug --root $(CARGO_FUZZ_ROOT)
	tests/fuzz/run.sh $(TARGET) $(FUZZ_SECONDS) $(ONLY)

test-all:
	$(SUITE) test test-providers test-openstack test-clouds-boot test-e2e test-kubernetes test-conformance test-resilience test-ssh test-distributions test-software test-catalog test-volumes test-sources test-vm test-platforms test-soak test-fuzz

# Uses a real account, so it is part of no suite. Its project is outside $(TARGET), because `cargo clean` must not lose a cluster.
test-live:
	$(if $(and $(filter $(CLOUDS),$(PROVIDER)),$(wildcard $(SETTINGS))),,$(error set PROVIDER to one of $(CLOUDS), and SETTINGS to a YAML file; see docs/testing.md))
	@tests/scripts/packages.sh build
	$(MAKE) build-quick build-quick-$(PROVIDER)
	tests/suites/live/run.py --castrum $(DIST)/castrum --provider $(PROVIDER) --settings "$(SETTINGS)" --dir .live/$(PROVIDER) \
		$(if $(VERSIONS),--versions $(VERSIONS)) $(if $(filter 1,$(YES)),--yes)

# Needs the internet, so it is part of no suite. CHECK=conformance or CHECK=cilium selects a check, and KUBERNETES=1.36 a version.
test-upstream: setup build-quick
	$(AS_ROOT) tests/suites/upstream/run.sh $(DIST)/castrum $(or $(CHECK),workload) $(TARGET)/test-logs/upstream $(KUBERNETES)

list-providers:
	@echo $(PROVIDERS)

## Steps of the suites. Each one also runs alone.

setup-test:
	@tests/scripts/packages.sh build demo test
	@tests/scripts/venv.sh $(TARGET)/moto-venv tests/emulators/aws/requirements.txt >/dev/null

setup-oidc:
	@test -e $(CASTRUM_OIDC_PREFIX)/package-lock.json || \
		npm install --prefix $(CASTRUM_OIDC_PREFIX) --ignore-scripts --no-audit --no-fund --silent oidc-provider@$(OIDC_VERSION)

# Debian 12 has the program only in the server's package, whose installation would start a service.
setup-promtool:
	@test -x $(CASTRUM_PROMTOOL) || { mkdir -p $(TARGET)/promtool && cd $(TARGET)/promtool && \
		{ apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus; } && \
		dpkg-deb --fsys-tarfile *.deb | tar -x --strip-components 3 ./usr/bin/promtool && rm *.deb; }

setup-browser:
	@tests/scripts/packages.sh browser

setup-clouds:
	@tests/scripts/packages.sh clouds

setup-conformance:
	@tests/scripts/packages.sh build demo
	@DEBIAN_MIRROR="$(DEBIAN_MIRROR)" tests/suites/conformance/build.sh $(CASTRUM_CONFORMANCE)
	@DEBIAN_MIRROR="$(DEBIAN_MIRROR)" tests/suites/conformance/images.sh $(CASTRUM_CONFORMANCE)

setup-vm:
	@tests/scripts/packages.sh build demo vm
	@tests/scripts/venv.sh $(CASTRUM_BMC_VENV) tests/emulators/vm/requirements.txt >/dev/null

setup-cross:
	@tests/scripts/packages.sh build cross
	@tests/scripts/venv.sh $(TARGET)/zig-venv tests/suites/platforms/requirements.txt >/dev/null

# Not part of `make test`. It needs `cargo install cargo-deny`. A cloud provider may bring any dependency that its SDK needs.
deny:
	cargo deny --workspace check licenses sources
	cargo deny --workspace $(CLOUDS:%=--exclude castrum-provider-%) check bans

# Also needs cargo-deny, which downloads the RustSec database.
advisories:
	cargo deny --workspace $(addprefix --target ,$(TRIPLE_amd64) $(TRIPLE_arm64) aarch64-apple-darwin) check advisories

# Not part of `make test`, because Debian 12 has no package of actionlint. CONTRIBUTING.md shows how to install it.
lint-workflows:
	actionlint

# Not part of `make test`, because it processes all dependencies a second time.
lint-docs:
	RUSTDOCFLAGS=-Dwarnings cargo doc --no-deps --document-private-items

format:
	cargo fmt --all --check
	cargo fmt --manifest-path tests/fuzz/Cargo.toml --check

SCRIPT_DIRS := .cargo .ci blueprints docs installer node-agent providers tests
lint-scripts:
	@tests/scripts/packages.sh lint
	@tests/scripts/venv.sh $(TARGET)/lint-venv tests/scripts/lint/requirements.txt >/dev/null
	$(TARGET)/lint-venv/bin/ruff check --no-cache $(SCRIPT_DIRS)
	tests/scripts/lint/shell.sh $(SCRIPT_DIRS)

# Clippy compiles our crates here, because `cargo clippy` would process all dependencies a second time.
SEPARATOR := __CLIPPY_HACKERY__
CARGO := env RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS="--no-deps$(SEPARATOR)--deny$(SEPARATOR)warnings$(SEPARATOR)" cargo
# Always the default members: another selection would rebuild dependencies with other features.
CARGO_TEST := $(CARGO) test --no-fail-fast --config 'target."cfg(unix)".runner=["$(AS_ROOT)"]'
# Otherwise the snapshot tests would run Cargo to find the directory.
export INSTA_WORKSPACE_ROOT := $(CURDIR)
# The binaries that tests run, stripped because every node gets a copy of the agent.
TESTED := $(abspath $(TARGET)/tested)
test-%: export CASTRUM_BIN := $(TESTED)/castrum

# Builds and lints all binaries and tests, except the cloud providers. `cargo test` builds only the programs that have
# integration tests. Naming a test makes `cargo build` use the same dependency features.
lint: format
	$(CARGO_TEST) --no-run --lib --bins --test '*'
	$(CARGO) build --bin castrum-kube $(LINUX_PROVIDERS:%=--bin %) --test testbed
	install -D --strip -t $(TESTED) $(addprefix $(TARGET)/debug/,castrum castrum-agent castrum-kube castrum-imager $(LINUX_PROVIDERS))

$(CLOUDS:%=lint-%): lint-%:
	$(CARGO) build --package castrum-provider-$* --all-targets
	install -D --strip -t $(TESTED) $(TARGET)/debug/castrum-provider-$*

# Regenerates installer/artifacts/data/pins.tsv from the mirror's current package lists.
pins:
	UPDATE_PINS=1 CASTRUM_DEBIAN_MIRROR="$(DEBIAN_MIRROR)" $(CARGO) test --lib shipped_pins_cover

# Many of these tests wait for a timer or a child process, so more threads than cores finish sooner.
test-unit: lint
	$(CARGO_TEST) -- --test-threads 4

test-sim: lint
	$(CARGO_TEST) --test sim

test-smoke: lint
	$(CARGO_TEST) --test e2e -- smoke::

test-provider-local: lint
	$(CARGO_TEST) --test nodes

test-provider-libvirt test-provider-metal: test-provider-%: lint
	$(CARGO_TEST) --test testbed -- $*:: --test-threads 3

$(CLOUDS:%=test-unit-%): test-unit-%: lint-%
	$(CARGO_TEST) --package castrum-provider-$*

test-provider-openstack test-boot-openstack: WITH_TESTBED := tests/emulators/openstack/testbed.sh run

$(CLOUDS:%=test-provider-%): test-provider-%: lint test-unit-%
	$(WITH_TESTBED) $(CARGO_TEST) --test clouds -- $*:: --test-threads 3

# ONLY=example selects a test by the rest of its name.
$(CLOUDS:%=test-boot-%): test-boot-%: setup-clouds lint lint-%
	$(WITH_TESTBED) $(CARGO_TEST) --test e2e -- --test-threads 1 ::$*_$(ONLY)

# The tests that only `aws` has, such as those for stale reads and client tokens.
test-aws-faults: lint lint-aws
	$(CARGO_TEST) --test aws -- --test-threads 3

# With the release agent, whose size and memory use these tests check. ONLY=backup:: selects tests by name.
test-scenarios: lint agent
	install -D -t $(TESTED)/release $(TESTED)/castrum{,-kube,-provider-local} $(DIST)/castrum-agent
	CASTRUM_BIN=$(TESTED)/release/castrum $(CARGO_TEST) --test e2e -- e2e::$(ONLY)

# One cluster at a time, because each needs all CPUs. ONLY=upgrade selects a test by name.
test-scenarios-kubernetes: lint agent
	install -D -t $(TESTED)/release $(TESTED)/castrum{,-kube,-provider-local} $(DIST)/castrum-agent
	DEBIAN_MIRROR="$(DEBIAN_MIRROR)" CASTRUM_BIN=$(TESTED)/release/castrum $(CARGO_TEST) --test e2e -- --test-threads 1 kubernetes::$(ONLY)

# ONLY='DNS.*Conformance' selects upstream tests by a regular expression.
test-scenarios-conformance: lint
	CASTRUM_FOCUS='$(ONLY)' $(CARGO_TEST) --test e2e -- conformance::

# ONLY=bastion selects tests by name.
test-scenarios-resilience test-scenarios-ssh test-scenarios-distributions test-scenarios-volumes: test-scenarios-%: lint
	$(CARGO_TEST) --test e2e -- --test-threads 1 $*::$(ONLY)

# ONLY=bundle selects a test by name.
test-scenarios-software: lint
	$(CARGO_TEST) --test e2e -- --test-threads 1 software::$(ONLY)

# CASTRUM_PACKAGES=gitea,nats selects packages.
test-scenarios-catalog: lint
	$(CARGO_TEST) --test e2e -- catalog::

test-mirror: lint
	$(CARGO_TEST) --lib --test without_apt -- --ignored real_mirror

# ONLY=upstream selects a test by name.
test-scenarios-sources: lint
	DEBIAN_MIRROR="$(DEBIAN_MIRROR)" $(CARGO_TEST) --test e2e -- --test-threads 1 sources::$(ONLY)

# Emulated machines need the optimized agent and imager, and all CPUs. ONLY=mixed selects a test by name.
test-scenarios-vm: lint agent kube imager
	install -D -t $(TESTED)/release $(addprefix $(TESTED)/,castrum $(LINUX_PROVIDERS)) $(addprefix $(DIST)/castrum-,agent kube imager)
	CASTRUM_BIN=$(TESTED)/release/castrum $(CARGO_TEST) --test e2e -- --nocapture --test-threads 1 vm::$(ONLY)

ARM64 := $(TARGET)/$(TRIPLE_arm64)/quick
build-arm64:
	installer/packaging/cross.sh $(TRIPLE_arm64) cargo build --profile quick $(DEMO_PROGRAMS:%=--package %)

test-cli-arm64: build-arm64
	tests/suites/platforms/cli.sh qemu-aarch64-static -cpu cortex-a57 -L /usr/aarch64-linux-gnu $(abspath $(ARM64))/castrum

# Zig compiles the C code. Linking would need Apple's SDK.
test-macos:
	PATH="$(abspath $(TARGET))/zig-venv/bin:$$PATH" installer/packaging/cross.sh aarch64-apple-darwin cargo-zigbuild check --profile quick --package castrum

test-scenarios-arm64: lint build-arm64
	for program in castrum-agent castrum-kube; do aarch64-linux-gnu-strip -o $(TESTED)/$$program-arm64 $(ARM64)/$$program || exit; done
	$(CARGO_TEST) --test e2e -- --nocapture arm64::

test-outbound: lint
	$(CARGO_TEST) --test e2e -- outbound::

test-soak-sim: lint
	$(CARGO_TEST) --test sim --test approval -- --ignored

test-soak-mutants:
	tests/suites/soak/mutants/run.sh $(TARGET)/mutants

test-soak-aws: lint lint-aws
	CASTRUM_ALL_POINTS=1 $(CARGO_TEST) --test aws -- --include-ignored --test-threads 3

test-soak-clouds: lint $(EMULATED:%=lint-%)
	CASTRUM_ALL_POINTS=1 $(CARGO_TEST) --test clouds -- no_orphans --skip openstack:: --test-threads 3

test-azurite: lint
	$(CARGO_TEST) --test state -- --ignored
