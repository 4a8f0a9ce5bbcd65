# Each week, tests the newest releases of the dependencies, and checks the pinned ones for advisories.
name: newest

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        upper-bounds: [kept, removed]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - if: matrix.upper-bounds == 'removed'
        run: sed -i -E 's/,<[0-9.]+"/"/; s/pysyncobj==/pysyncobj>=/' pyproject.toml
      - run: make constraints CONSTRAINTS_FLAGS=--upgrade && git diff
      # As root, the tests install the programs that they need.
      - run: sudo env CI=true make --keep-going test test-core test-compat test-integration

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - run: pipx run pip-audit --disable-pip --no-deps --requirement constraints.txt
