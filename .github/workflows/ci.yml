name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# A new push to a pull request cancels the run of the previous one.
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: 0
  INSTALL_WITHOUT_ASKING: 1

jobs:
  gate:
    name: ${{ matrix.gate }}
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        # All gates of `scripts/test`.
        gate: [format, alerts, clippy, docs, features, tests]
    # Debian packages all servers and the browser. On Ubuntu, Chromium is only a snap.
    container:
      # A fixed version, because lints and the expected compiler errors change with Rust. Also keep a
      # Debian whose NATS is older than 2.11.11: only there do the tests of a lost position run fully.
      image: rust:1.95-bookworm
      options: --init --shm-size 1g
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
        if: matrix.gate != 'format' && matrix.gate != 'alerts'
        with:
          key: ${{ matrix.gate }}
      - run: scripts/test ${{ matrix.gate }}

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --no-fail-fast --features much-time,idempotent-ui-tests/sqlx
      - run: cargo test --locked --no-fail-fast -p idempotent-runtime

  # The tests need Unix, so this job only builds the library. aws-lc-rs would need NASM.
  windows:
    runs-on: windows-2025
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - uses: Swatinem/rust-cache@v2
      - run: >-
          cargo build --locked -p idempotent-runtime
          --features "admin client nats postgres-rustls-ring rabbitmq-rustls redis-rustls sqlite testing workflow"

  redis-versions:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        # The guide names these versions in `servers.md`.
        image: ["redis:7.0", "redis:8.8", "valkey/valkey:9.1"]
    services:
      redis:
        image: ${{ matrix.image }}
        ports: ["6379:6379"]
        # The image of Valkey has `redis-cli` too.
        options: --health-cmd "redis-cli ping" --health-interval 2s --health-retries 15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --all-features --test redis any_server
        env:
          TEST_REDIS_URL: redis://127.0.0.1:6379

  msrv:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - name: Check with the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --locked -p idempotent-runtime --all-features

  external-types:
    runs-on: ubuntu-24.04
    env:
      # Each version of the tool reads the rustdoc JSON of one nightly. Change both together.
      TOOL: cargo-check-external-types@0.5.0
      NIGHTLY: nightly-2026-03-20
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install stable "$NIGHTLY" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo +stable install --locked "$TOOL"
      - name: Check the public API against the list in Cargo.toml
        run: cargo "+$NIGHTLY" check-external-types --all-features
        working-directory: idempotent-runtime

  semver:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: obi1kenobi/cargo-semver-checks-action@v2
        with:
          package: idempotent-runtime
          # The commit at which 0.2.0 ended.
          baseline-rev: 8da8c24a4564e6bf851d8bf35afff31095bec943
          # Otherwise a new 0.x version would permit every break. See CONTRIBUTING.md.
          release-type: minor

  postgres-versions:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        # The guide names these versions in `servers.md`.
        include:
          - { version: 14, address: "postgres:5432" }
          - { version: 18, address: "postgres:5432" }
          - { version: 18, address: "127.0.0.1:6432", pgbouncer: true }
    container:
      # Debian 13 has PgBouncer 1.24.
      image: rust:1.95-trixie
      options: --init
    services:
      postgres:
        image: postgres:${{ matrix.version }}
        env:
          # A login with a password is too slow for some tests: see tests/README.md.
          POSTGRES_HOST_AUTH_METHOD: trust
        options: --health-cmd "pg_isready -h 127.0.0.1" --health-interval 2s --health-retries 30
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
      # Tests that kill a server start their own.
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends postgresql pgbouncer
      - if: matrix.pgbouncer
        name: Start PgBouncer in transaction mode
        run: |
          echo '"postgres" ""' >/tmp/users
          cat >/tmp/pgbouncer.ini <<END
          [databases]
          * = host=postgres
          [pgbouncer]
          listen_addr = 127.0.0.1
          auth_type = trust
          auth_file = /tmp/users
          auth_user = postgres
          pool_mode = transaction
          server_round_robin = 1
          default_pool_size = 50
          max_client_conn = 500
          max_prepared_statements = 200
          ignore_startup_parameters = extra_float_digits
          logfile = /tmp/pgbouncer.log
          pidfile = /tmp/pgbouncer.pid
          END
          pgbouncer --daemon --user postgres /tmp/pgbouncer.ini
      - run: scripts/test-postgres
        env:
          TEST_POSTGRES_URL: postgres://postgres@${{ matrix.address }}/postgres
          # The server in this image allows 100 connections.
          RUST_TEST_THREADS: 2

  deny:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2

  package:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install stable nightly --profile minimal
      - run: cargo +stable package --locked -p idempotent-macros -p idempotent-runtime --all-features
      - name: Build the packaged documentation as docs.rs does
        env:
          RUSTDOCFLAGS: --cfg docsrs
        run: |
          mkdir "$RUNNER_TEMP/runtime"
          tar -xf target/package/idempotent-runtime-*.crate -C "$RUNNER_TEMP/runtime" --strip-components 1
          cd "$RUNNER_TEMP/runtime"
          cargo +nightly doc --no-deps --all-features \
            --config "patch.crates-io.idempotent-macros.path='$GITHUB_WORKSPACE/idempotent-macros'"
