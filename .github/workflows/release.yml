# Builds the Debian package of a published release, and attaches it (CONTRIBUTING.md, "Releases").
name: Release

on:
  release:
    types: [published]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: debian:12 # the package then also runs on Debian 13
    steps:
      - name: Install git # without it, the checkout is an archive
        run: apt-get -q update && apt-get -q install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - name: The tag matches the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
      - run: VERSION=${GITHUB_REF_NAME#v} deploy/package
        env:
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - uses: actions/upload-artifact@v4
        with:
          name: package
          path: dist/checkpointd_*.deb
          if-no-files-found: error

  attach: # a separate job, so that the build has no token that can write
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: package
      - name: Attach the package, unless the release already has the signed one
        run: |
          gh release view "$GITHUB_REF_NAME" --json assets --jq '.assets[].name' >assets
          grep -Fx checkpointd_*.deb assets || gh release upload "$GITHUB_REF_NAME" checkpointd_*.deb
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
