# Runs .ci/run on every change, and beside it what needs other platforms or tools.
name: CI
on:
  push: { branches: [main] }
  pull_request:
permissions: { contents: read }
concurrency: { group: "${{ github.workflow }}-${{ github.ref }}", cancel-in-progress: true }

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        python: ["3.10", "3.13", "3.14"] # the oldest, the pinned and the newest version
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: { python-version: "${{ matrix.python }}" }
      - name: Install micromamba, which installs SeaweedFS, llama.cpp, Ollama and the linters
        run: |
          "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba
          sudo ln -s "$RUNNER_TEMP/mamba/bin/micromamba" /usr/local/bin/
      - run: rustup update stable
      - run: PYTHON=$(command -v python) .ci/run

  cross:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - run: sudo apt-get update && sudo apt-get install --yes qemu-user g++-aarch64-linux-gnu
      - run: rustup update stable
      - run: rustup target add aarch64-unknown-linux-gnu aarch64-apple-darwin
      - run: make test-aarch64 check-macos

  # Builds the wheel that `pip install` builds on each platform, and uses it.
  install:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, build: native }
          - { runner: ubuntu-24.04-arm, build: native }
          - { runner: macos-15, build: python }
          - { runner: windows-2025, build: python }
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: { python-version: "3.13" }
      - if: matrix.build == 'native'
        run: rustup update stable
      - run: pip install --no-cache-dir ".[train]"
      - run: python tests/project/installed.py ${{ matrix.build }}
