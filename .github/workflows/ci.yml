# The steps of .ci/run, as parallel jobs.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    container: python:3.11-bookworm
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - run: make check docs

  quick-tests:
    runs-on: ubuntu-24.04
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=2g
    timeout-minutes: 20
    env:
      PYTEST_ADDOPTS: --strict-skips
    steps:
      - uses: actions/checkout@v4
      - run: make run
      - run: make test

  long-tests:
    runs-on: ubuntu-24.04
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=2g --privileged # the cluster tests create network and mount namespaces
    timeout-minutes: 60
    env:
      PYTEST_ADDOPTS: --strict-skips
    steps:
      - uses: actions/checkout@v4
      - run: make env
      - run: bash .ci/heavy_packages
      - run: make test-long

  connectors:
    runs-on: ubuntu-24.04
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=2g
    timeout-minutes: 30
    env:
      PYTEST_ADDOPTS: --strict-skips
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install -y --no-install-recommends maven
      - run: make test-connectors

  platforms:
    runs-on: ubuntu-24.04
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=2g --privileged # the servers run in namespaces of their own
    timeout-minutes: 30
    env:
      PYTEST_ADDOPTS: --strict-skips
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install -y --no-install-recommends iproute2 maven
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make test-platforms

  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.10
            3.14
            3.11
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: "17"
      - run: make test-versions
