#!/usr/bin/env bash
# Builds the Debian package described by [package.metadata.deb] in Cargo.toml from a prebuilt binary. Uses dpkg-deb instead of
# cargo-deb, and also works for other architectures.
# usage: deploy/deb.sh --binary FILE [--arch amd64|arm64|armhf] [--version VERSION] [--out DIR]    (defaults: this machine, Cargo.toml, .)
#        [--runner COMMAND]    (an emulator for the binary, such as qemu-aarch64-static)
set -euo pipefail
cd "$(dirname "$0")/.."
. deploy/need.sh
need dpkg-deb=dpkg python3=python3 readelf=binutils
binary='' arch=$(dpkg --print-architecture) version='' out=. runner=env
while [ $# -gt 0 ]; do
  [ $# -ge 2 ] || { sed -n 2,5p "$0" >&2; exit 64; }
  case $1 in
    --binary) binary=$2 ;;
    --arch) arch=$2 ;;
    --version) version=$2 ;;
    --out) out=$2 ;;
    --runner) runner=$2 ;;
    *) echo "unknown option $1" >&2; exit 64 ;;
  esac
  shift 2
done
[ -f "$binary" ] || { echo "binary not found; specify it with --binary FILE" >&2; exit 64; }
binary=$(realpath "$binary")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 0755 "$work"
python3 - "$work" "$binary" "$arch" "$version" <<'PYTHON'
import glob, os, pathlib, re, shutil, subprocess, sys, tomllib
root, binary, arch, version = pathlib.Path(sys.argv[1]), *sys.argv[2:]
manifest = tomllib.load(open("Cargo.toml", "rb"))
package = manifest["package"] | manifest["workspace"]["package"]
deb = package["metadata"]["deb"]
for source, target, mode in deb["assets"]:
    paths = [binary] if source == "target/release/tidegate" else sorted(glob.glob(source))
    assert paths, f"{source}: no such file"
    for path in paths:
        to = root / target / os.path.basename(source if path == binary else path)
        to.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, to)
        to.chmod(int(mode, 8))
doc = root / "usr/share/doc" / deb["name"]
(doc / "copyright").write_text(f"""Copyright: the authors of Tidegate
License: {package["license"]}; on Debian systems its text is in /usr/share/common-licenses/{package["license"]}.
""")
(doc / "copyright").chmod(0o644)

def needs():
    """Resolves "$auto": nothing for a static binary, otherwise the C library that it was linked against."""
    elf = subprocess.run(["readelf", "--dynamic", "--version-info", binary], capture_output=True, text=True).stdout
    if "(NEEDED)" not in elf:
        return None
    newest = max((tuple(map(int, v.split("."))) for v in re.findall(r"GLIBC_([0-9.]+)", elf)), default=(2, 17))
    return f"libc6 (>= {'.'.join(map(str, newest))})" + (", libgcc-s1" if "libgcc_s" in elf else "")

assert deb["depends"] == "$auto"
size = sum(f.stat().st_size for f in root.rglob("*") if f.is_file()) // 1024 + 1
lines = [f"Package: {deb['name']}", f"Version: {version or package['version'] + '-1'}", f"Architecture: {arch}", f"Maintainer: {deb['maintainer']}",
         f"Installed-Size: {size}", f"Depends: {needs() or ''}", f"Recommends: {deb['recommends']}", f"Section: {deb['section']}", f"Priority: {deb['priority']}",
         f"Description: gateway between devices and Apache Pulsar"]
lines = [line for line in lines if not line.endswith(": ")] + [f" {line}" for line in deb["extended-description"].splitlines()]
control = root / "DEBIAN"
control.mkdir()
(control / "control").write_text("\n".join(lines) + "\n")
for script in glob.glob(deb["maintainer-scripts"] + "*"):
    to = control / os.path.basename(script)
    shutil.copyfile(script, to)
    to.chmod(0o755)
PYTHON
# The binary generates its completions and man pages, which fails if it is for another architecture and has no runner.
words=$work/usr/share/bash-completion/completions pages=$work/usr/share/man/man1
mkdir -p "$words" "$pages"
if "$runner" "$binary" completions bash >"$words/tidegate" 2>/dev/null && "$runner" "$binary" man "$pages" >/dev/null; then
  gzip -9n "$pages"/*.1
else
  rm -rf "$work/usr/share/bash-completion" "$work/usr/share/man"
  echo "skipping completions and man pages: $binary does not run on this machine" >&2
fi
find "$work" -type d -exec chmod 0755 {} +
(cd "$work" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
dpkg-deb --build --root-owner-group "$work" "$out"
