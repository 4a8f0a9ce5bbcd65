# Requires Python 3.11 or later, make and a C compiler. All other dependencies are installed in .venv.

VENV := .venv
BIN := $(VENV)/bin
# Prefer the distribution's Python. It is built with profile-guided optimization, so CPU-bound work
# takes up to 40% less time than with a default build from source.
IS_USABLE := import ensurepip, os, sys, sysconfig; \
    sys.exit(sys.version_info < (3, 11) or not os.path.exists(sysconfig.get_path("include") + "/Python.h"))
PYTHON ?= $(shell /usr/bin/python3 -c '$(IS_USABLE)' 2>/dev/null && echo /usr/bin/python3 || echo python3)
LOG := $(VENV)/install.log
NATIVE := $(shell find raftcache/native -name '*.[ch]')
BUILD_INPUTS := pyproject.toml setup.py raftcache/client/pyproject.toml build/editable $(NATIVE)
C_FILES := $(shell find raftcache jepsen_like -name '*.[ch]')
PURE_MARKER := raftcache/native/PURE_PYTHON
RELEASE := $(VENV)/release
SMOKE_VENV := $(VENV)/smoke
VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' raftcache/__init__.py)
# PySyncObj has no wheel, but it is pure Python and needs no compiler.
NO_COMPILER := --only-binary :all: --no-binary pysyncobj
quietly = $(1) >$(LOG) 2>&1 || { cat $(LOG); exit 1; }
install = $(call quietly,$(BIN)/python -m pip --disable-pip-version-check install --editable $(1))
pytest = $(BIN)/python -m pytest --numprocesses $(TEST_JOBS) -m '$(1)' $(PYTEST_FLAGS)
MKDOCS := NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs
# --quiet would hide the warnings from --strict as well.
build_site = $(call quietly,$(MKDOCS) build --strict)
TEST_JOBS ?= 2
PYTEST_FLAGS ?=
DEMO_FLAGS ?=
BENCH_FLAGS ?=
SIM_FLAGS ?= --seeds 1000 --jobs 2
MUTANTS_FLAGS ?= --jobs 2

# The tests start hundreds of processes. Without cached bytecode, each would recompile its imports.
unexport PYTHONDONTWRITEBYTECODE

# Every target uses the interpreter of $(VENV), so PYTHON cannot take effect once that exists.
python_version = $(shell $(1) -c 'import sys; print("%d.%d" % sys.version_info[:2])')
ifeq ($(origin PYTHON)$(filter clean,$(MAKECMDGOALS)),command line)
ifneq ($(wildcard $(BIN)/python),)
ifneq ($(call python_version,$(PYTHON)),$(call python_version,$(BIN)/python))
$(error $(VENV) has Python $(call python_version,$(BIN)/python). To use $(PYTHON), run `make clean` first)
endif
endif
endif

.DEFAULT_GOAL := help
.PHONY: help demo demo-database test test-compat test-integration test-e2e test-nightly sim mutants lint format bench wheel dist docs docs-serve clean

help: ## List the available targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-17s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo '  Pass options through variables, for example DEMO_FLAGS="--nodes 5 --port 0",'
	@echo '  PYTEST_FLAGS="-k partition" or SIM_FLAGS="--seeds 200 --nodes 5 --faults disk,crash".'

demo: $(VENV)/installed ## Start a local three-node cluster (Ctrl-C to stop)
	@# With job control, Ctrl-C goes only to the demo, so make sees a normal exit.
	@if [ -t 0 ]; then set -m; fi; $(BIN)/raftcache demo $(DEMO_FLAGS) || { status=$$?; \
	    [ $$status -gt 2 ] || echo 'To pass options through make, use DEMO_FLAGS, as in: make demo DEMO_FLAGS="--port 0"'; \
	    exit $$status; }

demo-database: $(VENV)/installed $(VENV)/psycopg ## Cache PostgreSQL under crashes, and count the stale reads (1 minute)
	@$(BIN)/python -m jepsen_like.database $(DEMO_FLAGS)

test: $(VENV)/installed-dev ## Run the default tests (about 4 minutes)
	@$(call pytest,not (compat or slow or integration or e2e or nightly))

test-compat: $(VENV)/installed-dev ## Run the tests of the Redis and memcached protocols
	@$(call pytest,compat and not slow)

# Many of these tests wait for processes, so use an extra worker.
test-integration: TEST_JOBS = 3
test-integration: $(VENV)/installed-dev ## Run the slow tests, those with real processes and the C sanitizers
	@$(call pytest,integration or (slow and not (e2e or nightly)))

test-e2e: $(VENV)/installed-dev ## Run the tests that need containers, root or third-party clients
	@$(call pytest,e2e)

test-nightly: $(VENV)/installed-dev ## Run the exhaustive tests
	@$(call pytest,nightly)

sim: $(VENV)/installed ## Run deterministic fault-injection simulations over many seeds
	@$(BIN)/python -m jepsen_like sim $(SIM_FLAGS)

mutants: $(VENV)/installed ## Inject known bugs and check that the simulator detects each one
	@$(BIN)/python -m jepsen_like mutants $(MUTANTS_FLAGS)

