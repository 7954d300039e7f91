# Sourced by build.sh and scripts/release.sh. Needs ROOT and OUT.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$ROOT" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

# write_archive DIRECTORY NAME: writes NAME.tar.gz, which unpacks into the folder NAME.
write_archive() {
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    --transform="s,^\.,$2,S" --directory="$1" . | gzip -n >"$OUT/$2.tar.gz"
}

write_checksums() (
  cd "$OUT" || exit
  find . -maxdepth 1 -type f -name 'corelog*' -printf '%P\0' | LC_ALL=C sort -z | xargs -0 -r sha256sum >SHA256SUMS
)

# glibc_version ARCH: prints the version of the source package of the glibc that this machine's compiler links.
glibc_version() {
  local compiler=cc library owner
  [ "$1" = "$(uname -m)" ] || compiler=$1-linux-gnu-gcc
  library=$(realpath -e "$("$compiler" -print-file-name=libc.a)") || return
  if owner=$(dpkg-query --search "$library" 2>/dev/null); then
    # The package of a cross compiler names glibc in Built-Using.
    dpkg-query --show --showformat='${source:Package} (= ${source:Version}), ${Built-Using}' "${owner%%: *}" |
      grep -oP '\bglibc \(= \K[^)]+'
  else
    rpm --query --file "$library" --queryformat '%{VERSION}-%{RELEASE}\n'
  fi
}
