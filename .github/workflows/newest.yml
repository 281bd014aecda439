# Other crates publish new versions without a change here, so these jobs run on a schedule.
name: Newest versions

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  new-service:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: scripts/test-new-service

  without-lock-file:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: cargo update
        env:
          CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS: allow
      - run: cargo check --workspace --all-targets --all-features
      - run: cargo test
      # Transactions use a part of `sqlx-core` that is exempt from semver. The tests start their own servers.
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq --no-install-recommends postgresql
      - run: cargo test --workspace --all-features --no-fail-fast --test transaction --test orm --test messages
