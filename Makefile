# Needs python3 (3.11 or later), make and a C compiler; everything else goes into .venv.

VENV := .venv
BIN := $(VENV)/bin
PYTHON ?= python3
LOG := $(VENV)/install.log
NATIVE := $(shell find raftcache/native -name '*.[ch]')
C_FILES := $(shell find raftcache jepsen_like -name '*.[ch]')
PURE_MARKER := raftcache/native/PURE_PYTHON
RELEASE := $(VENV)/release
TRIED := $(VENV)/tried
VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' raftcache/__init__.py)
# PySyncObj has no wheel, but is plain Python.
NO_COMPILER := --only-binary :all: --no-binary pysyncobj
quietly = $(1) >$(LOG) 2>&1 || { cat $(LOG); exit 1; }
install = $(call quietly,$(BIN)/python -m pip --disable-pip-version-check install --editable $(1))
pytest = $(BIN)/python -m pytest --numprocesses $(TEST_JOBS) -m '$(1)' $(PYTEST_FLAGS)
TEST_JOBS ?= 2
PYTEST_FLAGS ?=
DEMO_FLAGS ?=
SIM_FLAGS ?= --seeds 1000 --jobs 2
MUTANTS_FLAGS ?= --jobs 2

# Hundreds of processes are started; each would compile all that it imports.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo test test-integration test-e2e test-nightly sim mutants lint format bench wheel dist docs clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-17s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo '  DEMO_FLAGS="--nodes 5 --port 0", PYTEST_FLAGS="-k partition" and'
	@echo '  SIM_FLAGS="--seeds 200 --nodes 5 --faults disk,crash" are passed on.'

demo: $(VENV)/installed ## Start a three-node cluster on this machine; Ctrl-C stops it
	@# Job control gives the demo the terminal: Ctrl-C stops it, and make sees a normal end.
	@if [ -t 0 ]; then set -m; fi; $(BIN)/raftcache demo $(DEMO_FLAGS)

test: $(VENV)/installed-dev ## Run the default tests (about 3 minutes)
	@$(call pytest,not (integration or e2e or nightly))

# These tests wait for processes about a third of the time.
test-integration: TEST_JOBS = 3
test-integration: $(VENV)/installed-dev ## Run the tests with real processes, longer simulations and the C sanitizers
	@$(call pytest,integration)

test-e2e: $(VENV)/installed-dev ## Run the tests that need containers, root or third-party clients
	@$(call pytest,e2e)

test-nightly: $(VENV)/installed-dev ## Run the exhaustive tests
	@$(call pytest,nightly)

sim: $(VENV)/installed ## Simulate many clusters with faults, from many seeds
	@$(BIN)/python -m jepsen_like sim $(SIM_FLAGS)

mutants: $(VENV)/installed ## Plant mistakes, and see whether the simulator convicts each
	@$(BIN)/python -m jepsen_like mutants $(MUTANTS_FLAGS)

lint: $(VENV)/installed-dev ## Check style and types
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/clang-format --dry-run --Werror $(C_FILES)
	@$(BIN)/mypy
ifneq ($(RAFTCACHE_PURE_PYTHON),1)
	@$(BIN)/python -m mypy.stubtest --mypy-config-file pyproject.toml raftcache.native._core
endif
	@$(BIN)/lint-imports --no-logo

format: $(VENV)/installed-dev ## Put the code into its format
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .
	@$(BIN)/clang-format -i $(C_FILES)

bench: $(VENV)/installed-dev ## Measure speed and memory, and compare with what else is installed
	@set -e; for name in compare everyday memory cluster_memory failover growth hit_ratio; do \
	    echo "== benchmarks/$$name.py"; $(BIN)/python benchmarks/$$name.py; done

