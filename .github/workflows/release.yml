# Builds and tests all wheels. The tag v1.2.3 then publishes version 1.2.3, drafts its GitHub release and deploys
# the site. A manual run is a rehearsal, which publishes nothing. See RELEASING.md.
name: Release
on:
  push: { tags: ["v*"] }
  workflow_dispatch:
permissions: { contents: read }

jobs:
  wheel:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: x86_64, target: release-check, files: "dist/*_x86_64.whl\ndist/*.tar.gz", tester: ubuntu-24.04 }
          - { name: aarch64, target: release-check, files: dist/*_aarch64.whl, tester: ubuntu-24.04-arm }
          - { name: windows, target: wheel-windows, files: dist/*.whl, tester: windows-2025 }
          - { name: python, target: wheel-python, files: dist/*.whl, tester: macos-15 }
    uses: ./.github/workflows/wheel.yml
    with:
      name: ${{ matrix.name }}
      builder: ${{ matrix.name == 'aarch64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
      target: ${{ matrix.target }}
      files: ${{ matrix.files }}
      tester: ${{ matrix.tester }}

  # Publishes the files of every platform that has passed.
  publish:
    needs: wheel
    if: ${{ !cancelled() && github.event_name == 'push' }}
    runs-on: ubuntu-24.04
    environment: pypi # trusted publishing, so no token is stored
    permissions: { contents: read, id-token: write, attestations: write }
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: dist-*, merge-multiple: true, path: dist }
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with: { subject-path: dist/* }
      - uses: pypa/gh-action-pypi-publish@cef221092ed1bacb1cc03d23a2d87d1d172e277b # v1.14.0
        with: { skip-existing: true } # so that a repeated job adds a platform that had failed

  # Attaches the same files to a draft of the tag's GitHub release, which does not depend on PyPI.
  attach:
    needs: wheel
    if: ${{ !cancelled() && github.event_name == 'push' }}
    runs-on: ubuntu-24.04
    permissions: { contents: write }
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: dist-*, merge-multiple: true, path: dist }
      - run: |
          if ! gh release view "$GITHUB_REF_NAME" >/dev/null; then
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" --notes "See CHANGELOG.md."
          fi
          gh release upload "$GITHUB_REF_NAME" dist/* --clobber
        env: { GH_TOKEN: "${{ github.token }}", GH_REPO: "${{ github.repository }}" }

  site:
    needs: publish
    if: ${{ !cancelled() && needs.publish.result == 'success' }}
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
