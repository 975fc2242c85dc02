# Countersign. The two commands to know: make dev, make test.
SHELL := /bin/bash
GO    ?= go
VERSION ?= $(shell cat internal/version/VERSION)
LDFLAGS := -s -w -X main.version=$(VERSION)

# Each other set of flags compiles all dependencies again, so every target uses those of a release. The tags leave out
# parts of libraries that we do not use (docs/dev/BINARIES.md). make lint runs vet.
BUILDTAGS := $(shell cat cmd/buildtags.txt)
RELEASE_GOFLAGS := $(shell cat cmd/buildflags.txt) -tags=$(BUILDTAGS)
export GOFLAGS := $(RELEASE_GOFLAGS) $(filter-out $(RELEASE_GOFLAGS),$(shell $(GO) env GOFLAGS))
export CGO_ENABLED ?= 0

.PHONY: help dev demo test build package image release race fuzz mutate lint compat integration slow slow-changed kubelatest alerts nodes mesh clusters thirdparty vaultclients kms consumers acmehosts simulate soak drill bench scale pgo generate man clean

help: ## Show this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 14

HOSTOS = $(if $(filter Windows_NT,$(OS)),Windows,$(shell uname -s))
.PHONY: needs-linux
dev demo: needs-linux
needs-linux:
	$(if $(filter Linux,$(HOSTOS)),,$(error Members and agents run only on Linux. Run this command in a Linux VM, such as Lima on macOS or WSL 2 on Windows))

# The Kubernetes controller's libraries take longest to compile, so these two targets leave it out. Their programs
# have their own directory and version, so that nobody takes them for those of make build.
DEVBUILD = GO=$(GO) cmd/build bin/dev -tags $(BUILDTAGS),nocontroller -ldflags '-s -w -X main.version=$(VERSION)-nocontroller' \
  ./cmd/countersign ./cmd/countersign-agent
dev: ## Build into bin/dev/, and start a CA and an agent for development
	@$(DEVBUILD)
	@echo "These programs lack the Kubernetes controller. For programs to install, run: make build"
	@exec bin/dev/countersign dev

demo: ## Three members, an agent, two pods; a new root, the leader dies; nothing stops (KEEP=1 leaves it running)
	@$(DEVBUILD) ./integration/workload ./integration/demo
	@echo "The demo takes about a minute."
	@bin/dev/demo

# Many tests wait more than they compute, so more packages run than there are cores, and the longest start first.
# By default the race runtime sleeps for a second at the end of every process. GOGC trades memory for CPU time.
ALL       ?=
RACE      ?=
TESTFLAGS ?= -timeout 25m -p $(shell echo $$(($$(nproc) + $(if $(RACE),1,3))))
PACKAGES  ?= ./cmd/internal/admin ./integration ./server/member ./raft ./server ./...
GOTEST    ?= $(if $(ALL)$(RACE)$(filter-out file,$(origin PACKAGES)),$(GO) test $(PACKAGES),$(QUICKTEST))

# A plain make test leaves out what takes longest to compile or run. CI runs all of it, because it sets its own GOTEST.
# Its tags are those of make dev, whose compiled packages it reuses, and quick, which excludes single test files. The
# tags go into GOFLAGS, because some tests build programs. Nothing is left out of packages that PACKAGES names.
LONG      := EveryCredentialAtEveryDoor|Simulation|CrashAroundTheRecord|LateHeartbeatsStartNoElection|RemoveDead
LEFT_OUT  := controller|cmd/internal/run/controller|deploy/internal/notices|integration/(bench.*|pgo|simulation|soak)
QUICKTEST  = GOFLAGS="$$GOFLAGS -tags=$(BUILDTAGS),nocontroller,quick" $(GO) test -skip '^Test($(LONG))$$' \
  $$($(GO) list -find $(PACKAGES) | grep -vxE '$(shell $(GO) list -m)/($(LEFT_OUT))')
test: ## Unit and conformance tests (ALL=1 adds the slowest; RACE=1 also adds the race detector and PKCS#11, and needs a C compiler)
	$(if $(RACE)$(filter -race,$(TESTFLAGS)),CGO_ENABLED=1 )GOGC=$${GOGC:-300} GORACE="atexit_sleep_ms=0 $$GORACE" $(GOTEST) $(if $(RACE),-race )$(TESTFLAGS)

# PGO=1 optimizes by a CPU profile, which compiles everything again. Only a release and its measurements default to it.
PGO ?=
PGOFLAG = $(if $(PGO),-pgo=$(abspath cmd/release.pgo))
release bench scale: PGO = 1
bench scale: GOFLAGS += $(PGOFLAG)

