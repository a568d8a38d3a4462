# Rules that every document must follow, whoever signed it: tidegate config check press.toml --policy config/policy.rego
#
# "input" contains only the keys that the document sets: input.uplink.pulsar is undefined unless the document sets it.
# Sizes are in bytes, durations are in seconds, addresses include the port, and secrets appear as "(secret)".
# A document passes when "deny" is empty. Adjust the hosts and limits to your deployment.

package tidegate

# The domains that gateways may connect to, including subdomains.
our_hosts := ["example.com"]

# The first numbers of the addresses that Modbus devices may have. Modbus has no TLS.
plant_networks := ["10.", "192.168."]

# The outbox must hold a weekend of telemetry while the uplink is down.
least_outbox_bytes := (100 * 1024) * 1024

# Every address that a document can set, with the scheme that has TLS.
servers contains {"key": "uplink.pulsar", "url": url, "tls": "pulsar+ssl://"} if {
	some url in input.uplink.pulsar
}

servers contains {"key": "uplink.standby", "url": url, "tls": "pulsar+ssl://"} if {
	some name_and_url in input.uplink.standby
	url := split(name_and_url, " ")[1]
}

servers contains {"key": "bridge.url", "url": bridge.url, "tls": "mqtts://"} if {
	some bridge in input.bridge
}

deny contains sprintf("%s: %s has no TLS; write %s", [server.key, server.url, server.tls]) if {
	some server in servers
	not startswith(server.url, server.tls)
}

deny contains sprintf("%s: %s is not one of our hosts", [server.key, host(server.url)]) if {
	some server in servers
	not ours(host(server.url))
}

deny contains sprintf("modbus.url: %s is not one of our hosts", [host(device.url)]) if {
	some device in input.modbus
	not startswith(device.url, "rtu://")
	not in_plant(host(device.url))
}

deny contains sprintf("%s: %s has no TLS, and other machines can reach it", [key, address]) if {
	some listener in [["http", "listen"], ["mqtt", "listen"], ["mqtt", "ws_listen"]]
	address := input[listener[0]][listener[1]]
	key := concat(".", listener)
	is_string(address)
	address != "off"
	not startswith(address, "127.")
	not startswith(address, "[::1]")
}

deny contains "outbox.max_bytes is less than 100 MiB" if input.outbox.max_bytes < least_outbox_bytes

deny contains "outbox.durability must stay \"disk\"" if input.outbox.durability != "disk"

# A document that opens a listener to the network must set identity.mode, so this rule sees every such document.
deny contains "identity.mode must not be \"open\"" if input.identity.mode == "open"

deny contains "tls.client_certificates must not be \"off\"" if input.tls.client_certificates == "off"

deny contains "uplink.token: write the token into a file on the gateway, as token_file" if input.uplink.token

in_plant(host) if {
	trim(host, "0123456789.") == ""
	some network in plant_networks
	startswith(host, network)
}

# scheme://host:port
host(url) := split(split(url, "://")[1], ":")[0]

ours(host) if {
	some our in our_hosts
	host == our
}

ours(host) if {
	some our in our_hosts
	endswith(host, concat("", [".", our]))
}
