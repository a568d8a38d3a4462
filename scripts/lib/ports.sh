#!/usr/bin/env bash
# Source this for reserve_ports, which lets a check start servers beside the tests and other checks.

# reserve_ports: sets the array "ports" to ten ports, which no other check gets until this one ends.
# They lie above those of tests/support/ports.rs, and below those that Linux gives to outgoing connections.
reserve_ports() {
  # Python holds the block's first port until this shell closes its input.
  coproc port_keeper {
    exec python3 -c '
import socket, sys
for first in range(32000, 32750, 11):
    ports = range(first + 1, first + 11)
    try:
        reservation = socket.create_server(("127.0.0.1", first))
        for port in ports:
            socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        continue
    print(*ports, flush=True)
    sys.stdin.read()
    break
else:
    sys.exit("no ports are free from 32000 on")'
  }
  disown
  # shellcheck disable=SC2034 # for the caller
  read -ra ports <&"${port_keeper[0]}"
}
