#!/usr/bin/perl -T
# The storage calls behind each feature of Proxmox, for guests that do not run.
use v5.36;

use IO::File ();
use Lab qw(allocate csnap fill holds listed pve refusal run);
use Test::More;

my $MIB = 1 << 20;

sub size ($volid) { return scalar pve(volume_size_info => $volid) }

Lab::start();

subtest 'the plugin loads without a warning' => sub {
    my $plugin = 'PVE::Storage::Custom::CsnapPlugin';
    is $plugin->api, PVE::Storage::APIVER(), 'it has the API version of the library in use';
    # Proxmox VE 8.0 has version 10, and pve-storage 9.1.26 has version 17.
    for my $version (10 .. 17) {
        no warnings qw(redefine prototype);    ## no critic (ProhibitNoWarnings)
        local *PVE::Storage::APIVER = sub () { return $version };
        is $plugin->api, $version, "it follows a library with API version $version";
    }
    my $properties = $plugin->properties;
    ok $properties->{$_}{title}, "$_ has a label for the dialog" for sort keys %$properties;
};

subtest 'status' => sub {
    my $info = pve('storage_info')->{one};
    ok $info->{active} && $info->{avail} > 0, 'the storage is active';
    is $info->{total}, $info->{avail} + $info->{used}, 'the figures add up';
    ok Lab::config()->{ids}{one}{shared}, 'the storage is shared without an option';
};

subtest 'allocate, list, grow and free' => sub {
    my @disks = (allocate(100), allocate(100, undef, 528), allocate(1000));
    is_deeply \@disks, [qw(one:vm-100-disk-0 one:vm-100-disk-1 one:vm-1000-disk-0)], 'disks are numbered';
    is csnap(qw(volume show lab.vm-100-disk-0))->{layout}, 'thin', 'the layout is thin';
    is size($disks[1]), 528 * 1024, 'an EFI disk has its exact size';
    is_deeply listed('one'), \@disks, 'all are listed';
    is_deeply listed('one', 100), [@disks[0, 1]], 'listed by guest';
    is_deeply listed('one', undef, [$disks[2]]), [$disks[2]], 'listed by ID';
    is_deeply [(pve(path => $disks[0]))[1, 2]], [100, 'images'], 'the path names the guest';
    like refusal(vdisk_alloc => 'one', 100, 'qcow2', undef, 4), qr/only raw/, 'qcow2 is refused';
    like refusal(vdisk_alloc => 'one', 100, 'raw', 'vm-101-a', 4), qr/must start/, "another guest's name is refused";
    like refusal(vdisk_alloc => 'one', 100, 'raw', 'vm-100-disk-0', 4), qr/exists/, 'a taken name is refused';

    pve(volume_resize => $disks[0], 3 << 40, 0);
    is size($disks[0]), 3 << 40, 'a disk grows';
    pve(volume_resize => $disks[1], 601 * 1024, 0);
    is size($disks[1]), 604 * 1024, 'by whole blocks, which is possible under a guest';
    like refusal(volume_resize => $disks[0], $MIB, 0), qr/shrink/, 'a disk does not shrink';

    pve(volume_snapshot => $disks[0], 'left');
    pve(vdisk_free => $_) for @disks, $disks[0];
    is_deeply listed('one'), [], 'disks are freed with their snapshots, also twice';
    csnap(qw(volume undelete lab.vm-100-disk-0));
    is_deeply listed('one'), [$disks[0]], 'a disk returns from the trash';
};

subtest 'cloud-init, RAM and fleecing volumes' => sub {
    for my $name (qw(vm-101-cloudinit vm-101-state-before_upgrade vm-101-fleece-0)) {
        my $path = pve(path => "one:$name");
        like refusal(volume_size_info => "one:$name"), qr/does not exist/, "$name has no size at first";
        is scalar pve(path => allocate(101, $name)), $path, 'its path was known in advance';
        pve(vdisk_free => "one:$name");
    }
    unlike JSON::encode_json(csnap(qw(trash list))), qr/vm-101/, 'they bypass the trash';
};

