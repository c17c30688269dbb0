# `make demo` and `make test` do all set-up on a fresh Debian or Ubuntu machine with a Rust toolchain.

SHELL := /bin/bash
SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
CARGO ?= cargo
export CARGO
TARGET := $(or $(CARGO_TARGET_DIR),target)
PREFIX ?= /usr/local
# What the build and the tests need of Debian. Nothing of it is needed on a host that only runs stack.
BUILD_PACKAGES := gcc libc6-dev make python3
# Only packages without a service. scripts/test-clients unpacks the other programs of the tests.
CHECK_PACKAGES := $(BUILD_PACKAGES) git
TEST_PACKAGES := $(CHECK_PACKAGES) ca-certificates curl debootstrap faketime iproute2 jq openssl python3-pip xz-utils zstd
DIST_PACKAGES := $(BUILD_PACKAGES) git dpkg-dev rpm xz-utils
BENCH_PACKAGES := dnsmasq-base iptables runc
# Root's PATH for the scripts that use unpacked programs.
CLIENTS_PATH := $(CURDIR)/target/clients/bin:$$PATH
# `make bench-builds RUNS=9 OPTIONS=--debian`. `stack-bench SUITE --help` lists the options.
BENCH = $(SUDO) "$(TARGET)/release/stack-bench" --programs "$(or $(STACK_PROGRAMS),target/release)" $(if $(RUNS),--runs $(RUNS))
BENCH_SUITES := $(addprefix bench-,containers phases services writes failover images builds edits swarm volumes ingress console idle)

.PHONY: all build static install dist test-release demo-programs demo console console-bundle check test test-full differential soak bench bench-tool services-image benchmarks $(BENCH_SUITES) bench-hosts bench-quick bench-networks bench-access bench-scale profile fix lint preflight packages test-packages

all: build

packages:
	@scripts/install-packages $(BUILD_PACKAGES)

preflight:
	@scripts/preflight --root

test-packages: preflight
	@scripts/install-packages $(TEST_PACKAGES)
	@scripts/test-clients

# All programs for this machine, in target/release. `dist` adds link-time optimisation.
build: packages
	@from=$$(scripts/build) && mkdir -p target/release && \
		cp --remove-destination "$$from"/{stack,stackd,stack-shim,stack-tunnel,stack-proxy,visits-web,visits-worker} target/release

# What `build` once left out.
static: build

# Puts what `make build` made in place: `make install DESTDIR=/tmp/root PREFIX=/usr`. Starts nothing.
install:
	@rm -rf target/pages && target/release/stack pages target/pages && scripts/check-licences --text >target/pages/licences
	@scripts/stage target/release target/pages "$(DESTDIR)" "$(PREFIX)"

# Tarballs and packages in target/dist: `make dist PROCESSORS="x86_64 aarch64"`.
dist:
	@scripts/install-packages $(DIST_PACKAGES)
	@scripts/dist $(PROCESSORS)

# What `make dist` made, tried as people get it.
test-release: test-packages
	@$(SUDO) env "PATH=$(CLIENTS_PATH)" "RUSTUP_HOME=$${RUSTUP_HOME:-$$HOME/.rustup}" scripts/test-release

# Compiled soon rather than well.
demo-programs: preflight packages
	CARGO_INCREMENTAL=0 $(CARGO) build -p stack -p stackd -p stack-tunnel -p stack-proxy -p stack-shim \
		--config profile.dev.package.stack-model.opt-level=0 --config profile.dev.package.stack-planner.opt-level=0
	$(CARGO) rustc -p visits --bin visits-web -- -C target-feature=+crt-static
	$(CARGO) rustc -p visits --bin visits-worker -- -C target-feature=+crt-static

demo: demo-programs
	@$(SUDO) "$(TARGET)/debug/stack" demo

# The files of the web console, which the next build of `stack` embeds.
console-bundle: packages
	@scripts/console bundle

# A demo cluster with its console, until Ctrl-C.
console: console-bundle
	@$(MAKE) --no-print-directory demo-programs
	@$(SUDO) "$(TARGET)/debug/stack" demo --console

# The three tiers of tests. Each takes filters: `make test TESTS="e2e::volumes planner"`.
check:
	@scripts/preflight
	@scripts/install-packages $(CHECK_PACKAGES)
	@scripts/test check $(TESTS)

