#!/usr/bin/env bash
# LibreOffice Calc opens exported spreadsheets with German and US settings. Their numbers and times must equal the CSV export.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"

need soffice=libreoffice-calc-nogui
read -r broker_port cloud_port < <(free_ports 2)
export TIDEGATE_HTTP_LISTEN=127.0.0.1:$http_port TIDEGATE_MQTT_LISTEN=off
export TIDEGATE_BROKER_LISTEN=127.0.0.1:$broker_port TIDEGATE_CLOUD_HTTP_LISTEN=127.0.0.1:$cloud_port
"$tidegate" standalone >standalone.log 2>&1 &
wait_for 120 grep -q Stop: standalone.log

# Two freezers report every 20 minutes, around the last two changes of summer time in Berlin.
python3 "$here/libreoffice.py" events >events.json
curl -fsS --noproxy '*' -o /dev/null -H 'content-type: application/cloudevents-batch+json' --data-binary @events.json \
  "http://127.0.0.1:$http_port/v1/events"
has_history() {
  curl -fsS --noproxy '*' "http://127.0.0.1:$cloud_port/v1/devices" | jq -e '.items | any(.device == "last")'
}
wait_for 120 has_history

for format in csv xlsx; do
  for step in '' 1h 1d; do
    "$tidegate" export --cloud "http://127.0.0.1:$cloud_port" --device 'freezer-*' --time-zone Europe/Berlin \
      ${step:+--step "$step"} --out "${step:-readings}.$format"
  done
done

for locale in de-DE en-US; do
  mkdir -p "$locale/profile/user"
  cat >"$locale/profile/user/registrymodifications.xcu" <<XML
<oor:items xmlns:oor="http://openoffice.org/2001/registry">
<item oor:path="/org.openoffice.Setup/L10N"><prop oor:name="ooSetupSystemLocale"><value>$locale</value></prop></item>
</oor:items>
XML
  soffice "-env:UserInstallation=file://$work/$locale/profile" --headless --convert-to fods --outdir "$locale" \
    readings.xlsx 1h.xlsx 1d.xlsx >>libreoffice.log 2>&1
  python3 "$here/libreoffice.py" compare "$locale"
done
