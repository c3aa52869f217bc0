#!/usr/bin/perl -T
# The life of a running guest's disk, in each way that Proxmox can give it to QEMU.
use v5.36;

use Lab qw(allocate holds kill_exporter listed pve refusal wait_until);
use Test::More;
use Vm;

my $MIB = 1 << 20;

sub migrate ($source, $style, $vmid, $volid) {
    my $uri = 'unix:' . Lab::work() . "/migration-$vmid";
    my $target = Vm->start($style, $vmid, $volid, -incoming => $uri);
    ok $source->io(write => 3), 'the source writes after the destination has opened the disk';
    $source->qmp(migrate => uri => $uri);
    wait_until('the guest runs on the destination', sub { $target->qmp('query-status')->{running} });
    $source->stop;
    return $target;
}

sub life ($style, $vmid) {
    my $reconnects = $style eq 'blockdev' || $ENV{CSNAP_TEST_DEVICES};
    my $volid = allocate($vmid);
    my $vm = Vm->start($style, $vmid, $volid);
    ok $vm->io(write => 1), 'the guest writes';
    pve(volume_snapshot => $volid, 'running');
    ok $vm->io(write => 2), 'the guest writes after a snapshot';
    ok !$vm->io(read => 1), 'the test notices wrong data';
    ok holds($volid, 1, 'running'), 'the snapshot has the earlier data';
    if (!$ENV{CSNAP_TEST_DEVICES}) {
        like refusal(volume_snapshot_rollback => $volid, 'running'), qr/would change/, 'no rollback under the guest';
    }

    if ($reconnects) {
        is $vm->grow(8 * $MIB), 8 * $MIB, 'the disk of an idle guest grows';
        ok $vm->io(write => 7, '7M'), 'the new space is writable';
        kill_exporter('n1');
        my $is_freed = eval { pve(vdisk_free => $volid =~ s/\Aone:/two:/r); 1 };
        ok !$is_freed, 'the disk of an idle guest cannot be freed';
        ok $vm->io(read => 2), 'the guest survives a killed exporter';
    }

    $volid =~ s/\Aone:/two:/;
    $vm = migrate($vm, $style, $vmid, $volid);
    ok $vm->io(read => 3), "the destination reads the source's last write";
    ok $vm->io(write => 4), 'the destination writes';

    if ($reconnects) {
        $vm->qmp('stop');
        is $vm->grow(12 * $MIB), 12 * $MIB, 'the disk of a paused guest grows';
        $vm->qmp('cont');
        kill_exporter('n2');
        ok $vm->io(read => 7, '7M'), 'the migrated guest survives a killed exporter';
    }

    $vm->stop;
    pve(volume_snapshot_rollback => $volid, 'running');
    $vm = Vm->start($style, $vmid, $volid);
    ok $vm->io(read => 1), 'a rollback right after the stop restores the data';
    is $vm->disk->{image}{'virtual-size'}, 4 * $MIB, 'the rollback restores the size';
    $vm->stop;
    pve(vdisk_free => $volid);
    return is_deeply listed('two', $vmid), [], 'the disk can be freed right after the stop';
}

Lab::start();
subtest 'machine versions from 10.0', \&life, blockdev => 101 if PVE::Storage->can('qemu_blockdev_options');
subtest 'machine versions before 10.0', \&life, drive => 100;
done_testing;
