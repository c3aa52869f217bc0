package PVE::QemuServer::Monitor;

# Replaces qemu-server's module, which finds only the guests that Proxmox has started.

use v5.36;

use Exporter qw(import);

our @EXPORT_OK = qw(mon_cmd qmp_cmd qsd_qmp_peer vm_qmp_peer);

sub mon_cmd ($vmid, $command, %arguments) {
    delete $arguments{timeout};
    return Vm->newest($vmid)->qmp($command, %arguments);
}

1;
