# Runs the README's commands on minimal Debian systems, and searches for races each night.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: Debian ${{ matrix.debian }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        debian: ["12", "13"]
    container:
      image: debian:${{ matrix.debian }}
      # The tests create namespaces and network devices, and orphaned processes must be reaped.
      options: --privileged --init
    steps:
      - name: Install git # without it, the checkout is an archive
        run: apt-get -q update && apt-get -q install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: deploy/demo
      - run: deploy/test
      - run: deploy/test --all --jitter
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
