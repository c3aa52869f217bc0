package PVE::Storage::Custom::CsnapPlugin;

# The storage type `csnap` of Proxmox VE 8 and 9. See docs/proxmox.md.
#
# Proxmox dictates the methods and the order of their arguments. Each signature ends in `@`,
# because new versions of the API append arguments.

use v5.36;

use parent 'PVE::Storage::Plugin';

use List::Util qw(any min);
use POSIX qw(ceil);
use PVE::Storage::Custom::Csnap::Devices ();
use PVE::Storage::Custom::Csnap::Pool qw(checked);
use PVE::Storage::Custom::Csnap::Qemu ();
use PVE::Storage::Custom::Csnap::Stream ();

# The newest version of the storage API that the tests have run against.
my $API_MAX = 17;

# The snapshot that linked clones start from. Proxmox allows no dot in a user's snapshot name.
my $BASE = 'proxmox.base';

# A linked clone's template. Unlike its parent in csnap, the label survives a restore and a flatten.
my $TEMPLATE_LABEL = 'proxmox/template';

# A volume that is attached grows only by whole blocks.
my $BLOCK_BYTES = 4096;

# The transfer format that directories, LVM and RBD have in common.
my $STREAM = 'raw+size';

my %FEATURES = (
    volume => [qw(copy rename snapshot sparseinit template)],
    template => [qw(clone copy sparseinit)],
    snapshot => [qw(clone copy snapshot)],
);

# Makes every storage of this type shared, so that a migration copies no disk.
push @PVE::Storage::Plugin::SHARED_STORAGE, type();    ## no critic (ProhibitPackageVars)

