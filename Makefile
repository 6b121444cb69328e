# `make demo` and `make test` need no other command before them.
SHELL := /bin/bash
# The make of macOS (3.81) ignores this, so each command in a loop needs `|| exit`.
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

# The tests start a thousand processes. Without saved bytecode each one compiles the package again.
unexport PYTHONDONTWRITEBYTECODE

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# What `make demo` needs, what `make test` needs, and what all other tests need.
PROGRAM := $(VENV)/.program
CORE_TOOLS := $(VENV)/.core-tools
INSTALLED := $(VENV)/.installed
# Google's ADK needs older versions of three packages than the other frameworks, so it has an environment of its own.
# langchain-mcp-adapters is there too, because it needs version 1 of mcp. The adapters for servers are tested with it.
GOOGLE_ADK := $(VENV)/google-adk
# Public toolkits, whose tools are run under faults. They too need older versions.
TOOLKITS := $(VENV)/toolkits
# The tools of the site are large, and no test needs them.
DOCS := $(VENV)/docs
# The package with its hot path as machine code, as in a wheel. The integration tests and the bench use it.
COMPILED := build/compiled

# Every installation takes its versions from constraints/, also for the tools that build a wheel.
LOCK ?= constraints/main.txt
LOCK_OF_ADK := constraints/google-adk.txt
LOCK_OF_TOOLKITS := constraints/toolkits.txt
PINNED := PIP_CONSTRAINT=$(LOCK) PIP_BUILD_CONSTRAINT=$(LOCK) UV_CONSTRAINT=$(LOCK) UV_BUILD_CONSTRAINT=$(LOCK)
PINNED_FOR_ADK := $(PINNED) PIP_CONSTRAINT=$(LOCK_OF_ADK) UV_CONSTRAINT=$(LOCK_OF_ADK)
PINNED_FOR_TOOLKITS := $(PINNED) PIP_CONSTRAINT=$(LOCK_OF_TOOLKITS) UV_CONSTRAINT=$(LOCK_OF_TOOLKITS)
RESOLVE = $(BIN)/uv pip compile --quiet --no-annotate --custom-compile-command 'make lock' pyproject.toml constraints/tools.in
UPGRADE ?= --upgrade
PYTHONS ?= 3.11 3.12 3.13 3.14
SUITES ?=

PIP_INSTALL = $(BIN)/python -m pip install --quiet --disable-pip-version-check
# CI gives a faster installer.
INSTALL_PACKAGES ?= $(PIP_INSTALL) --no-compile
INSTALL_FOR_ADK ?= $(BIN)/python -m pip --python $(GOOGLE_ADK) install --quiet --disable-pip-version-check --no-compile
INSTALL_FOR_TOOLKITS ?= $(BIN)/python -m pip --python $(TOOLKITS) install --quiet --disable-pip-version-check --no-compile
INSTALL_FOR_DOCS ?= $(DOCS)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile

.PHONY: help lock test-newest test-lowest test-pythons docs setup google-adk toolkits compiled demo test test-all test-part test-release compatibility bench bench-check kills explore seeds coverage chaos chaos-conversations chaos-mutants chaos-backlog soak mutation lint check container-images broker-start broker-stop clean

help: ## List the commands
	@grep -E '^[a-z-]+:.*## ' Makefile | sed -E 's/^([a-z-]+):.*## /\1\t/' | expand -t 20

setup: $(INSTALLED) ## Create the virtual environment and install the project and its tools into it

# These run again after each change of pyproject.toml or of the versions.
$(PROGRAM): pyproject.toml $(LOCK)
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("Python 3.11 or newer is needed: make PYTHON=...")'
	@[ -x $(BIN)/python ] || $(PYTHON) -m venv $(VENV)
	@echo "installing epochfence into $(VENV)"
	@EPOCHFENCE_COMPILE=0 $(PINNED) $(INSTALL_PACKAGES) --editable .
	@touch $@

