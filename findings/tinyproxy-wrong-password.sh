#!/usr/bin/env bash
# tinyproxy answers a wrong password with 401, and an unreachable server with 500.
#
# Software: tinyproxy 1.11.1 from Debian 12, an HTTP proxy. curl asks it for a tunnel (CONNECT).
#
# Behavior: A request without credentials gets 407, but one with a wrong password gets 401. If the password is right and
# nothing listens at the server, the answer is 500.
#
# Expected: By RFC 9110, a proxy that does not accept credentials answers 407 (section 15.5.8). 401 is about the login at
# the server. 502 says that the server behind a proxy has failed (section 15.6.3), and 500 that the proxy itself has.
#
# For gateways: A client that goes by the status sends the operator to the wrong hop. Tidegate takes 401 from a proxy as
# a wrong proxy password, and 500 as an unreachable server.
#
# Output on 2026-12-27:
# > no password: 407
# > wrong password: 401
# > right password, nothing listens at the server: 500
#
# usage: findings/tinyproxy-wrong-password.sh    (needs Debian 12 and curl; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'kill "${proxy:-}" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq tinyproxy-bin=1.11.1-2.1+deb12u1 2>/dev/null
dpkg-deb -x tinyproxy-bin_*.deb .
printf 'Listen 127.0.0.1\nPort 18877\nBasicAuth gateway right\n' >proxy.conf
usr/bin/tinyproxy -d -c proxy.conf >/dev/null 2>&1 &
proxy=$!
sleep 1

status() {
  curl --silent --noproxy '' --proxy http://127.0.0.1:18877 --write-out '%{http_connect}' "$@" https://127.0.0.1:1/ || true
}
seen="no password: $(status)
wrong password: $(status --proxy-user gateway:wrong)
right password, nothing listens at the server: $(status --proxy-user gateway:right)"
echo "$seen"
[ "$seen" = "$expected" ] || { echo 'the behavior has changed' >&2; exit 1; }
