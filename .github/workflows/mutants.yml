# Plants faults in the core of the library, and lists those that no test notices. Some of them are
# harmless, so this is a report and not a gate. See "Mutants" in `tests/README.md`.
name: Mutants

on:
  schedule:
    - cron: "43 3 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  survivors:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        # A mutant that survives takes about 3.5 minutes, so a shard has time for 90 mutants.
        shard: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: cargo install --locked cargo-mutants@27.1.0
      # The exit code is 2 if a mutant survives, and 3 if a mutant makes a test hang.
      - run: cargo mutants -p idempotent-runtime --in-place --shard ${{ matrix.shard }}/16 || [[ $? == [23] ]]
        timeout-minutes: 330
      # On a slow machine, a survivor can look like a mutant that hangs.
      - name: List the survivors and the timeouts
        if: ${{ !cancelled() }}
        run: grep . missed.txt timeout.txt | sed "s/.*/- \`&\`/" >>"$GITHUB_STEP_SUMMARY"
        working-directory: mutants.out