lint: $(VENV)/installed-dev ## Check style, types, import rules and the documentation site
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/clang-format --dry-run --Werror $(C_FILES)
	@$(BIN)/mypy
ifneq ($(RAFTCACHE_PURE_PYTHON),1)
	@$(BIN)/python -m mypy.stubtest --mypy-config-file pyproject.toml raftcache.native._core
	@$(BIN)/python .ci/check_layers.py
endif
	@$(BIN)/lint-imports --no-logo
	@$(build_site)

format: $(VENV)/installed-dev ## Format the code and apply automatic lint fixes
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .
	@$(BIN)/clang-format -i $(C_FILES)

bench: $(VENV)/installed-dev ## Run the benchmarks and write docs/reference/benchmarks.md (about 20 minutes)
	@$(BIN)/python benchmarks/publish.py $(BENCH_FLAGS)

# Building the wheel from the sdist verifies that the sdist is complete. auditwheel selects the oldest
# compatible manylinux tag, and fails if the C extension is missing.
wheel: $(RELEASE)/installed | $(VENV)/compiler ## Build the wheels and sdists of the client and the server in dist/
	@rm -rf dist
	@echo 'Building ...'
	@$(call quietly,LDFLAGS="$$LDFLAGS -s" $(RELEASE)/bin/python -m build --outdir dist .)
	@$(call quietly,PATH="$(abspath $(RELEASE))/bin:$$PATH" auditwheel repair --wheel-dir dist dist/*.whl)
	@rm dist/*-linux_*.whl
	@$(call quietly,$(RELEASE)/bin/python -m build --outdir dist raftcache/client)
	@ls dist/*

dist: wheel ## Build and smoke-test the wheels, then write an SBOM and checksums
	@$(BIN)/python -m venv --clear --without-pip $(SMOKE_VENV)
	@$(call quietly,$(RELEASE)/bin/pip --python $(SMOKE_VENV) install $(NO_COMPILER) dist/*.whl)
	@$(SMOKE_VENV)/bin/python .ci/try_installed.py
	@# cyclonedx-py reads only static metadata, and would record the local path of the client's wheel.
	@sed -e 's/^dynamic = .*/version = "$(VERSION)"/' \
	    -e '/^\[project.optional/,/^server = /c dependencies = ["raftcache-client",' \
	    pyproject.toml >$(SMOKE_VENV)/pyproject.toml
	@rm $(SMOKE_VENV)/lib/*/site-packages/raftcache_client-*/direct_url.json
	@cd $(SMOKE_VENV) && $(abspath $(RELEASE))/bin/cyclonedx-py environment -E --output-reproducible \
	    --pyproject pyproject.toml --output-file $(CURDIR)/dist/raftcache-$(VERSION).cdx.json .
	@cd dist && sha256sum raftcache* >SHA256SUMS
	@ls dist/*.json dist/SHA256SUMS

docs: $(VENV)/installed-dev ## Regenerate the reference pages and build the documentation site in build/site
	@$(BIN)/python -m docs.generate
	@$(build_site)
	@echo 'Built build/site. Run `make docs-serve` to browse it.'

docs-serve: $(VENV)/installed-dev ## Serve the documentation at http://127.0.0.1:8000
	@$(MKDOCS) serve

clean: ## Remove the virtual environment, build output and caches
	@rm -rf $(VENV) build dist *.egg-info raftcache/native/*.so $(PURE_MARKER) .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Debian ships venv as a separate package. Without it, `python3 -m venv` leaves a partial directory.
$(VENV)/bin/python:
	@echo 'Creating $(VENV) ...'
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	    || { echo 'raftcache requires Python 3.11 or later; set PYTHON=python3.x'; exit 1; }
	@$(PYTHON) -m venv $(VENV) >/dev/null 2>&1 || { \
	    rm -rf $(VENV); \
	    if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	        echo 'Installing python3-venv ...'; \
	        apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
	            apt-get -qq -y install python3-venv >/dev/null && $(PYTHON) -m venv $(VENV); \
	    else \
	        echo 'python3 -m venv failed. Install the venv module:'; \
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

# The installation creates this directory and imports through it. If it is missing, reinstall.
build/editable:

$(VENV)/installed: $(BUILD_INPUTS) | $(VENV)/bin/python
	@echo 'Installing raftcache into $(VENV) ...'
	@$(call install,.)
	@touch $@

$(VENV)/installed-dev: $(BUILD_INPUTS) | $(VENV)/bin/python
	@echo 'Installing raftcache and its development dependencies into $(VENV) ...'
	@$(call install,'.[dev]')
	@touch $(VENV)/installed $@

$(VENV)/psycopg: | $(VENV)/installed
	@echo 'Installing psycopg into $(VENV) ...'
	@$(call quietly,$(BIN)/python -m pip install 'psycopg[binary]>=3.2')
	@touch $@

$(RELEASE)/installed: pyproject.toml | $(VENV)/bin/python
	@echo 'Installing the packaging tools into $(RELEASE) ...'
	@$(BIN)/python -m venv $(RELEASE)
	@$(call quietly,$(RELEASE)/bin/python -m pip install 'pip>=25.1')
	@$(call quietly,$(RELEASE)/bin/python -m pip install --group release)
	@touch $@