test: preflight
	@scripts/install-packages $(TEST_PACKAGES)
	@scripts/test test $(TESTS)

# The soak tests use the optimised programs of `dist`. Other tests need the crash points of a debug build.
test-full: test-packages
	@scripts/test-images guest crowded services
	@scripts/install-packages libseccomp-dev pkg-config
	@scripts/build-releases
	@$(if $(TESTS),,$(MAKE) --no-print-directory dist)
	@$(if $(TESTS),,RELEASE_PROGRAMS="$(abspath $(TARGET))/$$(rustc --print host-tuple)/release-lto") scripts/test full $(TESTS)
	@$(if $(TESTS),,$(MAKE) --no-print-directory test-release)

# Generated cases for stackd and a real dockerd: `make differential KIND=builds SEEDS=500 COUNT=1000`.
KIND ?= all
SEEDS ?= 1
COUNT ?= 100
differential: test-packages
	$(CARGO) build -p stack-differential $(if $(STACK_PROGRAMS),,-p stackd -p stack-shim)
	@$(SUDO) "$(TARGET)/debug/stack-differential" --programs "$(or $(STACK_PROGRAMS),$(TARGET)/debug)" \
		--kind $(KIND) --seeds $(SEEDS) --count $(COUNT) $(OPTIONS)

# A generated operator on clusters of `stack dev`: `make soak SEEDS=500 COUNT=40`, or `MINUTES=120` instead of a count.
soak: test-packages
	$(CARGO) build -p stack-soak $(if $(STACK_PROGRAMS),,-p stack -p stackd -p stack-shim -p stack-tunnel -p stack-proxy)
	@mkdir -p "$(TARGET)/soak"
	@$(SUDO) env "PATH=$(CLIENTS_PATH)" "$(TARGET)/debug/stack-soak" --programs "$(or $(STACK_PROGRAMS),$(TARGET)/debug)" --output "$(TARGET)/soak" \
		--seeds $(SEEDS) $(if $(MINUTES),--minutes $(MINUTES),--count $(COUNT)) $(OPTIONS)

bench: $(BENCH_SUITES) bench-networks bench-access bench-scale

bench-tool: $(if $(STACK_PROGRAMS),,build) test-packages
	@scripts/install-packages $(BENCH_PACKAGES)
	@scripts/test-clients --benchmarks
	@$(if $(filter --debian,$(OPTIONS)),scripts/test-images services)
	$(CARGO) build --release -p stack-bench

$(BENCH_SUITES): bench-%: bench-tool
	@$(BENCH) $* $(OPTIONS)

bench-volumes: services-image

services-image: test-packages
	@scripts/test-images services

bench-hosts: bench-containers bench-services bench-writes bench-failover

bench-quick: bench-tool
	@$(BENCH) containers --quick
	@$(BENCH) builds --quick

bench-console: benchmarks

profile: bench-phases

# The benchmarks that link crates of the product.
benchmarks: build test-packages
	@scripts/install-packages $(BENCH_PACKAGES)
	@scripts/console tests
	@from=$$(scripts/build --benchmarks) && mkdir -p target/release/examples && \
		cp --remove-destination "$$from"/examples/{write,access,planner,agents,network,name_server}_benchmark target/release/examples

# The share of authorisation in a request, with 1,000 credentials.
bench-access: benchmarks
	@target/release/examples/access_benchmark

# The log and the planner alone, then simulated agents with three controllers: `make bench-scale AGENTS="100 5000"`.
bench-scale: benchmarks
	@target/release/examples/write_benchmark 2
	@target/release/examples/planner_benchmark
	@ulimit -n "$$(ulimit -Hn)" && target/release/examples/agents_benchmark $(AGENTS)

# The networks between hosts beside what they are made of, and the name server beside a plain one.
bench-networks: benchmarks
	@$(SUDO) target/release/examples/network_benchmark
	@$(SUDO) target/release/examples/name_server_benchmark

lint: packages
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings
	$(CARGO) build -p stack-api --example openapi
	scripts/console check "$(TARGET)/debug/examples/openapi"

fix:
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all
	scripts/console fix
