# server/deploy/build.sh defines corelog_version, corelog_files and packager.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

Name: corelog
Version: %{corelog_version}
Release: 1
Summary: Kafka-compatible message broker
License: Apache-2.0
Requires(pre): /usr/sbin/useradd
Recommends: ca-certificates
# RPM 4.19 and later require a provider for each owner of a file.
Provides: group(corelog)

%description
Corelog stores streams of records and serves them over the Kafka protocol.
It runs one thread per core, and writes records to stable storage before it
acknowledges them. The package includes the benchmark tool loadgen.

%install
cp -a "%{corelog_files}/." "%{buildroot}"

%pre
getent group corelog >/dev/null || groupadd --system corelog
getent passwd corelog >/dev/null ||
  useradd --system --gid corelog --home-dir /var/lib/corelog --shell /sbin/nologin --comment Corelog corelog

%post
# The service is neither started nor restarted. A new node needs its configuration first, and the nodes of a cluster must
# restart one at a time. The package does not own the data directory, so that rpm never removes it.
[ -d /var/lib/corelog ] || install -d -o corelog -g corelog -m 700 /var/lib/corelog
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl disable --now corelog.service || :; fi

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi

%files
/usr/bin/corelog
/usr/bin/loadgen
%dir %attr(750, root, corelog) /etc/corelog
%config(noreplace) /etc/corelog/corelog.toml
/usr/lib/systemd/system/corelog.service
/usr/share/bash-completion/completions/corelog
/usr/share/fish/vendor_completions.d/corelog.fish
/usr/share/zsh/site-functions/_corelog
%doc /usr/share/man/man1/corelog*.1.gz
%doc /usr/share/doc/corelog
%license /usr/share/licenses/corelog
