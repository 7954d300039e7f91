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
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends iproute2 kcat libc6-dev procps
        rustup toolchain install
    # Debian's languages are older than the versions that the scripts need.
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - shell: bash
      run: |
        micromamba create --yes --quiet --prefix /opt/languages --channel conda-forge \
          "python=$(<.python-version)" openjdk=25 gcc=16
        maven=https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz
        curl --fail --silent --show-error "$maven" | tar --extract --gzip --directory /opt
        printf '%s\n' /opt/languages/bin /opt/apache-maven-3.10.3/bin >>"$GITHUB_PATH"
