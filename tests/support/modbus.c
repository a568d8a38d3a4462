// A Modbus server on libmodbus, for modbus.py. Usage: modbus (PORT | SERIAL_PORT)
#include <errno.h>
#include <modbus/modbus.h>
#include <stdlib.h>
#include <unistd.h>

int main(int count, char **words) {
  if (count != 2) return 64;
  int is_serial = words[1][0] == '/';
  modbus_t *server = is_serial ? modbus_new_rtu(words[1], 115200, 'N', 8, 1) : modbus_new_tcp("127.0.0.1", atoi(words[1]));
  modbus_mapping_t *tables = modbus_mapping_new(32, 32, 302, 300);
  for (int address = 0; address < 300; address++) {
    tables->tab_registers[address] = address;
    tables->tab_input_registers[address] = 1000 + address;
  }
  for (int address = 0; address < 32; address++) {
    tables->tab_bits[address] = address % 3 == 0;
    tables->tab_input_bits[address] = address % 3 != 0;
  }
  modbus_set_float_abcd(21.7f, tables->tab_registers + 300);
  modbus_set_slave(server, 1);
  int listener = is_serial ? modbus_connect(server) : modbus_tcp_listen(server, 8);
  if (listener < 0 || write(1, "ready\n", 6) < 0) return 1;
  for (uint8_t request[MODBUS_MAX_ADU_LENGTH];;) {
    if (!is_serial && modbus_tcp_accept(server, &listener) < 0) return 1;
    for (int length; (length = modbus_receive(server, request)) >= 0;) {
      if (length > 0) modbus_reply(server, request, length, tables);
    }
    if (!is_serial) close(modbus_get_socket(server));
    else if (errno == EIO || errno == ECONNRESET) return 0;
  }
}
