name: Set up
description: Installs the tools that the scripts expect in a Debian 12 container with rustup
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        apt-get update -qq
        # libc6-dev is upgraded, because a release links it statically.
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
          default-jdk-headless iproute2 kcat libc6-dev maven procps python3-venv
        rustup toolchain install
    # Debian's Go and Node.js are older than the versions that the client tests use.
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: 20
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
