# Runs the checks that every change must pass.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      # As root, the tests install the programs that they need.
      - run: sudo env "PYTHON=$(command -v python3)" .ci/run
