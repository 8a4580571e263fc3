# Run `make` to list the targets. docs/design/testing.md describes the test tiers.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL: # steps are timed and would compete for cores

# Only the race detector needs cgo. With one setting, all other builds share their compiled packages.
export CGO_ENABLED := 0

STEP := @scripts/step
TOOL := $(CURDIR)/scripts/tool
GOLINES := $(TOOL) golines -m 120 --ignore-generated --no-reformat-tags --no-chain-split-dots --base-formatter gofmt
GOTEST := $(CURDIR)/scripts/gotest

# Nested modules keep large SDKs and drivers out of the root module's dependencies.
GUARD_MODULES := tokens/guard/sql/sqltest tokens/guard/cosmos tokens/guard/blob tokens/guard/s3
OTHER_MODULES := client/k8slock examples/nightly-billing bench
MODULES := . $(GUARD_MODULES) $(OTHER_MODULES)

# These packages test with real clocks and processes, so they run one at a time.
REALTIME := ./examples/site-loss ./node ./tests/storetest ./internal/rpc/gateway ./node/internal/gossip \
	$(addprefix ./cmd/coordd/internal/,drill/... runcmd supervisor)
PROCESSES := ./cmd/coordd/internal/e2e
# Only this test has members with the race detector. In the others, it would just slow the proxies.
RACE_PROCESSES := ^TestLeasesSurviveTheirLeader$$
GUARDS := ./tokens/guard/...
SCENARIOS := ./internal/testing/nodetest
# Scenarios are slow with the race detector, so CI runs those with the most concurrency.
# A process then uses only one core, so two run at once.
RACE_SCENARIOS := Safe EveryAuthorityChange|JobsSurviveSiteLoss|RollingRestart|TopicDelivers|WatchDelivers
# These only compute, or use virtual time.
VIRTUAL := ./arbiter/replicated ./internal/protocol/... ./internal/state/... ./internal/testing/sim ./vclock/...
# The race detector has nothing to check in these.
NO_RACE := ./tests/arch ./tests/deploytest
OTHERS = $(filter-out $(shell go list $(REALTIME) $(PROCESSES) $(GUARDS) $(SCENARIOS) $(VIRTUAL) $(NO_RACE)),$(shell go list ./...))

# Stack traces and profiles still work without the symbol table and DWARF.
LDFLAGS := -ldflags "-s -w"

FUZZTIME := 2m
SEEDS := 1-20000

# newline separates recipe lines inside $(foreach).
define newline


endef

.PHONY: help
help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "  %-18s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: build
build: ## build bin/coordd as a static binary
	go build $(LDFLAGS) -o bin/coordd ./cmd/coordd

IMAGE := coordd
IMAGE_BUILDER = $(firstword $(shell command -v docker podman buildah) docker) build
CA_ROOTS = $(firstword $(wildcard /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt) /etc/ssl/cert.pem)

.PHONY: image
image: bin/ca-certificates.crt ## build the container image IMAGE with Docker, Podman or Buildah
	GOOS=linux go build $(LDFLAGS) -o bin/image/coordd ./cmd/coordd
	cp $< bin/image
	$(IMAGE_BUILDER) -f deploy/image/Containerfile -t $(IMAGE) bin/image

.PHONY: compose
compose: image ## run four members and three stores with Docker Compose
	IMAGE=$(IMAGE) docker compose -f deploy/compose/compose.yaml up

.PHONY: bin/ca-certificates.crt
bin/ca-certificates.crt:
	mkdir -p bin
	install -m 644 $(CA_ROOTS) $@

