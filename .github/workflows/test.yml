# Runs the README's commands on minimal Debian systems and in default containers. Each night, it also searches for
# races, and runs the simulations with fresh seeds.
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
          fetch-depth: 0 # the upgrade tests build the previous release
      - run: deploy/demo
      - run: deploy/test
      - run: deploy/test --all --jitter
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'

  simulations:
    name: Simulations with fresh seeds
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: debian:13
      options: --privileged --init
    steps:
      - name: Install git
        run: apt-get -q update && apt-get -q install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: deploy/test --campaign tests/campaign/test_models.py --minutes 20 --seed "$(date +%s)"

  unprivileged:
    name: ${{ matrix.name }}, without privileges
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: Python 3.11, image: "python:3.11" }
          - { name: The newest Python, image: "python:3" }
    container: ${{ matrix.image }} # with Docker's defaults: few capabilities, a seccomp filter and no init process
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: python -m venv .venv && .venv/bin/pip install '.[test]'
      - run: .venv/bin/pytest
      - run: deploy/demo
      - name: No tracked file has changed
        run: git -c safe.directory='*' diff --exit-code
