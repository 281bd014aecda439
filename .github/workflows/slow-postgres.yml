# Compares the library with plain sqlx on a slow PostgreSQL. See "Long runs" in `tests/README.md`.
name: Slow PostgreSQL

on:
  schedule:
    - cron: "29 4 * * 3"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq --no-install-recommends postgresql
      - run: cargo test --locked --workspace --all-features --test slow_postgres -- --ignored --nocapture
        env:
          SLOW_POSTGRES_SEEDS: 1-200
