# Requires Python 3.15 or later, make and a C compiler. All other dependencies are installed in .venv.

VENV := .venv
BIN := $(VENV)/bin
PYTHON ?= python3
LOG := $(VENV)/make.log
NATIVE := $(shell find raftcache/native -name '*.[ch]')
C_FILES := $(shell find raftcache jepsen_like benchmarks -name '*.[ch]')
CONSTRAINTS := constraints.txt
PINNED := --constraint $(CONSTRAINTS) --build-constraint $(CONSTRAINTS)
GET_PYTHON := see "Get Python 3.15" in docs/getting-started/installation.md
SMOKE_VENV := $(VENV)/smoke
VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
# PySyncObj has no wheel, but it is pure Python and needs no compiler.
NO_COMPILER := --only-binary :all: --no-binary pysyncobj
# Print a label and a dot every 2 s. Show the command's output only if it fails.
step = printf '%s ' '$(1)'; (while kill -0 $$$$ 2>/dev/null; do printf .; sleep 2 >&- 2>&-; done) & \
    $(2) >$(LOG) 2>&1; status=$$?; kill $$!; echo; [ $$status = 0 ] || { cat $(LOG); exit 1; }
INSTALL := $(BIN)/python -m pip --disable-pip-version-check install --no-compile
PYTEST = $(BIN)/python -m pytest --numprocesses $(TEST_JOBS)
MKDOCS := NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs
# --quiet would hide the warnings from --strict as well.
build_site = $(call step,Building the documentation,$(MKDOCS) build --strict)
TEST_JOBS ?= 2
PYTEST_FLAGS ?=
DEMO_FLAGS ?=
FAULTS_FLAGS ?=
COMPARE_FLAGS ?=
LARGE_FLAGS ?=
BENCH_FLAGS ?=
SIM_FLAGS ?=
BASE ?= HEAD
SAME_TRACE_FLAGS ?=
MUTANTS_FLAGS ?= --jobs 2
SPEC_FLAGS ?=
CONSTRAINTS_FLAGS ?=

# The prerequisites of a target that needs raftcache with the given extra.
with = $(VENV)/extra-$(1) $(VENV)/package

# The tests start hundreds of processes. Without cached bytecode, each would recompile its imports.
unexport PYTHONDONTWRITEBYTECODE