# The wheel is built from the source distribution, which therefore lacks nothing. auditwheel finds
# the oldest Linux that it runs on, and fails if the parts in C are missing.
wheel: $(RELEASE)/installed | $(VENV)/compiler ## Build in dist/ a wheel that installs without a compiler, and the sources
	@rm -rf dist
	@echo 'Building ...'
	@$(call quietly,LDFLAGS="$$LDFLAGS -s" $(RELEASE)/bin/python -m build --outdir dist .)
	@$(call quietly,PATH="$(abspath $(RELEASE))/bin:$$PATH" auditwheel repair --wheel-dir dist dist/*.whl)
	@rm dist/*-linux_*.whl
	@ls dist/*

dist: wheel ## The same, tried as users install it, with an SBOM and checksums
	@$(PYTHON) -m venv --clear --without-pip $(TRIED)
	@$(call quietly,$(RELEASE)/bin/pip --python $(TRIED) install $(NO_COMPILER) dist/*.whl)
	@$(TRIED)/bin/python .ci/try_installed.py
	@sed 's/^dynamic = .*/version = "$(VERSION)"/' pyproject.toml >$(TRIED)/pyproject.toml
	@cd $(TRIED) && $(abspath $(RELEASE))/bin/cyclonedx-py environment -E --output-reproducible \
	    --pyproject pyproject.toml --output-file $(CURDIR)/dist/raftcache-$(VERSION).cdx.json .
	@cd dist && sha256sum raftcache-* >SHA256SUMS
	@ls dist/*.json dist/SHA256SUMS

docs: $(VENV)/installed ## Write the tables of settings and of Redis's commands into their pages
	@$(BIN)/python -m raftcache.config.reference
	@$(BIN)/python -m tests.docs.redis_commands

clean: ## Remove what make and the tools made
	@rm -rf $(VENV) build dist *.egg-info raftcache/native/*.so $(PURE_MARKER) .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Debian keeps venv in a package of its own, without which `python3 -m venv` fails halfway.
$(VENV)/bin/python:
	@echo 'Creating $(VENV) ...'
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	    || { echo 'raftcache needs Python 3.11 or later; set PYTHON=python3.x'; exit 1; }
	@$(PYTHON) -m venv $(VENV) >/dev/null 2>&1 || { \
	    rm -rf $(VENV); \
	    if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	        echo 'Installing python3-venv ...'; \
	        apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
	            apt-get -qq -y install python3-venv >/dev/null && $(PYTHON) -m venv $(VENV); \
	    else \
	        echo 'python3 -m venv does not work here; install it first:'; \
	        echo '    sudo apt-get install python3-venv'; exit 1; \
	    fi; }

# The C extension needs a compiler and Python.h. RAFTCACHE_PURE_PYTHON=1 installs without it.
$(VENV)/compiler: | $(VENV)/bin/python
	@if command -v $(firstword $(CC)) >/dev/null && $(BIN)/python -c 'import os, sys, sysconfig; \
	    sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))'; then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null \
	    && echo 'Installing gcc and python3-dev ...' \
	    && apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
	        apt-get -qq -y install gcc libc6-dev python3-dev >/dev/null; then :; \
	else \
	    echo 'Cannot build the C extension: a C compiler or Python.h is missing. Install them:'; \
	    echo '    sudo apt-get install gcc libc6-dev python3-dev'; \
	    echo 'Or use pure Python, which is several times slower:'; \
	    echo '    make $(MAKECMDGOALS) RAFTCACHE_PURE_PYTHON=1'; exit 1; \
	fi
	@touch $@

ifneq ($(RAFTCACHE_PURE_PYTHON),1)
$(VENV)/installed $(VENV)/installed-dev: | $(VENV)/compiler
# Without the opt-in, replace a pure-Python installation: its tests would skip the extension.
ifneq ($(wildcard $(PURE_MARKER)),)
.PHONY: $(VENV)/installed $(VENV)/installed-dev
endif
endif

$(VENV)/installed: pyproject.toml setup.py $(NATIVE) | $(VENV)/bin/python
	@echo 'Installing raftcache into $(VENV) ...'
	@$(call install,.)
	@touch $@

$(VENV)/installed-dev: pyproject.toml setup.py $(NATIVE) | $(VENV)/bin/python
	@echo 'Installing raftcache and what its tests need into $(VENV) ...'
	@$(call install,'.[dev]')
	@touch $(VENV)/installed $@

$(RELEASE)/installed: pyproject.toml | $(VENV)/bin/python
	@echo 'Installing what builds packages into $(RELEASE) ...'
	@$(PYTHON) -m venv $(RELEASE)
	@$(call quietly,$(RELEASE)/bin/python -m pip install 'pip>=25.1')
	@$(call quietly,$(RELEASE)/bin/python -m pip install --group release)
	@touch $@