$(CORE_TOOLS): $(PROGRAM)
	@echo "installing the linter, the type checker and pytest"
	@EPOCHFENCE_COMPILE=0 $(PINNED) $(INSTALL_PACKAGES) --editable '.[dev-core]'
	@touch $@

$(INSTALLED): $(CORE_TOOLS)
	@echo "installing the agent frameworks and the SDKs of the other tests: a minute or more"
	@EPOCHFENCE_COMPILE=0 $(PINNED) $(INSTALL_PACKAGES) --editable '.[dev]'
	@touch $@

$(BIN)/uv:
	@[ -x $(BIN)/python ] || $(PYTHON) -m venv $(VENV)
	@$(PINNED) $(PIP_INSTALL) uv

lock: $(BIN)/uv ## Pin the newest versions in constraints/ (UPGRADE= keeps the pins that still fit)
	@$(RESOLVE) --universal --python-version 3.11 $(UPGRADE) --extra dev --extra docs --output-file $(LOCK)
	@$(RESOLVE) constraints/google-adk.in --universal --python-version 3.11 $(UPGRADE) \
	  --extra fastmcp --extra google-adk --extra langchain --extra mcp --output-file $(LOCK_OF_ADK)
	@$(RESOLVE) constraints/toolkits.in --universal --python-version 3.11 $(UPGRADE) --output-file $(LOCK_OF_TOOLKITS)

# The unit, replay and smoke tests in a new environment build/$(1), with the Python $(2) and the installer's options $(3).
define test_in
$(BIN)/uv venv --quiet --clear --python $(2) build/$(1) && \
EPOCHFENCE_COMPILE=0 $(BIN)/uv pip install --quiet --python build/$(1) $(3) --editable '.[dev]' && \
build/$(1)/bin/python -m tests.support.runner.suites $(or $(SUITES),quick unit)
endef

test-newest: $(BIN)/uv ## Run the unit tests with the newest version of every package
	@$(call test_in,newest,$(BIN)/python,--upgrade)

test-lowest: $(BIN)/uv ## Run them with the lowest versions that pyproject.toml allows together
	@$(call test_in,lowest,$(BIN)/python,--resolution lowest-direct)

test-pythons: $(BIN)/uv ## Run them with the pinned versions on each Python (PYTHONS=3.14: only this one)
	@for version in $(PYTHONS); do $(call test_in,python$$version,$$version,--constraint $(LOCK)) || exit; done

google-adk: $(GOOGLE_ADK)/.installed

$(GOOGLE_ADK)/.installed: $(INSTALLED) $(LOCK_OF_ADK)
	@echo "installing Google's ADK into $(GOOGLE_ADK)"
	@$(PYTHON) -m venv --clear --without-pip $(GOOGLE_ADK)
	@EPOCHFENCE_COMPILE=0 $(PINNED_FOR_ADK) $(INSTALL_FOR_ADK) --editable '.[fastmcp,google-adk,langchain,mcp]' --requirement constraints/google-adk.in
	@touch $@

toolkits: $(TOOLKITS)/.installed

