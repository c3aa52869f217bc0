#!/usr/bin/perl -T
# The plugin touches only its storage's volumes, and refuses names that csnap or QEMU would misread.
use v5.36;

use File::Path qw(make_path);
use IO::File ();
use Lab qw(allocate csnap listed pve refusal);
use Test::More;

my $PLUGIN = 'PVE::Storage::Custom::CsnapPlugin';

Lab::start();

subtest 'each storage gets its own owner' => sub {
    my @added = ({}, {}, { 'csnap-owner' => 'chosen' }, { 'csnap-owner' => 'lab', 'csnap-pool' => 'ssd' });
    no warnings 'redefine';    ## no critic (ProhibitNoWarnings)
    local *PVE::Storage::config = sub { Lab::config() };
    like eval { $PLUGIN->on_add_hook('twin', { 'csnap-owner' => 'lab' }); 1 } // $@, qr/'one' has this/, 'an owner in use is refused';
    $PLUGIN->on_add_hook('same.id', $_) for @added;
    isnt $added[0]{'csnap-owner'}, $added[1]{'csnap-owner'}, 'two clusters can use one storage ID';
    is $added[2]{'csnap-owner'}, 'chosen', 'a chosen owner stays';
    for my $options ({ 'csnap-owner' => 'lab.vm-1-a' }, { 'csnap-dir' => '/run/a,b' }) {
        like eval { $PLUGIN->on_add_hook('id', $options); 1 } // $@, qr/invalid/, 'a bad option is refused';
    }
};

subtest 'two storages use the same image name' => sub {
    my $own = allocate(100);
    is pve(vdisk_alloc => 'other', 100, 'raw', undef, 4), 'other:vm-100-disk-0', 'the names do not collide';
    pve(vdisk_free => $own);
    is_deeply [listed('one'), listed('other')], [[], ['other:vm-100-disk-0']], 'each frees and lists its own';
};

subtest 'a volume needs both the name and the label' => sub {
    csnap(qw(volume create --size 1M lab.vm-101-disk-0));
    csnap(qw(volume create --size 1M lab.vm-101-disk-1 --label proxmox/owner=lab-2));
    csnap(qw(volume create --size 1M vm-101-disk-2 --label proxmox/owner=lab));
    csnap(qw(snapshot create lab.vm-101-disk-0@kept lab.vm-101-disk-1@kept));
    is_deeply [listed('one', 101), listed('other', 101)], [[], []], 'none is listed';
    for my $volid (qw(one:vm-101-disk-0 one:vm-101-disk-1)) {
        my @calls = (
            (map { [$_, $volid] } qw(map_volume vdisk_create_base volume_size_info)),
            (map { [$_, $volid, 'kept'] } qw(volume_snapshot volume_snapshot_rollback volume_snapshot_delete)),
            [activate_volumes => [$volid]],
            [qemu_blockdev_options => $volid, '10.0', {}],
            [rename_volume => $volid, 102],
            [vdisk_clone => $volid, 102, 'kept'],
            [volume_export => IO::File->new_tmpfile, $volid, 'raw+size', undef, undef, 0],
            [volume_resize => $volid, 1 << 21, 0],
            [vdisk_free => $volid],
        );
        like refusal(@$_), qr/does not belong/, "$_->[0] refuses $volid" for grep { PVE::Storage->can($_->[0]) } @calls;
    }
    is allocate(101), 'one:vm-101-disk-2', 'a new disk avoids their names';
};

subtest 'the operator adopts a volume' => sub {
    csnap(qw(volume rename demo lab.vm-103-disk-0));
    csnap(qw(volume label lab.vm-103-disk-0 proxmox/owner=lab));
    is_deeply listed('one', 103), ['one:vm-103-disk-0'], 'the volume is listed';
    is scalar pve(volume_size_info => 'one:vm-103-disk-0'), 1 << 30, 'the volume is accepted';
};

subtest 'a storage names its pool' => sub {
    my ($root, $address) = (Lab::work() . '/host', join '.', 127, 78, unpack 'CC', pack 'n', $$ & 0xffff);
    my $in = sub (@words) { return Lab::run(qw(csnap --dir), "$root/run/csnap", @words) };
    make_path("$root/etc/csnap");
    Lab::spawn('host', qw(csnap cluster supervise), $root);
    $in->(qw(cluster init --pool), "$root/first", '--out', "$root/ca", "n1=$address");
    $in->(qw(cluster install), "$root/ca/n1.bundle", '--root', $root);
    $in->(qw(pool add ssd --pool), "$root/ssd");
    Lab::config()->{ids}{fast} = { Lab::config()->{ids}{one}->%*, 'csnap-dir' => "$root/run/csnap", 'csnap-pool' => 'ssd' };
    my $disk = pve(vdisk_alloc => 'fast', 105, 'raw', undef, 4096);
    ok Lab::fill($disk, 7) && Lab::holds($disk, 7), 'its disk works';
    like $in->(qw(--pool-name ssd volume list)), qr/vm-105-disk-0/, 'in that pool';
    unlike $in->(qw(volume list)), qr/vm-105-disk-0/, 'and in no other';
};

subtest 'bad names' => sub {
    my $disk = allocate(104);
    for my $name (map {"vm-104-$_"} 'a b', 'a;b', 'a@b', 'a+multi', 'a,b', 'a/../b', "a\n") {
        like refusal(vdisk_alloc => 'one', 104, 'raw', $name, 4), qr/invalid image name/, 'refused for a new image';
        like refusal(rename_volume => $disk, 104, $name), qr/invalid image name/, 'refused for a rename';
    }
    for my $name ('a..b', '-1h', '--force', 'a+rw') {
        like refusal(volume_snapshot_delete => $disk, $name), qr/invalid snapshot name/, "$name is no snapshot";
    }
};

done_testing;