# PKCS#11 needs cgo; the clouds' keys need TAGS="aws gcp azure".
TAGS ?=
BINDIR := bin
PROGRAMS := ./cmd/...
COMMA := ,
build: ## Both binaries, static, into bin/ (CGO_ENABLED=1 for PKCS#11; TAGS="aws gcp azure")
	@CGO_ENABLED=$(CGO_ENABLED) GO=$(GO) cmd/build $(BINDIR) -trimpath $(PGOFLAG) -tags '$(subst $() ,$(COMMA),$(strip $(BUILDTAGS) $(TAGS)))' -ldflags '$(LDFLAGS)' $(PROGRAMS)

CROSS ?= darwin/arm64 windows/amd64
.PHONY: cross
cross: ## Type-check the SDK and countersign for macOS and Windows (CROSS=darwin/amd64 for another platform)
	set -e; for p in $(CROSS); do $(GO) run -C internal/compat ./typecheck ../.. $$p ./sdk ./cmd/countersign; done

# This prints the licences of all that the given programs link, and fails if a module has none.
NOTICES = $(GO) run ./deploy/internal/notices

# The programs for this machine print the completions, so they are built whatever ARCHS is.
ARCHS  ?= amd64 arm64
FORMATS ?= deb rpm tar.gz
PKGDIR ?= bin/package
# The architectures that also get the package countersign-pkcs11. It needs a C compiler for them (CC).
PKCS11 ?=
SOURCE_DATE_EPOCH ?= $(shell git log -1 --format=%ct 2>/dev/null || date +%s)
package: STAGE = $(abspath $(PKGDIR))/stage
package: HOSTARCH = $(shell $(GO) env GOHOSTARCH)
package: TAGS = aws gcp azure
package: ## .deb, .rpm and a tarball for amd64 and arm64, into bin/package/ (ARCHS=amd64 for one; PKCS11=amd64 adds those for an HSM)
	rm -rf $(STAGE)/{man,completions} $(PKGDIR)/countersign[-_]*.{deb,rpm,tar.gz}
	set -e; for arch in $(sort $(HOSTARCH) $(ARCHS)); do GOOS=linux GOARCH=$$arch $(MAKE) build TAGS='$(TAGS)' BINDIR=$(STAGE)/$$arch; done
	set -e; for arch in $(PKCS11); do GOOS=linux GOARCH=$$arch $(MAKE) build TAGS='$(TAGS)' BINDIR=$(STAGE)/$$arch/pkcs11 \
	  CGO_ENABLED=1 PROGRAMS=./cmd/countersign; done
	set -e; for dir in $(ARCHS) $(PKCS11:=/pkcs11); do \
	  $(NOTICES) $(STAGE)/$$dir/countersign $(STAGE)/$${dir%/pkcs11}/countersign-agent >$(STAGE)/$$dir/NOTICES.txt; done
	SOURCE_DATE_EPOCH=$(SOURCE_DATE_EPOCH) $(MAKE) man MANDIR=$(STAGE)/man
	gzip -9n $(STAGE)/man/*.1
	mkdir -p $(STAGE)/completions/{bash,zsh,fish}
	set -e; cd $(STAGE)/completions; for p in countersign countersign-agent; do \
	  ../$(HOSTARCH)/$$p completion bash >bash/$$p; ../$(HOSTARCH)/$$p completion zsh >zsh/_$$p; \
	  ../$(HOSTARCH)/$$p completion fish >fish/$$p.fish; done
	cd deploy/packages && $(GO) run . -stage $(STAGE) -out $(abspath $(PKGDIR)) -arch '$(ARCHS)' -pkcs11 '$(PKCS11)' -format '$(FORMATS)' -version $(VERSION) -time $(SOURCE_DATE_EPOCH)

# Only members use the clouds' keys and gain from the CPU profile, so these programs are built without them.
ADMINDIR ?= bin/admin
.PHONY: admin
admin: STAGE = $(abspath $(ADMINDIR))/stage
admin: ## The admin program for macOS and Windows, as zip files, into bin/admin/ (CROSS=darwin/arm64 for one)
	rm -f $(ADMINDIR)/countersign-*.zip
	set -e; for p in $(CROSS); do \
	  GOOS=$${p%/*} GOARCH=$${p#*/} $(MAKE) build TAGS= PGO= CGO_ENABLED=0 BINDIR=$(STAGE)/$$p PROGRAMS=./cmd/countersign; done
	set -e; for p in $(CROSS); do $(NOTICES) $(STAGE)/$$p/countersign* >$(STAGE)/$$p/NOTICES.txt; done
	cd deploy/packages && $(GO) run . -stage $(STAGE) -out $(abspath $(ADMINDIR)) -arch '' -admin '$(CROSS)' -version $(VERSION) -time $(SOURCE_DATE_EPOCH)