$(TOOLKITS)/.installed: $(INSTALLED) $(LOCK_OF_TOOLKITS)
	@echo "installing public toolkits into $(TOOLKITS)"
	@$(PYTHON) -m venv --clear --without-pip $(TOOLKITS)
	@EPOCHFENCE_COMPILE=0 $(PINNED_FOR_TOOLKITS) $(INSTALL_FOR_TOOLKITS) --editable . --requirement constraints/toolkits.in
	@# A dependency of camel installs its own tests, which would hide ours.
	@rm -rf $(TOOLKITS)/lib/*/site-packages/tests
	@touch $@

compiled: $(COMPILED)/.made ## Compile the hot path with mypyc: two or three minutes

$(COMPILED)/.made: $(INSTALLED) hatch_build.py $(shell find processor schemas topics -name '*.py' -o -name '*.avsc' -o -name '*.yaml')
	@echo "compiling the hot path into $(COMPILED)"
	@rm -rf $(COMPILED)
	@$(PIP_INSTALL) --no-deps --no-build-isolation --target $(COMPILED) .
	@touch $@

demo: $(PROGRAM) ## Show the ghost write on a real broker, without the fence and with it, and verify the log
	@$(BIN)/epochfence demo

docs: $(DOCS)/.installed ## Build the manual and the API reference as a site in build/site; a dead link fails
	@PATH="$(abspath $(DOCS))/bin:$$PATH" NO_MKDOCS_2_WARNING=1 python -m docs.site build/site
	@echo "to read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/site"

$(DOCS)/.installed: pyproject.toml $(LOCK)
	@echo "installing the tools of the site into $(DOCS)"
	@[ -x $(DOCS)/bin/python ] || $(PYTHON) -m venv $(DOCS)
	@EPOCHFENCE_COMPILE=0 $(PINNED) $(INSTALL_FOR_DOCS) --editable '.[docs]'
	@touch $@

# The quick suites need no framework and no machine code. A suite that SUITES names may need them.
test: lint $(if $(SUITES),compiled) ## Run lint, types, the processor's tests, each simulation briefly, and one run on a file and on a broker: two minutes
	@$(BIN)/python -m tests.support.runner.suites --types $(or $(SUITES),quick)

test-all: compiled google-adk toolkits ## Run all tests that `make test` leaves out: 30 to 45 minutes
	@$(BIN)/python -m tests.support.runner.suites $(or $(SUITES),rest)

test-part: compiled google-adk toolkits ## Run all tests of one part (PART=processor, clients, agents, mcp_proxy or tools)
	@EPOCHFENCE_TEST_ROTATION=all $(BIN)/python -m tests.support.runner.suites $(or $(PART),$(error name the part, as in PART=clients)) $(SUITES)

test-release: lint compiled google-adk toolkits ## Run all suites with every seed and case, of which the two above take a share: one to two hours
	@EPOCHFENCE_TEST_ROTATION=all $(BIN)/python -m tests.support.runner.suites --types $(SUITES)

compatibility: setup ## Judge imperfect tools under backend faults: half a minute (ROWS='one_write/*': print these)
	@set -f; $(BIN)/python -m tests.support.compatibility $(ROWS)

bench: compiled ## Measure throughput, latency and scale, and write docs/reference/performance.md: 90 minutes (SECTIONS='file mcp': only these)
	@PYTHONPATH=$(COMPILED) $(BIN)/python -m bench --write $(SECTIONS)

bench-check: compiled ## Check for performance regressions against bench/expected.json: ten minutes
	@PYTHONPATH=$(COMPILED) $(BIN)/python -m bench.check

kills: setup ## Crash-test gateways, compensators and the file processor at every line: half an hour
	@EPOCHFENCE_KILL_EVERY=1 $(BIN)/python -m pytest -q --timeout 1800 tests/clients/system/test_client_kills.py tests/processor/system/test_file_kills.py tests/agents/integration/test_finishing_kills.py

explore: setup ## Model-check with larger bounds than `make test-all`: about an hour
	@for orphans in REPORT COMPENSATE; do \
	  $(BIN)/epochfence explore --orphans $$orphans || exit; \
	  $(BIN)/epochfence explore --orphans $$orphans --epochs 4 --deliveries 1 || exit; \
	  $(BIN)/epochfence explore --orphans $$orphans --epochs 2 --idempotent --states 4000000 || exit; \
	  $(BIN)/epochfence explore --orphans $$orphans --policy REPLAY --deliveries 1 || exit; \
	  $(BIN)/epochfence explore --orphans $$orphans --policy REPLAY --deliveries 1 --duplicates 0 --hostile 1 || exit; \
	done
	@$(BIN)/epochfence explore --two-calls --epochs 2 --deliveries 1 --duplicates 0 --states 3000000
	@$(BIN)/python -m tests.support.replicas.holds
	@$(BIN)/epochfence explore --seal
	@$(BIN)/python -m tests.support.replicas
	@for slots in 1 2; do for stop in crash operator; do \
	  $(BIN)/python -m tests.support.replicas --slots $$slots --stop $$stop || exit; \
	done; done
	@$(BIN)/python -m tests.support.replicas.finishing
	@$(BIN)/python -m tests.support.replicas.outage
	@for second in lagging new; do \
	  $(BIN)/python -m tests.support.replicas --second $$second --stop crash || exit; \
	  $(BIN)/python -m tests.support.replicas.finishing --second $$second --every 31 || exit; \
	done
	@$(BIN)/python -m tests.support.black_box
	@$(BIN)/python -m tests.support.black_box --reused-ids
	@$(BIN)/python -m tests.support.black_box --bystanders
	@$(BIN)/python -m tests.support.black_box --obedient
	@$(BIN)/python -m tests.support.black_box --defaults
	@$(BIN)/python -m tests.support.black_box --operator --seeds 1000
	@$(BIN)/python -m tests.support.black_box --keyring --seeds 500

seeds: setup ## Simulate the processor and the publishers under faults: 7,000 seeds in ten minutes (SEEDS=100)
	@$(BIN)/python -m tests.support.seeded --seeds $(or $(SEEDS),5000)
	@$(BIN)/python -m tests.support.publishers --seeds $(or $(SEEDS),2000)

coverage: setup ## List the branches of protocol/ that no quick test reaches: a minute
	@$(BIN)/python -m tests.support.runner.branches

mutation: setup ## Mutation-test protocol/: ten minutes or more
	@$(BIN)/python -m tests.support.runner.mutation

chaos: compiled ## Run the chaos tests on real brokers, and write the table in tests/chaos/README.md: three hours (FAULTS='leader cut' or FAULTS=--stale: only these)
	@EPOCHFENCE_TEST_PACKAGE=$(abspath $(COMPILED)) $(BIN)/python -m tests.chaos --write $(FAULTS)
	@$(if $(FAULTS),,$(MAKE) --no-print-directory chaos-conversations)

chaos-conversations: compiled ## Run 9,000 agent conversations under faults, and compare the backend with what the models read: two hours (RUNS=--stale: only these)
	@EPOCHFENCE_TEST_PACKAGE=$(abspath $(COMPILED)) $(BIN)/python -m tests.chaos.conversations --write $(RUNS)
	@$(BIN)/python -m tests.chaos.conversations.stall

chaos-mutants: setup ## Check that the oracle of `make chaos` catches injected bugs: a few minutes
	@$(BIN)/python -m tests.chaos.mutants --write

chaos-backlog: compiled ## Drain a large backlog and measure memory (EVENTS=10000000)
	@EPOCHFENCE_TEST_PACKAGE=$(abspath $(COMPILED)) $(BIN)/python -m tests.chaos.backlog --write --events $(or $(EVENTS),10000000)

soak: setup ## Check that an agent's memory levels off over a million calls with faults: an hour (CALLS=1000000, KAFKA=HOST:PORT)
	@$(BIN)/python -m tests.support.soak $(if $(CALLS),--calls $(CALLS)) $(if $(KAFKA),--kafka $(KAFKA))

lint: $(CORE_TOOLS) ## Run the linter, and check the formatting and the imports between the parts
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/lint-imports --cache-dir build/imports --no-logo

check: lint setup ## Run the linter, and the type checker with the agent frameworks installed
	@$(BIN)/mypy

container-images: ## Build container images without an image registry (needs root, debootstrap and Docker)
	@docker/kafka-local/build
	@docker build --build-arg BASE_IMAGE=epochfence/base:bookworm --build-arg BUILD_IMAGE=epochfence/base:bookworm --tag epochfence/processor:local .

broker-start: setup ## Start a single-node Kafka on this machine
	@$(BIN)/epochfence broker start

broker-stop: setup ## Stop it and keep its data
	@$(BIN)/epochfence broker stop

clean: ## Delete what these commands have created in this folder
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
