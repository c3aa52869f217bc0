#!/usr/bin/perl -T
# Kernel devices and their links. Needs root and the nbd driver, so test-devices runs it in a guest.
use v5.36;

use IO::File ();
use Lab qw(allocate csnap fill holds kill_exporter listed pve refusal run trusted);
use Test::More;

sub devices () { return scalar csnap(qw(attach --list))->@* }

plan skip_all => 'run platforms/proxmox/test-devices' if !$ENV{CSNAP_TEST_DEVICES};
Lab::start();

subtest 'a container' => sub {
    my $disk = allocate(100, undef, 32 * 1024);
    my ($root, $backup) = map { Lab::work() . "/$_" } qw(root backup);
    mkdir for $root, $backup;
    pve(activate_volumes => [$disk]);
    my $path = pve(map_volume => $disk);
    is devices(), 1, 'activating and mapping connect one device';
    run('mkfs.ext4', $path);
    run(qw(mount -t ext4), $path, $root);
    IO::File->new("$root/file", '>')->print("old\n");

    ok(PVE::Storage::Custom::CsnapPlugin->volume_snapshot_needs_fsfreeze, 'a snapshot asks for a freeze');
    run(qw(fsfreeze --freeze), $root);
    pve(volume_snapshot => $disk, 'vzdump');
    run(qw(fsfreeze --unfreeze), $root);
    kill_exporter('n1');
    IO::File->new("$root/file", '>')->print("new\n");
    run('sync');
    run(qw(mount -t ext4 -o), 'ro,noload', pve(map_volume => $disk, 'vzdump'), $backup);
    is run('cat', "$backup/file"), "old\n", 'a backup reads the snapshot';
    run('umount', $backup);
    pve(volume_snapshot_delete => $disk, 'vzdump');
    is devices(), 1, "the snapshot's device goes with the snapshot";

    pve(volume_resize => $disk, 64 << 20, 0);
    is int run(qw(blockdev --getsize64), $path), 64 << 20, 'the mounted device has grown when the call returns';
    like refusal(vdisk_free => $disk), qr/in use/, 'a mounted volume is not freed';
    ok -b $path, 'the mounted volume keeps its link';
    run('umount', $root);
    pve(volume_snapshot => $disk, 'cloned');
    pve(activate_volumes => [$disk], 'cloned');
    pve(deactivate_volumes => [$disk]) for 1, 2;
    ok !-l $path && !devices(), 'deactivating removes the link, and the devices of the volume and its snapshot';

    $disk =~ s/\Aone:/two:/;
    run(qw(mount -t ext4), pve(map_volume => $disk), $root);
    is run('cat', "$root/file"), "new\n", 'another node reads the write that met a killed exporter';
    run('umount', $root);
    pve(vdisk_free => $disk);
    is devices(), 0, 'freeing detaches';
};

subtest 'TPM state is open on both ends of a migration' => sub {
    allocate(101);
    my @ends = map {"$_:vm-101-disk-0"} qw(one two);
    my @files = map { IO::File->new(pve(map_volume => $_), '+<') } @ends;
    like refusal(unmap_volume => $ends[0]), qr/in use by process $$/, 'an open device stays';
    ok $files[$_]->syswrite(chr($_ + 1) x 65_536) && $files[$_]->sync, "$ends[$_] is writable" for 0, 1;
    $_->close for @files;
    pve(deactivate_volumes => [$ends[0]]);
    is devices(), 1, "the source leaves the destination's device alone";
    ok holds($ends[1], 2), 'the last write counts';
};

subtest 'a stale link never leads to another volume' => sub {
    my $disk = allocate(102);
    fill($disk, 5);
    my %checks = (
        'the path leads nowhere' => sub { !-e pve(path => $disk) },
        'mapping corrects the link' => sub { run(qw(qemu-io -f raw -c), 'read -P 5 0 64k', pve(map_volume => $disk)) },
        'deactivating spares the new device' => sub { pve(deactivate_volumes => [$disk]); devices() == 1 },
    );
    for my $check (sort keys %checks) {
        my $device = trusted(readlink pve(map_volume => $disk));
        csnap(detach => $device);
        csnap(attach => 'demo', $device);
        ok $checks{$check}->(), $check;
        csnap(detach => $device);
    }
    pve(volume_snapshot => $disk, 'mapped');
    my @links = map { pve(map_volume => $disk, $_) } undef, 'mapped';
    $disk = pve(rename_volume => $disk, 103);
    push @links, pve(map_volume => $disk);
    pve(vdisk_create_base => $disk);
    is_deeply [devices(), grep {-l} @links], [0], 'a rename and a new template leave no device and no link';
};

subtest 'a device that another node has left behind' => sub {
    my $disk = allocate(104);
    pve(activate_volumes => ['two:vm-104-disk-0']);
    fill($disk, 6);
    like refusal(vdisk_free => $disk), qr/csnap storage 'one'/, 'csnap refuses to delete the volume';
    csnap(detach => trusted(readlink pve(path => 'two:vm-104-disk-0')));
    pve(vdisk_free => $disk);
    is_deeply listed('one', 104), [], 'the volume is freed once that device is detached';
};

done_testing;
