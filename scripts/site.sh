#!/usr/bin/env bash
# Builds the documentation site in dist/site, and checks its links and anchors without the network.
# usage: scripts/site.sh
#   Links to source files lead to this checkout, or in a GitHub workflow to the repository at its commit.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh
need python3=python3
need_tool mdbook 0.5.2
need_tool lychee 0.23.0
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
site=$PWD/dist/site

checkout_url=$(python3 -c 'import pathlib; print(pathlib.Path.cwd().as_uri())')
repository_url=$checkout_url
if [ -n "${GITHUB_REPOSITORY:-}" ]; then
  repository_url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA
  export MDBOOK_OUTPUT__HTML__GIT_REPOSITORY_URL=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
fi

cp scripts/site/book.toml scripts/site/site.css "$work"
scripts/site/chapters.py "$work/src" "$repository_url"
# mdBook only warns about text that a browser would hide, such as <name> outside backticks.
if ! MDBOOK_LOG=warn mdbook build "$work" --dest-dir "$site" 2>"$work/log" || [ -s "$work/log" ]; then
  cat "$work/log" >&2
  exit 1
fi
# The links of 404.html start with the site's path on its server.
lychee --offline --include-fragments --no-progress --no-ignore --exclude-path '/404\.html$' \
  --remap "^$repository_url/ $checkout_url/" "$site"
echo "the site is in $site"
