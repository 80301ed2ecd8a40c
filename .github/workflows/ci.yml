name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  workflows:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: docker://rhysd/actionlint:1.7.12

  # The job is not root, so .ci/run installs no system package. The runner has make, a compiler, Docker, Helm, PHP, PostgreSQL and Chrome.
  # Together, these stages are `.ci/run --all`.
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        stage: [demo, check, quick, slow, processes, periphery, alone, source-only, wheel, builds, simulations, tls, seeds, windows]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the test of rolling upgrades runs an earlier commit
      - uses: actions/setup-python@v6
        with:
          # The last is the default. The first is for .ci/tls.
          python-version: |
            3.13
            3.11
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends redis-server etcd-server nats-server prometheus php-redis
      - if: matrix.stage == 'windows'
        run: sudo apt-get install --yes --no-install-recommends wine wine64
      - if: matrix.stage == 'windows' || matrix.stage == 'periphery'
        uses: mamba-org/setup-micromamba@v2
      - run: make .venv/.dev && .venv/bin/pip install uwsgi
      # Some tests build a network in a user namespace, which Ubuntu forbids by default.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run --stage=${{ matrix.stage }}
      - if: matrix.stage == 'builds'
        uses: actions/upload-artifact@v6
        with:
          name: sdist-and-pure-wheel
          path: |
            dist/*.tar.gz
            dist/*-none-any.whl
          if-no-files-found: error

  mutants:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make mutants

  # Many of the slow tests read /proc, so macOS runs only the quick ones, and the demo.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: make demo
      - run: make test ARGS=-rfEs

  # The runner cannot start Linux containers, so the nodes run in WSL. The stage `windows` above has more tests, under Wine.
  windows:
    runs-on: windows-2025
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.13"]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: Vampire/setup-wsl@v6
        with:
          distribution: Ubuntu-24.04
          additional-packages: python3-venv
      - name: Install gimmal in WSL
        run: wsl --exec sh -c 'python3 -m venv /opt/gimmal && /opt/gimmal/bin/pip install --constraint constraints.txt .'
      - name: Install gimmal on Windows
        run: |
          python -m venv .venv
          .venv\Scripts\pip install --constraint constraints.txt ".[celery,django]" hypothesis pytest pytest-timeout
      - name: Start three nodes, and test against them
        run: |
          Start-Process wsl -ArgumentList '--exec /opt/gimmal/bin/gimmal dev'
          foreach ($attempt in 1..60) {
            .venv\Scripts\gimmal health --timeout 2
            if ($LASTEXITCODE -eq 0) { break }
            Start-Sleep 1
          }
          .venv\Scripts\python -m pytest -rfEs tests/windows --windows-url gimmal://127.0.0.1:7700

  # The runner has kind and kubectl.
  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        family: [ipv4, ipv6]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - run: docker build --file compose/Dockerfile --tag gimmal:test .
      - run: |
          kind create cluster --wait 5m --config - <<END
          kind: Cluster
          apiVersion: kind.x-k8s.io/v1alpha4
          networking: {ipFamily: ${{ matrix.family }}}
          nodes: [{role: control-plane}, {role: worker}, {role: worker}, {role: worker}]
          END
          kind load docker-image gimmal:test
      - name: Let CoreDNS cache the names of pods for 30 s, as many clusters do
        run: |
          kubectl -n kube-system get configmap coredns -o yaml | sed -E '/^ *disable (success|denial) /d' | kubectl replace -f -
          kubectl -n kube-system rollout restart deployment coredns
          kubectl -n kube-system rollout status deployment coredns
      - run: make faults-kubernetes CONTEXT=kind-kind IMAGE=gimmal:test

  image:
    if: github.ref_type == 'tag'
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, architecture: amd64 }
          - { runner: ubuntu-24.04-arm, architecture: arm64 }
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: |
          version=${GITHUB_REF_NAME#v}
          docker build --file compose/Dockerfile --tag "gimmal:$version" .
          test "$(docker run --rm "gimmal:$version" --version)" = "gimmal $version"
          mkdir -p dist
          docker save --output "dist/gimmal-$version-image-$ARCHITECTURE.tar" "gimmal:$version"
        env:
          ARCHITECTURE: ${{ matrix.architecture }}
      - if: matrix.architecture == 'amd64'
        run: helm package compose/kubernetes/gimmal --destination dist
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ matrix.architecture }}
          path: dist
          if-no-files-found: error

  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { dependencies: lowest, python: "3.11" }
          - { dependencies: newest, python: "3.15" }
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends redis-server
      - run: .ci/versions ${{ matrix.dependencies }}

  # cibuildwheel compiles in the manylinux images, so its wheels also run with an older glibc than that of the runner.
  compiled-wheels:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pip install --constraint constraints.txt build cibuildwheel
      - run: python -m build --sdist --dependency-constraints-txt=constraints.txt
      - run: cibuildwheel --output-dir dist dist/*.tar.gz
        env:
          CIBW_BUILD: cp31[1-5]-manylinux_*
          CIBW_BUILD_FRONTEND: "build; args: --dependency-constraints-txt=constraints.txt"
          CIBW_ENVIRONMENT: HATCH_BUILD_HOOKS_ENABLE=true
          CIBW_TEST_REQUIRES: hypothesis pytest pytest-timeout
          CIBW_TEST_SOURCES: pyproject.toml tests
          CIBW_TEST_COMMAND: python -m pytest tests/integration/test_conformance.py
      - uses: actions/upload-artifact@v6
        with:
          name: compiled-wheels-${{ runner.arch }}
          path: dist/*.whl
          if-no-files-found: error

  # This job is skipped until the owner has followed docs/contributing/releases.md#before-the-first-publication.
  # It runs no code of the repository, because it may publish. The job `image` has checked that the tag names the version.
  publish:
    if: github.event_name == 'push' && github.ref_type == 'tag' && vars.PUBLISH_TO_PYPI == 'true'
    needs: [workflows, tests, mutants, kubernetes, image, versions, compiled-wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write # PyPI trusts this job's identity, so the repository stores no token
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: sdist-and-pure-wheel
          path: dist
      - uses: actions/download-artifact@v7
        with:
          pattern: compiled-wheels-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
