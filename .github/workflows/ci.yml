# Every change runs the same tests. Every night, everything runs, which also notices new releases of dependencies.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-bookworm
      options: --init --shm-size=2g --privileged # the cluster tests create network and mount namespaces
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the replay needs the commit of the last release
      - run: git config --global --add safe.directory "$PWD" # the checkout belongs to another user than the container's
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: github.event_name != 'schedule'
        run: bash .ci/run
      - if: github.event_name == 'schedule'
        run: bash .ci/run --all
