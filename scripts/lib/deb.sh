#!/usr/bin/env bash
# Source this for make_deb, with which releases and checks build the Debian package.

# runner TARGET: prints the command that runs the target's programs on this machine.
runner() { if [ "$1" = "$(uname -m)" ]; then echo env; else echo "qemu-${1/armv7/arm}-static"; fi; }

# linked_files: prints the path of each file or folder that a guide links to.
linked_files() {
  grep -roP --include='*.md' '\]\((?!\w+:)\K[^)#\s]+' README.md docs | sed 's|[^/]*\.md:||' |
    xargs realpath --canonicalize-missing --relative-to=. | LC_ALL=C sort -u
}

# copy_guides DIR: copies the guides, the files that they link to, and the examples and dashboards that they name.
copy_guides() {
  linked_files | grep -vE '^(README\.md|docs|deploy|examples)(/|$)' |
    tar -c --exclude=__pycache__ README.md docs deploy examples --files-from=- | tar -x --no-same-owner -C "$1"
}

# make_deb PROGRAM TARGET VERSION DIR [OPTION OF dpkg-deb …]: writes DIR/tidegate_VERSION-1_ARCHITECTURE.deb.
# The package depends on no library, because a released program is static.
make_deb() (
  local program=$1 target=$2 version=$3 out=$4 architecture tree share kib
  case $target in
    aarch64) architecture=arm64 ;;
    armv7) architecture=armhf ;;
    x86_64) architecture=amd64 ;;
    *) architecture=$(dpkg --print-architecture) ;;
  esac
  tree=$(mktemp -d)
  # shellcheck disable=SC2064 # the variable is gone when the trap runs
  trap "rm -rf '$tree'" EXIT
  share=$tree/usr/share

  install -D "$program" "$tree/usr/bin/tidegate"
  install -D -m 644 -t "$tree/usr/lib/systemd/system" deploy/systemd/*.service
  # Not in usr/share/doc, which may be excluded. The first installation creates the files in /etc/tidegate from these.
  install -D -m 644 -t "$share/tidegate" config/{edge.toml,cloud.toml,devices.toml,policy.rego}
  mkdir -p "$share"/{doc/tidegate,man/man1,bash-completion/completions}
  copy_guides "$share/doc/tidegate"
  printf 'Copyright: The authors of Tidegate\nLicense: Apache-2.0\n\n' | cat - LICENSE >"$share/doc/tidegate/copyright"
  "$(runner "$target")" "$program" --completions bash >"$share/bash-completion/completions/tidegate"
  "$(runner "$target")" "$program" --man "$share/man/man1" >/dev/null
  gzip -9n "$share"/man/man1/*.1

  install -D -t "$tree/DEBIAN" deploy/debian/{postinst,prerm,postrm}
  (cd "$tree" && find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  # The result of du would depend on the file system.
  kib=$(find "$tree/usr" -type f -printf '%s\n' | awk '{ kib += int(($1 + 1023) / 1024) } END { print kib }')
  sed "s/@VERSION@/${version/-/\~}-1/; s/@ARCHITECTURE@/$architecture/; s/@KIB@/$kib/" deploy/debian/control >"$tree/DEBIAN/control"
  chmod -R u=rwX,go=rX,a-s "$tree"
  # Ubuntu's default is zstd, which Debian 11 cannot read. dpkg-deb takes the files' time from SOURCE_DATE_EPOCH.
  dpkg-deb --root-owner-group -Zxz "${@:5}" --build "$tree" "$out" >/dev/null
)
