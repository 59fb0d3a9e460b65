name: Nightly
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      # Without root, the tests that need network namespaces or mounts would be skipped.
      - run: sudo --preserve-env env "PATH=$PATH" HOME=/root scripts/check --full --shard ${{ matrix.shard }}/8
  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        script: [oldest, newest, torchft]
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: scripts/${{ matrix.script }}
        env:
          UV_TORCH_BACKEND: cpu