PUSH ?=
IMAGEDIR ?= bin/image
image: ## Container images for amd64 and arm64 with their bills of materials, into bin/image/ (PUSH=registry/repo pushes them)
	cd deploy/image && $(GO) run . -root ../.. -out $(abspath $(IMAGEDIR)) -arch $(subst $() ,$(COMMA),$(strip $(ARCHS))) -version $(VERSION) $(PGOFLAG) $(if $(PUSH),-push $(PUSH))

.PHONY: docs
docs: ## The manual as a site with a search, into bin/site/ (needs Python 3.15 with pip, and Node.js 26)
	@integration/tools/install mkdocs
	SOURCE_DATE_EPOCH=$(SOURCE_DATE_EPOCH) deploy/site/build bin/site
	@echo "Open bin/site/index.html in a browser."

# The fixed Go settings keep the builder's environment out of the programs.
release: PKCS11 = $(filter amd64,$(ARCHS))
release: docs ## Reproducible packages, admin programs, images, chart and manual with their checksums, into bin/release/ (ARCHS and PKCS11 as for package, CROSS as for admin)
	rm -rf bin/release
	$(MAKE) package admin image PKGDIR=bin/release ADMINDIR=bin/release IMAGEDIR=bin/release FORMATS='$(FORMATS) chart' PKCS11='$(PKCS11)' PGO=$(PGO) \
	  GOFLAGS='$(RELEASE_GOFLAGS)' CGO_ENABLED=0 GOAMD64=v1 GOARM64=v8.0 GOEXPERIMENT= GOFIPS140=off GOWORK=off
	rm -r bin/release/{stage,SHA256SUMS}
	tar -czf bin/release/manual-$(VERSION).tar.gz -C bin --transform 's,^site,manual-$(VERSION),' --format=gnu --sort=name \
	  --mtime=@$(SOURCE_DATE_EPOCH) --owner=0 --group=0 --numeric-owner --mode=a=rX,u+w site
	cd bin/release && export LC_ALL=C && files=(*) && sha256sum "$${files[@]}" >SHA256SUMS

race: ## The tests with the race detector, three times over
	$(MAKE) test RACE=1 TESTFLAGS='-count 3 -timeout 30m'

FUZZTIME ?= 100000x
fuzz: ## Every fuzzer for FUZZTIME, which is a count (100000x) or a duration (5m)
	@set -e; for p in $$($(GO) list ./...); do \
	  for f in $$($(GO) test -list '^Fuzz' $$p | grep ^Fuzz || true); do \
	    echo "$$p $$f"; $(GO) test -run '^$$' -fuzz "^$$f$$" -fuzzminimizetime 10x -fuzztime $(FUZZTIME) $$p; done; done

MUTATE ?=
mutate: ## Remove each security condition in turn, and list those that no test notices (MUTATE=server/calls/authn for one package)
	GO=$(GO) $(GO) run ./integration/mutate $(MUTATE)

lint: ## Formatting, golangci-lint (with vet and staticcheck), actionlint, tidy module files
	@GO=$(GO) .ci/lint

