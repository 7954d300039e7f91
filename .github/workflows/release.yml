# See engine/docs/releasing.md.
name: Release
on:
  push:
    tags: ["v[0-9]*"]
permissions: {}
env:
  TAG: ${{ github.ref_name }}
jobs:
  build:
    permissions:
      contents: read
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1-bookworm
      # The checks need io_uring, namespaces, loop devices, and temporary files outside of overlayfs.
      options: --privileged --init --volume /dev:/dev --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: scripts/release.sh
        env:
          PACKAGER: ${{ vars.PACKAGER }}
      - run: RELEASE=target/dist scripts/test.sh scripts/check/test_deploy.py -k "lint or deb or tutorial or rpm"
      - run: scripts/release.sh --notes >target/dist/notes.md
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist
          if-no-files-found: error
          retention-days: 7

  draft:
    needs: build
    permissions:
      contents: write
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - run: |
          sha256sum --check SHA256SUMS
          # The changelog's links are relative to its folder.
          sed -i -E "s,\]\(([^):]+)\),]($GITHUB_SERVER_URL/$GH_REPO/blob/$TAG/server/docs/\1),g" notes.md
          gh release create "$TAG" --draft --verify-tag --title "Corelog ${TAG#v}" --notes-file notes.md \
            corelog* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