sub _pool ($storeid, $scfg) { return PVE::Storage::Custom::Csnap::Pool->new($storeid, $scfg) }
sub _image ($volname) { return (__PACKAGE__->parse_volname($volname))[1] }
sub _uses_devices ($scfg) { return $scfg->{'csnap-devices'} // 1 }

# Proxmox learns from the name TEMPLATE/IMAGE that a linked clone depends on a template.
sub _volname ($template, $image) { return $template ? "$template/$image" : $image }

sub _template_of ($pool, $volume) {
    my ($parent) = ($volume->{clone_of} // '') =~ /\A(.+)\@\Q$BASE\E\z/x;
    my ($labelled) = ($volume->{labels}{$TEMPLATE_LABEL} // '') =~ /\A(base-\d+-[\w.-]+)\z/ax;
    my ($template) = grep {/\Abase-/x} $labelled // $pool->image($parent // '');
    return $template;
}

# Proxmox refuses a plugin that is newer than itself, and warns of one that is older.
sub api (@) { return min(PVE::Storage::APIVER(), $API_MAX) }

sub type (@) { return 'csnap' }

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
        # For the dialog that the web interface generates. Releases without that dialog ignore both keys.
        'advanced-properties' => { map { $_ => 1 } qw(csnap-devices csnap-dir csnap-owner) },
        meta => { 'display-name' => 'csnap' },
    };
}

sub properties (@) {
    return {
        'csnap-owner' => {
            title => 'Volume owner',
            type => 'string',
            description => 'Name prefix and label of the volumes. By default a unique one is chosen.',
        },
        'csnap-encrypt' => {
            title => 'Encrypt new disks',
            type => 'boolean',
            description => 'Encrypt new disks. By default they follow the setting of the pool.',
        },
        'csnap-dir' => {
            title => 'Socket directory',
            type => 'string',
            description => "Directory with the sockets of this node's agent and exporter.",
            default => '/run/csnap',
        },
        'csnap-pool' => {
            title => 'csnap pool',
            type => 'string',
            description => 'The pool that has the volumes; see `csnap pool list`.',
            default => 'default',
        },
        'csnap-devices' => {
            title => 'Kernel devices',
            type => 'boolean',
            description => 'Connect a kernel device to each active volume. Machine versions before '
                . "10.0 need one to survive an exporter's crash, and to grow a disk.",
            default => 1,
        },
    };
}

sub options (@) {
    return {
        (map { $_ => { optional => 1, fixed => 1 } } qw(csnap-owner csnap-dir csnap-pool)),
        (map { $_ => { optional => 1 } } qw(csnap-devices csnap-encrypt bwlimit content disable nodes)),
    };
}

# Two Proxmox clusters on one pool may well use the same storage ID and the same guest IDs.
sub on_add_hook ($class, $storeid, $scfg, @) {
    $scfg->{'csnap-owner'} //= sprintf '%.32s-%08x', $storeid =~ tr/./-/r, int rand 2**32;
    my ($pool, $all) = (_pool($storeid, $scfg), PVE::Storage::config()->{ids});
    for my $other (grep { $_ ne $storeid && $all->{$_}{type} eq type() } sort keys %$all) {
        die "the storage '$other' has this csnap-owner, and would share its disks; remove it first\n"
            if $pool->has_same_volumes(_pool($other, $all->{$other}));
    }
    return;
}

sub activate_storage (@) { return 1 }
sub deactivate_storage (@) { return 1 }

sub status ($class, $storeid, $scfg, @) {
    my $pool = _pool($storeid, $scfg);
    my $status = $pool->poll('status');
    my $space = $status->{pool} // die "csnap storage '$storeid': no server answers; check `csnap health`\n";
    $pool->delete_freed($status->{volumes} // []);
    my ($free, $used) = map { $_ // 0 } $space->@{qw(free_bytes used_bytes)};
    return ($free + $used, $free, $used, 1);
}

sub parse_volname ($class, $volname, @) {
    my ($template, $template_vmid, $rest) = $volname =~ m{\A(?:(base-(\d+)-[\w.-]+)/)?(.*)\z}asx;
    my $image = checked('image name', $rest);
    my ($kind, $vmid) = split /-/x, $image;
    return ('images', $image, $vmid, $template, $template_vmid, $kind eq 'base', 'raw');
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $volids = undef, @) {
    my $pool = _pool($storeid, $scfg);
    my %wanted = map { $_ => 1 } ($volids // [])->@*;
    my @images;
    for my $volume ($pool->poll(qw(volume list --label), $pool->label)->@*) {
        my $image = $pool->image($volume->{name}) or next;
        my $guest = ($class->parse_volname($image))[2];
        my $volid = "$storeid:" . _volname(_template_of($pool, $volume), $image);
        next if $volids ? !$wanted{$volid} : defined $vmid && $guest ne $vmid;
        push @images, {
            volid => $volid,
            vmid => $guest,
            format => 'raw',
            size => $volume->{size_bytes},
            used => $volume->{used_bytes} // 0,
            ctime => int($volume->{created_ms} / 1000),
        };
    }
    return \@images;
}

sub volume_size_info ($class, $scfg, $storeid, $volname, $timeout = undef, @) {
    my $pool = _pool($storeid, $scfg);
    my $volume = $pool->get(_image($volname), $timeout ? (timeout => $timeout) : ());
    my $bytes = int checked(size => $volume->{size_bytes});
    return $bytes if !wantarray;
    return ($bytes, 'raw', $volume->{used_bytes} // 0, _template_of($pool, $volume));
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snapshot = undef, @) {
    my $is_template = ($class->parse_volname($volname))[5];
    my $kind = $snapshot ? 'snapshot' : $is_template ? 'template' : 'volume';
    return (any { $_ eq $feature } $FEATURES{$kind}->@*) ? 1 : 0;
}

sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    # A template keeps the number of the disk that it was made from.
    my %taken = map { s/\Abase-/vm-/rx => 1 } _pool($storeid, $scfg)->taken;
    my $number = 0;
    $number++ while $taken{"vm-$vmid-disk-$number"};
    return "vm-$vmid-disk-$number";
}

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $image, $kib, @) {
    die "csnap stores only raw images, not $format\n" if $format ne 'raw';
    $image ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    die "the name '$image' must start with 'vm-$vmid-'\n" if $image !~ /\Avm-\Q$vmid\E-/x;
    my $pool = _pool($storeid, $scfg);
    # The size is not rounded further, because QEMU mirrors only between disks of equal size.
    my @options = ('--size', checked(size => ceil($kib)) . 'K', '--label', $pool->label, $pool->encryption);
    $pool->run(qw(volume create --layout thin), @options, $pool->name($image));
    return $image;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my ($pool, $image) = (_pool($storeid, $scfg), _image($volname));
    return if !$pool->find($image);
    my $name = $pool->name($image);
    PVE::Storage::Custom::Csnap::Devices::detach_with_snapshots($pool, $name);
    my $is_scratch = $image =~ /\Avm-\d+-(?:cloudinit\z|fleece-|state-)/x;
    return if eval { $pool->destroy({}, $is_scratch ? '--now' : (), $name); 1 };
    my $refusal = $@;
    # Proxmox tries only once, and may give the guest's ID to another.
    die $refusal if !$pool->free_later($image);    ## no critic (RequireCarping)
    return;
}

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snapshot = undef, @) {
    die "csnap cannot resize a snapshot\n" if $snapshot;
    my ($image, $vmid, $is_template) = ($class->parse_volname($volname))[1, 2, 5];
    die "cannot resize the template $volname; resize its clones\n" if $is_template;
    my $pool = _pool($storeid, $scfg);
    my ($name, $bytes) = ($pool->name($image), checked(size => $size));
    my $before = checked(size => $pool->get($image)->{size_bytes});
    $bytes = checked(size => $bytes + -$bytes % $BLOCK_BYTES) if $bytes != $before;
    die "cannot shrink $volname\n" if $bytes < $before;
    $pool->run(qw(volume resize --size), "${bytes}B", $name);
    if (PVE::Storage::Custom::Csnap::Devices::is_attached($pool, $name)) {
        PVE::Storage::Custom::Csnap::Devices::attach($pool, $name);    # Waits for the new size.
    }
    PVE::Storage::Custom::Csnap::Qemu::announce_size($pool, $image, $vmid, $bytes) if $running;
    return 1;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $new_vmid, $new_image = undef, @) {
    my (undef, $image, undef, $template) = $class->parse_volname($volname);
    my $pool = _pool($storeid, $scfg);
    $new_image ||= $class->find_free_diskname($storeid, $scfg, $new_vmid);
    my ($from, $to) = ($pool->owned($image), $pool->name($new_image));
    PVE::Storage::Custom::Csnap::Devices::detach_with_snapshots($pool, $from);
    $pool->rename_to($from, $to);
    return "$storeid:" . _volname($template, $new_image);
}

# The rename comes last, so that a failure leaves the disk that the guest's configuration names.
sub create_base ($class, $storeid, $scfg, $volname, @) {
    my (undef, $image, undef, $template, undef, $is_template) = $class->parse_volname($volname);
    die "$volname is a template already\n" if $is_template;
    my $pool = _pool($storeid, $scfg);
    my ($name, $new_image) = ($pool->owned($image), $image =~ s/\Avm-/base-/rx);
    PVE::Storage::Custom::Csnap::Devices::detach_with_snapshots($pool, $name);
    $pool->run_with({ tolerate => 'not_found' }, qw(snapshot delete), "$name\@$BASE");
    $pool->run(qw(snapshot create), "$name\@$BASE");
    $pool->rename_to($name, $pool->name($new_image));
    return _volname($template, $new_image);
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snapshot = undef, @) {
    my ($image, $is_template) = ($class->parse_volname($volname))[1, 5];
    die "cannot clone $volname: choose a template or a snapshot\n" if !$is_template && !$snapshot;
    my $pool = _pool($storeid, $scfg);
    my $source = $pool->owned($image, $snapshot || $BASE);
    my $clone = $class->find_free_diskname($storeid, $scfg, $vmid);
    # A restored template lacks that snapshot. A template never changes, so it can be taken again.
    $pool->run(qw(snapshot create --if-not-exists), $source) if !$snapshot;
    my @labels = ($pool->label, $snapshot ? () : "$TEMPLATE_LABEL=$image");
    $pool->run('clone', $pool->encryption, (map { ('--label', $_) } @labels), $source, $pool->name($clone));
    return $snapshot ? $clone : _volname($image, $clone);
}

# A container's unwritten data is in the host's page cache, which csnap cannot see.
sub volume_snapshot_needs_fsfreeze (@) { return 1 }

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snapshot, @) {
    my $pool = _pool($storeid, $scfg);
    $pool->run(qw(snapshot create), $pool->owned(_image($volname), $snapshot));
    return;
}

# Proxmox asks for every disk before it stops the guest and rolls the first disk back.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snapshot, @) {
    my $pool = _pool($storeid, $scfg);
    $pool->run(qw(snapshot show), $pool->owned(_image($volname), $snapshot));
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snapshot, @) {
    my ($pool, $image) = (_pool($storeid, $scfg), _image($volname));
    my $target = $pool->owned($image, $snapshot);
    # A device cannot follow its volume to a smaller size.
    PVE::Storage::Custom::Csnap::Devices::detach($pool, $pool->name($image));
    $pool->run(qw(snapshot rollback --no-undo), $target);
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snapshot, @) {
    my $pool = _pool($storeid, $scfg);
    my $target = $pool->owned(_image($volname), $snapshot);
    PVE::Storage::Custom::Csnap::Devices::detach($pool, $target);
    $pool->run_with({ tolerate => 'not_found' }, qw(snapshot delete), $target);
    return;
}