.PHONY: man
man: ## generate the man pages into bin/man
	rm -rf bin/man && mkdir -p bin/man
	go test -count=1 -run '^TestManPages$$' $(PROCESSES) -man-dir '$(CURDIR)/bin/man'
	gzip -9n bin/man/*.1

.PHONY: release release-check
release: deps bin/ca-certificates.crt man ## build a release into dist, for this machine or PLATFORMS=all (Linux)
	$(STEP) 'build the release' bash -ec 'tools=$$(scripts/deploy-tools release); PATH=$$PATH:$$tools scripts/release'

release-check: release ## build a release, install it in isolation and run jobs with it (Debian, as root)
	$(STEP) 'check the release' bash -ec 'tools=$$(scripts/deploy-tools release); PATH=$$PATH:$$tools scripts/release-check'

.PHONY: demo
demo: ## show a job that survives the loss of a cloud
	@go run ./examples/site-loss

REPORT := bin/verify-cloud.md

.PHONY: verify-cloud
verify-cloud: build ## test coordd against your own cloud stores (see docs/guides/verify-cloud.md)
	go test -c -o bin/verify-cloud ./cmd/coordd/internal/cloudtest
	@exec bin/verify-cloud -report '$(REPORT)' $(ARGS)

# The slowest package goes first, so that it uses the CPU while others wait.
.PHONY: test
test: ## run the fast tests (needs only Go)
	$(STEP) 'fast tests' $(GOTEST) -vet=off $(SCENARIOS) ./...

# Property tests use a fixed seed here, so that a result can be reproduced. Soak draws new ones.
.PHONY: ci
ci: export RAPID_SEED ?= 1
ci: deps lint-and-python test test-integration test-deploy ## run everything that a change must pass

# The Python tests mostly wait, so lint and the compiler get the CPU time that they leave.
.PHONY: lint-and-python lint-and-compile
lint-and-python: build
	+@scripts/beside test-python lint-and-compile

# Unlike go test, this fills the build cache without linking.
lint-and-compile: lint
	$(STEP) 'compile with the race detector' $(RACE_ENV) go list -race -test -export -f '{{""}}' $(REALTIME) $(PROCESSES) $(OTHERS)

.PHONY: deps
deps: ## install the databases, emulators and Python tools for the tests
	$(STEP) 'test dependencies' scripts/deps

.PHONY: fmt
fmt: ## format all Go code, and wrap it at 120 columns
	$(GOLINES) -w .
	$(TOOL) gofumpt -w .

.PHONY: lint
lint: ## check formatting, complexity, go.mod, vet and staticcheck in every module
	$(STEP) gofumpt scripts/unformatted $(TOOL) gofumpt -l .
	$(STEP) golines scripts/unformatted $(GOLINES) -l .
	$(STEP) gocyclo $(TOOL) gocyclo -over 20 -ignore '(_test|\.pb|\.pb\.gw)\.go$$' .
	$(foreach m,$(MODULES),$(STEP) 'lint $(m)' sh -c 'cd $(m) && go mod tidy -diff && go vet ./... && $(TOOL) staticcheck ./...'$(newline))

PLAIN := -vet=off -count=1 -timeout 30m
RACE := -race $(PLAIN)
# By default, each program with the race detector sleeps for a second when it exits.
RACE_ENV := env CGO_ENABLED=1 GORACE=atexit_sleep_ms=0

.PHONY: test-integration
test-integration: export COORDD_TIER := integration
test-integration: ## test every module with the race detector, real processes and real stores
	$(STEP) 'race detector' $(RACE_ENV) $(GOTEST) $(RACE) $(OTHERS)
	+@scripts/beside test-real-time test-virtual-time
	$(STEP) 'guards' $(RACE_ENV) scripts/conformance .:$(GUARDS) $(GUARD_MODULES:=:./...) -- $(RACE)
	$(foreach m,$(OTHER_MODULES),$(STEP) '$(m)' $(RACE_ENV) sh -c 'cd $(m) && $(GOTEST) $(RACE) ./...'$(newline))

# These are parts of test-integration. The first mostly waits, and the second only computes.
.PHONY: test-real-time test-virtual-time
test-real-time:
	$(STEP) 'real clocks' $(RACE_ENV) $(GOTEST) $(RACE) -p 1 $(REALTIME)
	$(STEP) 'members with the race detector' $(RACE_ENV) $(GOTEST) $(RACE) -run '$(RACE_PROCESSES)' $(PROCESSES)
	$(STEP) 'real processes' $(GOTEST) $(PLAIN) -skip '$(RACE_PROCESSES)' $(PROCESSES)

test-virtual-time:
	$(STEP) 'virtual time' $(GOTEST) $(PLAIN) $(SCENARIOS) $(VIRTUAL)
	$(STEP) 'virtual time with the race detector' $(RACE_ENV) $(GOTEST) $(RACE) $(VIRTUAL)
	$(STEP) 'scenarios with the race detector' $(RACE_ENV) xargs -n 1 -P 2 $(GOTEST) $(RACE) $(SCENARIOS) -run <<<'$(RACE_SCENARIOS)'

.PHONY: test-python
test-python: build ## check the Python package with mypy, and test it against bin/coordd
	$(STEP) mypy sh -c 'cd client/python && ../../scripts/python -m mypy --cache-dir ../../bin/mypy'
	$(STEP) pytest sh -c 'cd client/python && ../../scripts/python -m pytest -q -p no:cacheprovider $(ARGS)'

.PHONY: test-deploy
test-deploy: build deps ## test the files under deploy with Terraform, Kubernetes and containers, and the status page (Linux, as root)
	$(STEP) 'deployment' bash -ec 'tools=$$(scripts/deploy-tools); PATH=$$PATH:$$tools COORDD_TEST_DEPLOY=1 COORDD_TIER=$${COORDD_TIER:-integration} $(GOTEST) -vet=off -count=1 -timeout 20m $(ARGS) ./tests/deploytest'

# The test is compiled first, because the clusters' network has no access to modules.
.PHONY: test-kubernetes
test-kubernetes: build deps ## test the chart and examples/payments under real kubelets (Linux, as root, 20 minutes)
	go build -o bin/payments ./examples/payments
	go test -c -o bin/deploytest ./tests/deploytest
	$(STEP) 'Kubernetes' bash -ec 'tools=$$(scripts/deploy-tools kubelet); PATH=$$PATH:$$tools COORDD_TEST_DEPLOY=1 scripts/kube-clusters env -C tests/deploytest $(CURDIR)/bin/deploytest -test.v -test.timeout 1h -test.run "^TestKubelet" $(ARGS)'

# test-full runs the same Go test, so soak needs only the comparison.
.PHONY: test-upgrade proto-compatibility
test-upgrade: deps proto-compatibility ## upgrade a loaded cluster from the commit in tests/baseline, and back
	$(STEP) 'rolling upgrade' env COORDD_TIER=soak $(GOTEST) -count=1 -run '^TestRollingUpgrade$$' $(PROCESSES)

proto-compatibility:
	$(STEP) 'protos against the baseline' bash -o pipefail -c 'scripts/baseline transport/api | $(TOOL) buf breaking transport/api --against "-#format=tar,subdir=transport/api"'

.PHONY: api-diff
api-diff: ## list the changes to the supported Go API since BASE (default: the commit in tests/baseline)
	@scripts/api-diff $(BASE)

.PHONY: soak
soak: deps cross generate-check proto-compatibility test-full test-kubernetes release-check bench-smoke fuzz ## run full seed counts, long drills and fuzzing (hours)

.PHONY: test-full
test-full: export COORDD_TIER := soak
test-full:
	$(STEP) 'all scenarios with the race detector' $(RACE_ENV) COORDD_TIER=integration $(GOTEST) $(RACE) $(SCENARIOS)
	$(STEP) 'real processes with the race detector' $(RACE_ENV) $(GOTEST) -race -count=1 -timeout 24h $(PROCESSES)
	$(foreach m,$(MODULES),$(STEP) 'full sizes $(m)' sh -c 'cd $(m) && $(GOTEST) -count=1 -p 1 -timeout 24h ./...'$(newline))
	$(MAKE) test-deploy

.PHONY: sim
sim: ## run the protocol simulator, for example SEEDS=1-20000
	$(STEP) 'simulator, seeds $(SEEDS)' env COORDD_SIM_SEEDS=$(if $(findstring -,$(SEEDS)),$(SEEDS),1-$(SEEDS)) $(GOTEST) -v -count=1 -timeout 24h -run '^TestSeeds$$' ./internal/testing/sim

.PHONY: fuzz
fuzz: ## run every fuzz target for FUZZTIME
	$(STEP) 'fuzz, $(FUZZTIME) each' scripts/fuzz $(FUZZTIME)

.PHONY: model
model: ## check the protocol models (needs spin, takes hours)
	for script in docs/design/model/check-*.sh; do $$script; done

.PHONY: bench
bench: build ## compare with etcd and Redis (9 minutes, or ARGS=-quick)
	$(STEP) 'etcd and Redis' scripts/peers
	go build -C bench -o ../bin/bench .
	PATH="$$PATH:$(CURDIR)/bin/redis/bin" bin/bench -etcd bin/etcd $(ARGS)

.PHONY: bench-smoke
bench-smoke:
	$(STEP) 'benchmarks, one iteration' go test -run '^$$' -bench . -benchtime 1x ./...

.PHONY: cross
cross: ## check the linux/arm64 and darwin/arm64 builds
	$(STEP) 'build for linux/arm64' env GOOS=linux GOARCH=arm64 go build -o /dev/null ./cmd/coordd
	$(STEP) 'build for darwin/arm64' env GOOS=darwin GOARCH=arm64 go build -o /dev/null ./cmd/coordd
	$(STEP) 'vet for darwin/arm64' env GOOS=darwin GOARCH=arm64 go vet ./...

.PHONY: generate
generate: ## regenerate Go code and the OpenAPI file from the protos
	scripts/generate .

.PHONY: generate-cli
generate-cli: ## regenerate docs/reference/cli.md from the commands
	go test -count=1 -run '^TestCLIDocs$$' $(PROCESSES) -update

.PHONY: generate-check
generate-check:
	$(STEP) 'proto lint' $(TOOL) buf lint transport/api
	$(STEP) 'generated code' scripts/generated
