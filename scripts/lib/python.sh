#!/usr/bin/env bash
# Source this to set up Python for the tests: the official Pulsar client (for independent verification), Eclipse Paho (MQTT),
# schemathesis (HTTP API fuzzing), the ClickHouse engine, four readers of exports, pymodbus, pysunspec2 and an SMTP server.
# They go to .work/python, with openapi-python-client and the libraries of examples/consumer.py and examples/models/publish.py.
venv="$PWD/.work/python"
if ! "$venv/bin/python" -c 'import pulsar, paho.mqtt.client, schemathesis, chdb, duckdb, polars, pandas, datafusion, pymodbus, serial, sunspec2, aiosmtpd, cloudevents, blake3, cryptography, openapi_python_client' >/dev/null 2>&1; then
  if ! python3 -c 'import venv, ensurepip' >/dev/null 2>&1; then
    need_package python3-venv
  fi
  rm -rf "$venv"
  python3 -m venv "$venv"
  pip_install "$venv" 'pulsar-client>=3.5,<4' 'paho-mqtt>=2.1,<3' \
    'schemathesis>=4,<5' 'chdb-core-lite>=26,<27' 'pyarrow>=17' 'duckdb>=2,<3' 'polars>=2,<3' 'pandas>=3,<4' \
    'datafusion>=55,<56' 'pymodbus==3.16.3' 'pyserial>=3.5,<4' 'pysunspec2==1.3.7' 'aiosmtpd>=1.4,<2' \
    'openapi-python-client==0.29.1' 'cloudevents>=2.2,<3' 'blake3>=1,<2' 'cryptography>=42'
fi