subtest 'snapshots' => sub {
    my $disk = allocate(102);
    for my $byte (1, 2) {
        fill($disk, $byte);
        pve(volume_snapshot => $disk, "s$byte");
    }
    for my $byte (1, 2) {
        pve(volume_snapshot_rollback => $disk, "s$byte");
        ok holds($disk, $byte), "rolled back to s$byte";
    }
    like refusal(volume_rollback_is_possible => $disk, 'absent'), qr/absent/, 'a missing snapshot is noticed early';
    is csnap(qw(volume show lab.vm-102-disk-0))->{snapshots}, 2, 'a rollback adds and removes no snapshot';

    my $clone = pve(vdisk_clone => $disk, 103, 's1');
    pve(volume_snapshot_delete => $disk, $_) for qw(s1 s2 s2);
    like refusal(volume_rollback_is_possible => $disk, 's2'), qr/s2/, 'a snapshot is deleted, also twice';
    pve(vdisk_free => $disk);
    is_deeply listed('one', 102), [], 'the source of a clone is freed';
    ok holds($clone, 1), 'the clone outlives its source';
};

subtest 'templates, linked clones and renames' => sub {
    my $disk = allocate(104);
    csnap(qw(snapshot create lab.vm-104-disk-0@proxmox.base));    # As an interrupted attempt leaves it.
    fill($disk, 4);
    ok !pve(volume_has_feature => 'clone', $disk), 'a plain disk offers no linked clone';
    ok pve(volume_has_feature => $_, $disk), "a plain disk offers $_" for qw(copy rename snapshot sparseinit template);
    my $base = pve(vdisk_create_base => $disk);
    is $base, 'one:base-104-disk-0', 'the disk becomes a template';
    ok pve(volume_has_feature => 'clone', $base), 'the template offers linked clones';
    is allocate(104), 'one:vm-104-disk-1', "the template's number stays taken";

    my $clone = pve(vdisk_clone => $base, 105);
    is $clone, "$base/vm-105-disk-0", "a clone's name shows its template";
    $clone = pve(rename_volume => $clone, 106);
    is_deeply [$clone, listed('one', 106)->@*], [("$base/vm-106-disk-0") x 2], 'the clone moves to another guest';
    like refusal(rename_volume => $clone, 104, 'vm-104-disk-1'), qr/exists/, 'a rename replaces nothing';
    my $nested = pve(vdisk_create_base => $clone);
    my $leaf = pve(vdisk_clone => $nested, 107);
    is $leaf, 'one:base-106-disk-0/vm-107-disk-0', 'a clone becomes a template';
    ok holds($leaf, 4), 'clones have the data';
    csnap(qw(volume flatten lab.vm-107-disk-0));
    is_deeply listed('one', 107), [$leaf], 'a clone keeps its ID when it is independent, as after a restore';
    csnap(qw(snapshot delete lab.base-106-disk-0@proxmox.base));
    ok holds(pve(vdisk_clone => $nested, 107), 4), 'a template that has lost its snapshot can be cloned';
    pve(vdisk_free => "$nested/vm-107-disk-1" =~ s{base-104-disk-0/}{}r);
    pve(vdisk_free => $_) for $leaf, $nested, $base;
    is_deeply [grep {/base/} listed('one')->@*], [], 'templates are freed after their clones';
};

subtest 'a guest is destroyed while its snapshot is read' => sub {
    my $disk = allocate(112);
    pve(volume_snapshot => $disk, 'nightly');
    my $uri = 'nbd+unix:///lab.vm-112-disk-0@nightly?socket=' . Lab::work() . '/cluster/n2/nbd.sock';
    my $reader = Lab::spawn('reader', qw(qemu-io -r -f raw -c), 'sleep 600000', $uri);
    Lab::wait_until('it reads', sub { csnap(qw(volume show lab.vm-112-disk-0))->{attached}->@* });
    pve(vdisk_free => $disk);
    is allocate(112), $disk, 'the next guest with that ID gets a new disk';
    Lab::stop($reader);
    Lab::wait_until('the trash has it', sub { pve('storage_info'); JSON::encode_json(csnap(qw(trash list))) =~ /freed/ });
    is_deeply listed('one', 112), [$disk], 'which stays';
};