# Every target uses the interpreter of $(VENV), so PYTHON cannot take effect once that exists.
python_version = $(shell "$(1)" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
ifeq ($(origin PYTHON)$(filter clean,$(MAKECMDGOALS)),command line)
ifneq ($(wildcard $(BIN)/python),)
ifneq ($(call python_version,$(PYTHON)),$(call python_version,$(BIN)/python))
$(error $(VENV) has Python $(call python_version,$(BIN)/python). To use $(PYTHON), run `make clean` first)
endif
endif
endif

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help demo test test-core test-compat test-integration test-e2e test-nightly test-large faults compare sim same-trace mutants spec lint format bench constraints wheel dist docs docs-serve clean

help: ## List the available targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-17s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo '  Pass options through variables, for example DEMO_FLAGS="--nodes 5 --port 0",'
	@echo '  PYTEST_FLAGS="-k partition" or SIM_FLAGS="--seeds 200 --nodes 5 --faults disk,crash".'

demo: export DEMO_FLAGS := $(DEMO_FLAGS)
demo: $(call with,server) ## Start a local three-node cluster that you can break and watch
	@exec $(BIN)/raftcache demo $(DEMO_FLAGS)

faults: $(call with,server) ## Kill and partition real nodes under load, and check the history (1 minute)
	@$(BIN)/python -m jepsen_like run --faults kill-leader,partition-leader --evict --seconds 45 --rate 100 $(FAULTS_FLAGS)

compare: $(call with,server) ## Isolate the leaders of raftcache, etcd and Redis, and count the lost writes (3 minutes)
	@$(BIN)/python -m jepsen_like.controls.comparison $(COMPARE_FLAGS)

test: $(call with,test) ## Run the default tests (1 to 2 minutes)
	@$(PYTEST) $(PYTEST_FLAGS)

test-core: $(call with,test) ## Run the other fast tests of the core
	@$(PYTEST) -m 'core and not (compat or slow)' $(PYTEST_FLAGS)

test-compat: $(call with,dev) ## Run the tests of the Redis and memcached protocols
	@$(PYTEST) -m 'compat and not (slow or integration or e2e or nightly)' $(PYTEST_FLAGS)

# Many of these tests wait for processes, so use an extra worker.
test-integration: TEST_JOBS = 3
test-integration: $(call with,dev) ## Run the slow tests, those with real processes and the C sanitizers
	@$(PYTEST) -m '(integration or slow) and not (e2e or nightly)' $(PYTEST_FLAGS)

test-e2e: $(call with,dev) ## Run long procedures, and the tests that need containers, root or third-party clients
	@$(PYTEST) -m 'e2e and not nightly' $(PYTEST_FLAGS)

test-nightly: $(call with,dev) ## Run the exhaustive tests
	@$(PYTEST) -m 'nightly' $(PYTEST_FLAGS)

test-large: $(call with,server) ## Operate full 2 GB nodes under writes (LARGE_FLAGS="--size 256mb" for smaller ones)
	@$(BIN)/python -m jepsen_like large $(LARGE_FLAGS)

sim: $(call with,server) ## Simulate clusters under random faults, deterministically (1 minute)
	@$(BIN)/python -m jepsen_like sim $(SIM_FLAGS)

same-trace: $(call with,server) ## Check that simulated events are the same as at BASE=<commit> (about 10 minutes)
	@$(BIN)/python -m jepsen_like same-trace --base '$(BASE)' $(SAME_TRACE_FLAGS)

mutants: $(call with,dev) ## Inject known bugs and check that a test detects each one
	@$(BIN)/python -m jepsen_like mutants $(MUTANTS_FLAGS)

spec: | $(VENV)/bin/python ## Check the model of the Raft protocol with Spin (about 7 minutes)
	@if command -v spin >/dev/null && echo '#include <stdio.h>' | gcc -E - >/dev/null 2>&1; then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null \
	    && echo 'Installing spin and gcc ...' \
	    && apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
	        apt-get -qq -y install --no-install-recommends spin gcc libc6-dev >/dev/null; then :; \
	else \
	    echo 'Cannot check the model: Spin, gcc or the C headers are missing. Install them:'; \
	    echo '    sudo apt-get install spin gcc libc6-dev'; exit 1; \
	fi
	@$(BIN)/python -m jepsen_like spec $(SPEC_FLAGS)

lint: $(call with,dev) ## Check style, types, compiler warnings, import rules and the documentation site
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/clang-format --dry-run --Werror $(C_FILES)
	@$(BIN)/mypy
	@$(BIN)/python -m mypy.stubtest --mypy-config-file pyproject.toml raftcache.native._core
	@$(BIN)/python .ci/check_layers.py
	@$(call step,Compiling with -Werror,CPPFLAGS=-Werror RAFTCACHE_REQUIRE_EXTENSION=1 $(BIN)/python setup.py --quiet build_ext)
	@$(BIN)/lint-imports --no-logo
	@$(build_site)

format: $(call with,dev) ## Format the code and apply automatic lint fixes
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .
	@$(BIN)/clang-format -i $(C_FILES)

bench: $(call with,dev) ## Run the benchmarks and write docs/reference/benchmarks.md (about 40 minutes)
	@$(BIN)/python benchmarks/publish.py $(BENCH_FLAGS)

# uv is installed directly, because the old constraints may conflict with a changed requirement.
constraints: | $(VENV)/bin/python ## Update constraints.txt (CONSTRAINTS_FLAGS=--upgrade for the newest versions)
	@$(call step,Installing uv,$(INSTALL) --constraint $(CONSTRAINTS) uv)
	@$(BIN)/uv pip compile --quiet pyproject.toml --all-extras --universal --python-version 3.15 --no-annotate \
	    --custom-compile-command 'make constraints' --output-file $(CONSTRAINTS) $(CONSTRAINTS_FLAGS)

# Building the wheel from the sdist verifies that the sdist is complete. auditwheel selects the oldest
# compatible manylinux tag.
wheel: $(VENV)/extra-release ## Build the wheel and the sdist in dist/
	@rm -rf dist
	@$(call step,Building the wheel,LDFLAGS="$$LDFLAGS -s" $(BIN)/pyproject-build --dependency-constraints-txt $(CONSTRAINTS))
	@$(call step,Tagging the wheel,PATH="$(abspath $(BIN)):$$PATH" auditwheel repair --wheel-dir dist dist/*.whl)
	@rm dist/*-linux_*.whl
	@cp $(CONSTRAINTS) dist
	@ls dist/*

dist: wheel ## Build and smoke-test the wheel, then write an SBOM and checksums
	@$(BIN)/python -m venv --clear --without-pip $(SMOKE_VENV)
	@$(call step,Installing the wheel,$(BIN)/pip --python $(SMOKE_VENV) install $(PINNED) $(NO_COMPILER) "$$(ls dist/*.whl)[server]")
	@$(SMOKE_VENV)/bin/python .ci/try_installed.py
	@cd $(SMOKE_VENV) && "$(abspath $(BIN))/cyclonedx-py" environment -E --output-reproducible \
	    --pyproject "$(CURDIR)/pyproject.toml" --output-file "$(CURDIR)/dist/raftcache-$(VERSION).cdx.json" .
	@cd dist && sha256sum raftcache* $(CONSTRAINTS) >SHA256SUMS
	@ls dist/*.json dist/SHA256SUMS

docs: $(call with,dev) ## Regenerate the reference pages and build the documentation site in build/site
	@$(BIN)/python -m docs.generate
	@$(build_site)
	@echo 'Built build/site. Run `make docs-serve` to browse it.'

docs-serve: $(call with,dev) ## Serve the documentation at http://127.0.0.1:8000
	@$(MKDOCS) serve

clean: ## Remove the virtual environment, build output and caches
	@rm -rf $(VENV) build dist *.egg-info raftcache/native/*.so .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Debian ships venv as a separate package. Without it, `python3 -m venv` leaves a partial directory.
$(VENV)/bin/python:
	@echo 'Creating $(VENV) ...'
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 15))' \
	    || { echo 'raftcache requires Python 3.15 or later. Set PYTHON=python3.15, or $(GET_PYTHON)'; exit 1; }
	@"$(PYTHON)" -m venv $(VENV) >/dev/null 2>&1 || { \
	    rm -rf $(VENV); \
	    echo '$(PYTHON) -m venv failed. Install its venv module, or $(GET_PYTHON)'; exit 1; }

# The C extension needs a compiler and Python.h.
$(VENV)/compiler: | $(VENV)/bin/python
	@$(BIN)/python -c 'import os, sys, sysconfig; \
	    sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))' || { \
	    echo 'Cannot build the C extension: Python.h is missing.'; \
	    echo 'Install the Python headers, or $(GET_PYTHON)'; exit 1; }
	@if command -v $(firstword $(CC)) >/dev/null; then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null \
	    && echo 'Installing gcc ...' \
	    && apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
	        apt-get -qq -y install gcc libc6-dev >/dev/null; then :; \
	else \
	    echo 'Cannot build the C extension: a C compiler is missing. Install one:'; \
	    echo '    sudo apt-get install gcc libc6-dev'; exit 1; \
	fi
	@touch $@

# The bundled pip may lack --only-deps and --build-constraint.
$(VENV)/pip: $(CONSTRAINTS) | $(VENV)/bin/python
	@$(call step,Installing pip,$(INSTALL) --constraint $(CONSTRAINTS) --upgrade pip)
	@touch $@

$(VENV)/extra-%: pyproject.toml $(VENV)/pip
	@$(call step,Installing the $* dependencies,$(INSTALL) $(PINNED) --only-deps '.[$*]')
	@touch $@

# In the default editable mode, a checkout named raftcache hides the package from its parent directory.
$(VENV)/package: pyproject.toml setup.py $(NATIVE) $(VENV)/pip
	@$(call step,Building raftcache,$(INSTALL) $(PINNED) --no-deps -C editable_mode=compat --editable .)
	@touch $@

$(VENV)/package wheel: export RAFTCACHE_REQUIRE_EXTENSION = 1
$(VENV)/package wheel: | $(VENV)/compiler
