# For a tag such as v0.1.0, builds Linux wheels for x86-64 and ARM64 and attaches them to a draft
# release.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheels:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      # The build matrix and the smoke test are configured in pyproject.toml.
      - run: pipx run 'cibuildwheel>=3' --output-dir dist
      - uses: actions/upload-artifact@v7
        with:
          name: wheels-${{ matrix.os }}
          path: dist/*.whl

  sources:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - run: make dist PYTHON=python3
      - name: Check that the tag matches the package version
        if: github.ref_type == 'tag'
        run: test -f "dist/raftcache-${GITHUB_REF_NAME#v}.tar.gz"
      - run: helm package docker/chart --destination dist
      - uses: actions/upload-artifact@v7
        with:
          name: sources
          path: |
            dist/constraints.txt
            dist/*.tar.gz
            dist/*.tgz
            dist/*.cdx.json

  release:
    if: github.ref_type == 'tag'
    needs: [wheels, sources]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with: { merge-multiple: true }
      - run: sha256sum raftcache* constraints.txt >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes 'See CHANGELOG.md.' ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