subtest 'copy, export and import' => sub {
    my ($disk, $copy, $file) = (allocate(108), allocate(108), Lab::work() . '/stream');
    my $export = sub ($snapshot) { pve(volume_export => IO::File->new($file, '>'), $disk, 'raw+size', $snapshot, undef, 0) };
    my $import = sub ($volid, $rename = 0) {
        return (volume_import => IO::File->new($file, '<'), $volid, 'raw+size', undef, undef, 0, $rename);
    };
    fill($disk, 8);
    run(qw(qemu-img convert -n -f raw -O raw), map { scalar pve(path => $_) } $disk, $copy);
    ok holds($copy, 8), 'qemu-img copies between paths';
    pve(volume_snapshot => $disk, 'small');
    pve(volume_resize => $disk, 8 * $MIB, 0);
    fill($disk, 9);

    is_deeply [pve(volume_export_formats => $disk, undef, undef, 0)], ['raw+size'], 'one format is offered';
    is_deeply [pve(volume_export_formats => $disk, undef, undef, 1)], [], 'no format carries snapshots';
    $export->(undef);
    is -s $file, 8 + 8 * $MIB, 'the stream has a header and the image';
    like refusal($import->($disk)), qr/exists/, 'an import replaces nothing';
    is pve($import->($disk, 1)), 'one:vm-108-disk-2', 'an import can take a free name';
    ok holds('one:vm-108-disk-2', 9), 'the import has the data';
    cmp_ok((pve(volume_size_info => 'one:vm-108-disk-2'))[2], '<', 4 * $MIB, 'the import is sparse');

    $export->('small');
    my $base = pve($import->('other:base-109-disk-0'));
    is size($base), 4 * $MIB, 'a snapshot is exported with its own size';
    ok holds(pve(vdisk_clone => $base, 110), 8), 'an imported template can be cloned';

    truncate $file, 7 + 4 * $MIB;
    like refusal($import->('one:vm-111-disk-0')), qr/stream ended/, 'a stream that lacks a byte is refused';
    is_deeply listed('one', 111), [], 'the refused import leaves nothing';
};

subtest 'encryption' => sub {
    my $plain = pve(vdisk_create_base => allocate(120));
    local Lab::config()->{ids}{one}{'csnap-encrypt'} = 1;
    like refusal(vdisk_alloc => 'one', 121, 'raw', undef, 4), qr/key init/, 'it needs a master key';
    my $work = Lab::work();
    run('sh', '-c', "umask 077; echo correct horse >$work/passphrase");
    run(qw(csnap --dir), "$work/cluster", qw(key init --out), "$work/key", '--passphrase-file', "$work/passphrase");
    my $disk = allocate(121);
    fill($disk, 3);
    ok holds(pve(vdisk_clone => pve(vdisk_create_base => $disk), 122), 3), 'a linked clone has the data';
    ok csnap(qw(volume show lab.vm-122-disk-0))->{encrypted}, 'it is encrypted';
    like refusal(vdisk_clone => $plain, 123), qr/volume encrypt/, 'an unencrypted template is not cloned';
};

subtest 'a cluster that is down' => sub {
    Lab::stop();
    for my $poll (qw(status list_images)) {
        my $answered = eval { PVE::Storage::Custom::CsnapPlugin->$poll('one', Lab::config()->{ids}{one}); 1 };
        like $answered // $@, qr/csnap storage 'one'/, "$poll fails, and reports no empty storage";
    }
};

done_testing;
