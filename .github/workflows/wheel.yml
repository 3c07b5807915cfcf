# Builds one platform's files, and uses its wheel on that platform. Only files that pass become the artifact dist-NAME.
name: Wheel
on:
  workflow_call:
    inputs:
      name: { type: string, required: true }
      builder: { type: string, required: true }
      target: { type: string, required: true }
      files: { type: string, required: true }
      tester: { type: string, required: true }
permissions: { contents: read }

jobs:
  build:
    runs-on: ${{ inputs.builder }}
    container: debian:12 # the wheel's tag is tested on this system; newer ones link newer symbols
    timeout-minutes: 120
    steps:
      - run: apt-get update && apt-get install --yes curl g++ git make python3-venv
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: grep --quiet --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install Rust
        if: inputs.target != 'wheel-python'
        run: |
          curl --proto =https --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal
          echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
      - if: inputs.target == 'wheel-windows'
        run: rustup target add x86_64-pc-windows-gnu
      - if: inputs.target == 'release-check'
        run: cargo install cargo-deny
      - run: make "$TARGET"
        env: { TARGET: "${{ inputs.target }}" }
      - name: Install the source distribution without the CUDA kernels
        if: contains(inputs.files, 'tar.gz')
        run: python3 -m venv /tmp/sdist && /tmp/sdist/bin/pip install dist/*.tar.gz && /tmp/sdist/bin/tsugi-kpool doctor
        env: { TSUGI_KPOOL_BUILD: cpu }
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with: { name: "untested-${{ inputs.name }}", path: "${{ inputs.files }}", if-no-files-found: error }

  test:
    needs: build
    runs-on: ${{ inputs.tester }}
    timeout-minutes: 60
    defaults: { run: { shell: bash } }
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: { persist-credentials: false }
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: { python-version: "3.13" }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: "untested-${{ inputs.name }}", path: dist }
      - run: pip install --no-cache-dir "$(echo dist/*.whl)[train]"
      - run: python tests/project/installed.py "$BUILD"
        env: { BUILD: "${{ inputs.target == 'wheel-python' && 'python' || 'native' }}" }
      - name: Run the tests of `make test-windows`, with its versions
        if: inputs.target == 'wheel-windows'
        run: |
          pip install -c tools/requirements.txt -c tools/requirements-torch.txt -r tools/windows/packages.txt
          python -m pytest -q @tests/windows/arguments.txt
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with: { name: "dist-${{ inputs.name }}", path: dist }