# A URI cannot tell QEMU to reconnect, so the path is normally that of a kernel device.
sub path ($class, $scfg, $volname, $storeid, $snapshot = undef, @) {
    my ($type, $image, $vmid) = $class->parse_volname($volname);
    my $pool = _pool($storeid, $scfg);
    # `qm cloudinit update` rewrites this disk with qemu-img, and is meant for a running guest.
    my $force = !$snapshot && $image =~ /\Avm-\d+-cloudinit\z/x ? '+force' : '';
    my $path = _uses_devices($scfg)
        ? PVE::Storage::Custom::Csnap::Devices::path($pool, $pool->name($image, $snapshot))
        : $pool->uri($pool->export($image, $snapshot) . $force);
    return wantarray ? ($path, $vmid, $type) : $path;
}

sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine = undef, $options = {}, @) {
    my ($pool, $image) = (_pool($storeid, $scfg), _image($volname));
    $pool->get($image);    # A live import opens its source without activating it.
    return PVE::Storage::Custom::Csnap::Qemu::blockdev($pool, $image, $options->{'snapshot-name'});
}

# Proxmox does not say whether it will use `path` or `qemu_blockdev_options`, so both must work.
sub activate_volume ($class, $storeid, $scfg, $volname, $snapshot = undef, @) {
    my ($pool, $image) = (_pool($storeid, $scfg), _image($volname));
    my ($volume, $name) = ($pool->get($image), $pool->name($image, $snapshot));
    if (($volume->{sector_bytes} // 0) == $BLOCK_BYTES) {
        warn "csnap: $image has sectors of $BLOCK_BYTES bytes, for which Proxmox has no disk option; a virtual machine needs "
            . "`args: -set device.DISK.logical_block_size=$BLOCK_BYTES -set device.DISK.physical_block_size=$BLOCK_BYTES`\n";
    }
    # Earlier releases did not label their linked clones.
    if (my $template = !$volume->{labels}{$TEMPLATE_LABEL} && _template_of($pool, $volume)) {
        $pool->run(qw(volume label), $pool->name($image), "$TEMPLATE_LABEL=$template");
    }
    PVE::Storage::Custom::Csnap::Devices::attach($pool, $name) if _uses_devices($scfg);
    return 1;
}

# Proxmox leaves a snapshot active after cloning it, which would block its deletion on other nodes.
sub deactivate_volume ($class, $storeid, $scfg, $volname, $snapshot = undef, @) {
    $class->unmap_volume($storeid, $scfg, $volname, $snapshot);
    return 1 if $snapshot;
    my $pool = _pool($storeid, $scfg);
    PVE::Storage::Custom::Csnap::Devices::detach_idle_snapshots($pool, $pool->name(_image($volname)));
    return 1;
}

sub map_volume ($class, $storeid, $scfg, $volname, $snapshot = undef, @) {
    my $pool = _pool($storeid, $scfg);
    my $name = $pool->owned(_image($volname), $snapshot);
    return PVE::Storage::Custom::Csnap::Devices::attach($pool, $name);
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snapshot = undef, @) {
    my $pool = _pool($storeid, $scfg);
    my $name = $pool->name(_image($volname), $snapshot);
    # Only a device with a link is the plugin's. The label would need a cluster that is up.
    return 1 if !-l PVE::Storage::Custom::Csnap::Devices::path($pool, $name);
    PVE::Storage::Custom::Csnap::Devices::detach($pool, $name);
    return 1;
}

sub volume_import_formats ($class, $scfg, $storeid, $volname, $snapshot, $since, $history, @) {
    return defined $since || $history ? () : $STREAM;
}

sub volume_export_formats ($class, @arguments) { return $class->volume_import_formats(@arguments) }

sub _check_stream ($format, $since, $history) {
    return if $format eq $STREAM && !defined $since && !$history;
    die "csnap transfers only whole images without their snapshots, in the format $STREAM\n";
}

sub volume_export ($class, $scfg, $storeid, $fh, $volname, $format, $snapshot, $since, $history, @) {
    _check_stream($format, $since, $history);
    my $pool = _pool($storeid, $scfg);
    return PVE::Storage::Custom::Csnap::Stream::write_image($pool, $fh, _image($volname), $snapshot);
}

sub volume_import ($class, $scfg, $storeid, $fh, $volname, $format, @arguments) {
    my (undef, $since, $history, $may_rename) = @arguments;
    _check_stream($format, $since, $history);
    my ($image, $vmid, $is_template) = ($class->parse_volname($volname))[1, 2, 5];
    my $pool = _pool($storeid, $scfg);
    if (any { $_ eq $image } $pool->taken) {
        die "cannot import $volname: the volume exists\n" if !$may_rename;
        $image = $class->find_free_diskname($storeid, $scfg, $vmid);
        $image =~ s/\Avm-/base-/x if $is_template;
    }
    PVE::Storage::Custom::Csnap::Stream::read_image($pool, $fh, $image);
    $pool->run(qw(snapshot create), $pool->name($image, $BASE)) if $is_template;
    return "$storeid:$image";
}

1;
