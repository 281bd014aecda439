name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  test:
    runs-on: ubuntu-24.04
    # Debian packages all servers and the browser. On Ubuntu, Chromium is only a snap.
    container:
      # A fixed version, because lints and the expected compiler errors change with Rust.
      image: rust:1.95-bookworm
      options: --init --shm-size 1g
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
      - run: scripts/test

  msrv:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - name: Check with the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --locked -p idempotent-runtime --all-features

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