RELEASED ?= da52ae66
compat: ## Compare the promised Go packages, protobuf, flags, settings, resources, chart values and metrics with the last release
	@git cat-file -e '$(RELEASED)^{commit}' || { echo "make compat needs the history: git fetch --unshallow" >&2; exit 1; }
	@set -eo pipefail; buf=$$(.ci/tool buf); PATH=$${buf%/*}:$$PATH; d=$$(mktemp -d); trap 'rm -rf "$$d"' EXIT; \
	git archive $(RELEASED) | tar -xC "$$d"; cd internal/compat; $(GO) test ./...; $(GO) run . "$$d" ../..

integration: ## The integration suites (root; SUITE=mesh for one, TEST=TestMesh/away for one test; installs what they need)
	./integration/run

slow: ## All that CI leaves out, in shards (root; LIST=1 lists them; SHARD=upgrade for one; TEST=TestSkew for a part)
	@.ci/slow

slow-changed:
	@echo "Shards have replaced make slow-changed. List them with make slow LIST=1, and run one with make slow SHARD=NAME." >&2; exit 2

kubelatest: ## The kube and mesh suites, pod certificates and containerd 2 on the newest Kubernetes (root; about an hour)
	KUBERNETES=latest SUITE='kube mesh' ./integration/run
	KUBERNETES=latest SLOW=1 SUITE='kube mesh' TEST='TestFromTheKubelet|TestKubeletRenews|TestContainerd2' ./integration/run

alerts: ## Every alert in a real fault, under a real Prometheus (root)
	SLOW=1 SUITE=faults TEST=TestAlerts ./integration/run

nodes: ## The default chart on four kubelets: drain, eviction, a reboot, a lost node, and a pod's whole life (root)
	SLOW=1 SUITE=kube TEST=TestNodes ./integration/run

mesh: ## The mesh under nginx, PostgreSQL and NATS, also on three nodes and across two clusters (root)
	SLOW=1 SUITE=mesh ./integration/run

clusters: ## Joining a kube cluster: its guide on two clusters, a rotation of its keys and a lapse (root)
	SLOW=1 SUITE='kube mesh' TEST='TestKubeJoin$$|TestJoinedCluster|TestGuideOnTwoClusters|TestLostMembersCluster' ./integration/run

thirdparty: ## The tests with Helm and with gVisor, which takes five minutes to build (root)
	SLOW=1 SUITE=kube TEST='Helm|Sandboxed' ./integration/run

vaultclients: ## Vault's clients, with consul-template, Spring Cloud Vault and External Secrets, which are slow to build (root)
	SLOW=1 SUITE=secrets TEST=TestVaultAPI ./integration/run

kms: ## The KMS provider under three real API servers: a rotation, an outage and a restore (root)
	SLOW=1 SUITE=secrets TEST=TestKMS ./integration/run

consumers: ## Every recipe of docs/consumers against its real program; CI runs only the quick ones (root)
	SLOW=1 SUITE=consumers ./integration/run

acmehosts: ## The printed ACME set-up with real clients under systemd, and chains after five rotations (root)
	SLOW=1 SUITE='manual consumers' TEST='TestACME(Hosts|Chains|Clients)' ./integration/run

SIMULATE ?= 1h
SIMULATED ?= raft integration/simulation
simulate: ## Raft and the whole product under random faults, on virtual time, and then the access model (SIMULATE=1m; SIMULATE=reverted shows that it can fail)
	for package in $(SIMULATED); do GO=$(GO) integration/simulate $$package $(SIMULATE) || exit; done
	[ $(SIMULATE) = reverted ] || [ '$(origin SIMULATED)' != file ] || $(GO) test -count 1 -timeout 0 \
	  ./server/change/effects ./controller -run '^TestAccessModel$$' $(if $(CI),,-model.for $(SIMULATE))

SOAK ?= -for 30m
soak: ## A long random run of faults, each mended before the next (SOAK="-for 8h -seed 1")
	$(GO) run ./integration/soak $(SOAK)

DRILL ?=
drill: ## The manual's procedures in random order, under real applications (root; DRILL="-for 30m -seed 7")
	SLOW=1 $(GO) test -tags $(BUILDTAGS),integration ./integration/drill -count 1 -v -timeout 0 -args $(DRILL)

bench: ## Measure what docs/reference/benchmarks.md shows, and say what is short of its bar (BENCH="-only jwt -update")
	$(GO) run ./integration/bench $(BENCH)

scale: ## The worst day of 1,000 to 100,000 workloads, for the benchmarks and the sizing table (SCALE="-sizes 10000,1000000")
	$(GO) run ./integration/bench scale $(SCALE)

pgo: ## Renew cmd/release.pgo, the CPU profile by which a release is optimized (needs HAProxy, as bench does)
	$(GO) run ./integration/pgo

PROTOC_GEN_GO      := google.golang.org/protobuf/cmd/protoc-gen-go
PROTOC_GEN_GO_GRPC := google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
generate: ## Go from the .proto files (needs protoc)
	@d=$$(mktemp -d) && trap 'rm -rf "$$d"' EXIT && GOBIN=$$d $(GO) install $(PROTOC_GEN_GO) && GOBIN=$$d $(GO) install $(PROTOC_GEN_GO_GRPC) && \
	PATH=$$d:$$PATH protoc -I . --go_out=. --go_opt=module=countersign.io/countersign --go-grpc_out=. --go-grpc_opt=module=countersign.io/countersign api/*/v1/*.proto

MANDIR ?= $(CURDIR)/bin/man/man1
man: ## Man pages of every command, into MANDIR (default bin/man/man1)
	$(GO) test -count 1 -run '^TestManPages$$' ./cmd/internal/admin ./cmd/internal/node -args -man $(MANDIR) -manversion $(VERSION)

clean: ## Remove what was built
	rm -rf bin
