//! Derives an ID of the machine that a copy of its disk does not share.
//!
//! Every source is readable by all users, so that the service and a command that root runs find the same ID.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::hex::to_hex;
use tidegate_config::edge::Gateway;

/// Returns `gateway.hardware_id`, or else the detected ID, which is empty if the machine has none.
pub fn id(gateway: &Gateway) -> String {
    static DETECTED: LazyLock<String> = LazyLock::new(|| detect(Path::new("/")));
    gateway.hardware_id.clone().unwrap_or_else(|| DETECTED.clone())
}

fn detect(root: &Path) -> String {
    let found = serial_number(root).or_else(|| built_in_address(root));
    found.map(|text| to_hex(&sha256(format!("tidegate hardware {text}").as_bytes())[..8])).unwrap_or_default()
}

fn serial_number(root: &Path) -> Option<String> {
    let of_board = read(root.join("sys/firmware/devicetree/base/serial-number"));
    if is_real_serial(&of_board) {
        return Some(of_board);
    }
    let cpu_info = read(root.join("proc/cpuinfo"));
    let (_, of_cpu) = cpu_info.lines().find_map(|line| line.strip_prefix("Serial")?.split_once(':'))?;
    let of_cpu = of_cpu.trim();
    is_real_serial(of_cpu).then(|| of_cpu.to_owned())
}

/// Boards without a number show only zeros, or only "f".
fn is_real_serial(serial: &str) -> bool {
    let first = serial.bytes().next();
    serial.bytes().any(|byte| Some(byte) != first)
}

/// A network interface that belongs to the machine. The order of the fields is the order of preference.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BuiltInInterface {
    is_wireless: bool,
    device: PathBuf,
    address: String,
}

/// Returns the MAC address of the first built-in Ethernet port, or else of the first built-in Wi-Fi adapter.
fn built_in_address(root: &Path) -> Option<String> {
    let entries = fs::read_dir(root.join("sys/class/net")).ok()?.flatten();
    let preferred = entries.filter_map(|entry| built_in_interface(&entry.path())).min()?;
    Some(preferred.address)
}

/// Returns `None` for a modem, an interface on USB, and one whose address may change.
fn built_in_interface(dir: &Path) -> Option<BuiltInInterface> {
    let device = dir.join("device").canonicalize().ok()?;
    let is_on_bus = |bus: &str| device.iter().any(|part| part.to_string_lossy().starts_with(bus));
    let kind = read(dir.join("uevent"));
    if is_on_bus("usb") || kind.contains("DEVTYPE=wwan") {
        return None;
    }
    // ARPHRD_ETHER and NET_ADDR_PERM (Documentation/ABI/testing/sysfs-class-net).
    let is_permanent = read(dir.join("type")) == "1" && read(dir.join("addr_assign_type")) == "0";
    let address = read(dir.join("address"));
    // A bootloader that finds no address invents a local one at each boot, and the kernel calls it permanent.
    // A hypervisor assigns local addresses too, but keeps them.
    let is_stable = is_permanent && (is_on_bus("virtio") || is_universal(&address));
    if !is_stable {
        return None;
    }
    Some(BuiltInInterface { is_wireless: kind.contains("DEVTYPE=wlan"), device, address })
}

/// Returns whether a manufacturer has assigned the MAC address: its U/L bit is 0 (RFC 7042, section 2.1).
fn is_universal(address: &str) -> bool {
    const LOCAL: u8 = 0x02;
    let first_octet = address.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
    first_octet.is_some_and(|octet| octet & LOCAL == 0)
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap_or_default().trim_matches(['\0', '\n', ' ']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, path: &str, text: &str) {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }

    fn plug(root: &Path, name: &str, device: &str, (assigned, kind): (&str, &str)) {
        let address = format!("b8:27:eb:00:00:{:02x}", name.as_bytes()[0]);
        for (file, text) in [("type", "1"), ("addr_assign_type", assigned), ("uevent", kind), ("address", &address)] {
            write(root, &format!("sys/class/net/{name}/{file}"), &format!("{text}\n"));
        }
        fs::create_dir_all(root.join(device)).unwrap();
        std::os::unix::fs::symlink(root.join(device), root.join(format!("sys/class/net/{name}/device"))).unwrap();
    }

    #[test]
    fn hardware_id_ignores_modems_random_addresses_and_empty_serial_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        write(root, "proc/cpuinfo", "Serial\t\t: 0000000000000000\n");
        plug(root, "usb0", "pci0/usb1/1-1", ("0", ""));
        plug(root, "wwan0", "pci1", ("0", "DEVTYPE=wwan"));
        plug(root, "eth1", "pci2", ("1", ""));
        assert_eq!(detect(root), "");
        plug(root, "eth0", "pci5", ("0", ""));
        let id = detect(root);
        assert_eq!(id.len(), 16);
        plug(root, "wlan0", "pci3", ("0", "DEVTYPE=wlan"));
        assert_eq!(detect(root), id);
        write(root, "sys/firmware/devicetree/base/serial-number", "10000000abcdef01\0");
        assert_ne!(detect(root), id);
    }

    #[test]
    fn local_mac_address_is_a_hardware_id_only_in_a_virtual_machine() {
        for (device, has_id) in [("platform/ff540000.ethernet", false), ("pci0/virtio1", true)] {
            let dir = tempfile::tempdir().unwrap();
            plug(dir.path(), "eth0", device, ("0", ""));
            write(dir.path(), "sys/class/net/eth0/address", "5e:91:0c:44:7a:13\n");
            assert_eq!(!detect(dir.path()).is_empty(), has_id, "{device}");
        }
    }
}
