//! Decides whether a hypervisor is offered `CONFIGURE_MEM_SLOTS`.
//!
//! If the connection of a stopped device breaks, QEMU 7.2 reconnects without starting over. With memory slots, it then sends no memory
//! map, and the guest hangs. Without them it sends the whole map at each start, but that map holds only 8 regions, and libblkio refuses
//! the device. The protocol does not tell a hypervisor's version, so its command line decides.

use csnap_transport::whole;
use tokio::net::UnixStream;

/// The first back end takes up to four regions, and each further one takes one.
const MEMORY_BACKENDS_MAX: usize = 4;

pub(crate) fn gets_memory_slots(socket: &UnixStream) -> bool {
    let command = || whole::file(format!("/proc/{}/cmdline", socket.peer_cred().ok()?.pid()?)).ok();
    !command().is_some_and(|command| is_old_qemu_with_few_regions(&String::from_utf8_lossy(&command)))
}

/// From 9.2 on, QEMU's option is `reconnect-ms`. `maxmem` allows memory hotplug. Hyper-V's interrupt controller splits the memory
/// for each processor, and `hv-passthrough` turns it on too.
fn is_old_qemu_with_few_regions(command: &str) -> bool {
    command.contains(",reconnect=")
        && !["maxmem=", "synic", "passthrough"].iter().any(|option| command.contains(option))
        && command.matches("memory-backend-").count() <= MEMORY_BACKENDS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_old_qemu_with_few_regions_loses_memory_slots() {
        let old = "qemu -object memory-backend-memfd,id=ram -chardev socket,path=vm.vhost,reconnect=1";
        assert!(is_old_qemu_with_few_regions(old));
        for other in [
            "fio",
            &old.replace("reconnect", "reconnect-ms"),
            &format!("{old} -m 1G,maxmem=9G"),
            &format!("{old} -cpu host,hv-synic=on"),
            &old.repeat(5),
        ] {
            assert!(!is_old_qemu_with_few_regions(other), "{other}");
        }
    }
}
