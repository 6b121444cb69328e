name: CI

on:
  push:
    branches: [main]
    tags: ["*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # A tag and a manual run take every seed and case. Otherwise the commit chooses a share.
  EPOCHFENCE_TEST_ROTATION: ${{ (github.ref_type == 'tag' || github.event_name == 'workflow_dispatch') && 'all' || '' }}

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        job: [quick, model, system, integration]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "17"
      - uses: mamba-org/setup-micromamba@v2 # it installs SeaweedFS
      - uses: actions/cache@v4
        with:
          path: |
            ${{ runner.temp }}/cache
            .mypy_cache
          key: ${{ matrix.job }}-${{ hashFiles('constraints/*.txt', '**/pom.xml') }}
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run ${{ matrix.job }}
        env:
          XDG_CACHE_HOME: ${{ runner.temp }}/cache
          MAVEN_OPTS: -Dmaven.repo.local=${{ runner.temp }}/cache/maven
      - name: Let the cache and the upload read the files of root
        if: ${{ !cancelled() }}
        run: sudo chown --recursive "$USER" . "$RUNNER_TEMP"
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: reports-${{ matrix.job }}
          path: build/reports

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "17"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
          cache: pip
          cache-dependency-path: constraints/main.txt
      - run: make test
