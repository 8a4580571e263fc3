name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    # make deps installs Debian packages. The init process reaps the children that tests orphan.
    container:
      image: golang:1.26-bookworm
      options: --init
    timeout-minutes: 360
    env:
      GOFLAGS: -buildvcs=false
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: actions/cache@v4
        with:
          path: |
            /go/pkg/mod
            ~/.cache
          key: deps-${{ hashFiles('**/*.sum', '**/package-lock.json') }}
          restore-keys: deps-
      - run: .ci/run
        timeout-minutes: 60
      - run: make soak
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
