name: Wheel
on:
  push:
    branches: [main]
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: pip wheel --no-deps --wheel-dir dist .
      - name: Install the wheel, and train through kills
        working-directory: ${{ runner.temp }}
        run: |
          wheel=$(ls "$GITHUB_WORKSPACE"/dist/outlast-*.whl)
          pip install "${wheel}[trainer]"
          outlast demo
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: test "$(outlast --version)" = "outlast ${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v6
        with:
          name: wheel
          path: dist/*.whl
