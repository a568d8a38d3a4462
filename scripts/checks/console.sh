#!/usr/bin/env bash
# Checks the format and the types of the console's scripts. With --write, it formats them first.
# The types of the API's answers come from the openapi.json files, so a renamed field fails the check.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/node.sh
PATH=$PWD/.work/node/node_modules/.bin:$PATH

status=0
prettier "${1:---check}" --log-level warn 'src/console/**/*.{js,ts,json}' || status=1
openapi-typescript src/cloud/app/api/openapi.json --output .work/console/cloud.d.ts >/dev/null
openapi-typescript src/edge/ingest/http/openapi.json --output .work/console/edge.d.ts >/dev/null
for console in cloud edge; do
  tsc --project "src/console/$console" || status=1
done
exit "$status"
