"""Runs Home Assistant's core and its MQTT integration, without the web interface: run.py DIRECTORY MQTT_PORT WEB_PORT

Keeps the states of all entities in DIRECTORY/states.json. SIGUSR1 turns on every switch of a plug.
"""

import asyncio
import json
import logging
import os
import signal
import sys

from homeassistant import bootstrap, config_entries, core, loader
from homeassistant.core_config import async_process_ha_core_config
from homeassistant.setup import async_setup_component


async def main(directory, port, web_port):
    hass = core.HomeAssistant(directory)
    hass.config.skip_pip = True
    loader.async_setup(hass)
    hass.config_entries = config_entries.ConfigEntries(hass, {})
    await bootstrap.async_load_base_functionality(hass)
    await async_process_ha_core_config(hass, {})
    config = {"http": {"server_host": "127.0.0.1", "server_port": web_port}}
    for domain in ("homeassistant", "http", "mqtt"):
        assert await async_setup_component(hass, domain, config), domain
    await hass.async_start()
    if not hass.config_entries.async_entries("mqtt"):
        # The same dialog that a user fills in.
        flow = hass.config_entries.flow
        menu = await flow.async_init("mqtt", context={"source": "user"})
        form = await flow.async_configure(menu["flow_id"], {"next_step_id": "broker"})
        without_tls = {"set_client_cert": False, "set_ca_cert": "off"}
        done = await flow.async_configure(form["flow_id"], {"broker": "127.0.0.1", "port": port, "other_settings": without_tls})
        assert done["type"] == "create_entry", done

    def switch_on():
        plugs = [entity for entity in hass.states.async_entity_ids("switch") if "_plug_" in entity]
        hass.async_create_task(hass.services.async_call("switch", "turn_on", {"entity_id": plugs}))

    hass.loop.add_signal_handler(signal.SIGUSR1, switch_on)
    while hass.state is not core.CoreState.stopped:
        with open(f"{directory}/states.new", "w") as file:
            json.dump({state.entity_id: state.state for state in hass.states.async_all()}, file)
        os.replace(f"{directory}/states.new", f"{directory}/states.json")
        await asyncio.sleep(0.5)


logging.basicConfig(level=logging.WARNING)
asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
