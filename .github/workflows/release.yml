# Publishes tag v1.2.3 as version 1.2.3 to PyPI and deploys the site. See RELEASING.md for the preparation.
name: Release
on:
  push: { tags: ["v*"] }
permissions: { contents: read }

jobs:
  build:
    strategy:
      matrix:
        include: # the files that both jobs build are published from the first
          - { runner: ubuntu-24.04, files: dist/* }
          - { runner: ubuntu-24.04-arm, files: dist/*_aarch64.whl }
    runs-on: ${{ matrix.runner }}
    container: debian:12 # the wheel's tag is tested on this system; newer ones link newer symbols
    timeout-minutes: 90
    permissions: { contents: read, id-token: write, attestations: write }
    steps:
      - run: apt-get update && apt-get install --yes curl g++ git make python3-venv
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the version
        run: grep --quiet --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install Rust
        run: |
          curl --proto =https --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal
          echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
      - run: cargo install --locked cargo-deny
      - run: make release-check
      - name: Install the source distribution without CUDA
        run: python3 -m venv /tmp/sdist && /tmp/sdist/bin/pip install dist/*.tar.gz && /tmp/sdist/bin/tsugi-kpool doctor
      - name: Use the native wheel
        run: |
          /tmp/sdist/bin/pip uninstall --yes tsugi-kpool
          /tmp/sdist/bin/pip install "$(echo dist/*-abi3-*.whl)[train]"
          /tmp/sdist/bin/python tests/project/installed.py native
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with: { subject-path: "${{ matrix.files }}" }
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with: { name: "dist-${{ matrix.runner }}", path: "${{ matrix.files }}", if-no-files-found: error }

  pure-python:
    needs: build
    strategy:
      matrix: { runner: [macos-15, windows-2025] }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    defaults: { run: { shell: bash } }
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: { python-version: "3.13" }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist-ubuntu-24.04, path: dist }
      - run: pip install "$(echo dist/*-none-any.whl)[train]"
      - run: python tests/project/installed.py python

  publish:
    needs: [build, pure-python]
    runs-on: ubuntu-24.04
    environment: pypi # trusted publishing, so no token is stored
    permissions: { id-token: write }
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: dist-*, merge-multiple: true, path: dist }
      - uses: pypa/gh-action-pypi-publish@cef221092ed1bacb1cc03d23a2d87d1d172e277b # v1.14.0

  site:
    needs: publish
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions: { contents: read, id-token: write, pages: write }
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - run: make docs
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with: { path: build/site }
      - uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0
