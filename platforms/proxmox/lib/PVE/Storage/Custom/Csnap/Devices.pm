package PVE::Storage::Custom::Csnap::Devices;

# This node's kernel devices, and their links in /dev/csnap/STORAGE.
#
# Proxmox asks for a volume's path before it activates the volume, so the path must be a link.
# Device numbers are reused. The kernel's list of devices is therefore the only record: a link is
# compared with that list whenever its path is handed out, and is removed before its device is.

use v5.36;

use Cwd qw(realpath);
use Fcntl qw(LOCK_EX);
use File::Basename qw(dirname);
use File::Path qw(make_path);
use List::Util qw(any first);
use PVE::Storage::Custom::Csnap::Pool qw(checked);
use PVE::Tools ();

my $LINKS = '/dev/csnap';

# udev, swtpm and QEMU's saving of RAM close a device shortly after Proxmox has finished with it.
my $CLOSE_SECONDS = 5;

sub _link ($pool, $name) { return join '/', $LINKS, $pool->storeid, $name }

sub _has_driver () { return -d '/sys/module/nbd' }

# Serializes the changes to a storage's devices and links, until the result goes out of scope.
sub _lock ($pool) {
    my $file = _link($pool, '.lock');
    make_path(dirname($file));
    open my $lock, '>>', $file or die "cannot open $file: $!\n";
    flock $lock, LOCK_EX or die "cannot lock $file: $!\n";
    return $lock;
}

# The devices on the pool's exporter, each as {device, name}. Works while the cluster is down.
sub _connected ($pool) {
    return if !_has_driver();
    my $own_socket = realpath($pool->nbd_socket) // $pool->nbd_socket;
    my @found;
    for my $row ($pool->run(qw(attach --list))->@*) {
        my $uri = $row->{uri} =~ s/%([[:xdigit:]]{2})/chr hex $1/gerx;
        my ($name, $socket) = $uri =~ m{\Anbd[+]unix:///([\w.@-]+)[+\w]*[?]socket=(.+)}ax or next;
        next if (realpath($socket) // $socket) ne $own_socket;
        push @found, { device => checked(device => $row->{device}), name => $name };
    }
    return @found;
}

sub _unlink ($link) {
    unlink $link or $!{ENOENT} or die "cannot remove $link: $!\n";
    return;
}

sub _leads_to ($link, $device) { return (readlink($link) // '') eq $device }

sub _is_stale ($pool, $name) {
    my $link = _link($pool, $name);
    return -l $link
        && !any { $_->{name} eq $name && _leads_to($link, $_->{device}) } _connected($pool);
}

# `csnap detach` would refuse too, but the link must not vanish meanwhile under a running guest.
sub _wait_until_closed ($device, $name) {
    my $pid;
    for my $second (0 .. $CLOSE_SECONDS) {
        sleep 1 if $second;
        my $descriptor = first { _leads_to($_, $device) } glob '/proc/[0-9]*/fd/*';
        return if !$descriptor;
        ($pid) = $descriptor =~ /(\d+)/x;
    }
    die "cannot detach $name: $device is in use by process $pid\n";
}

# A path that leads to the device of the volume or snapshot `name`, or does not exist.
sub path ($pool, $name) {
    if (_is_stale($pool, $name)) {
        my $lock = _lock($pool);
        _unlink(_link($pool, $name)) if _is_stale($pool, $name);
    }
    return _link($pool, $name);
}

sub is_attached ($pool, $name) {
    return any { $_->{name} eq $name } _connected($pool);
}

# Returns the path once the device is connected and has the volume's current size.
sub attach ($pool, $name) {
    PVE::Tools::run_command([qw(modprobe nbd)]) if !_has_driver();
    my $lock = _lock($pool);
    my $answer = $pool->run('attach', $name, 'auto', $name =~ /@/x ? () : '--movable');
    my $device = checked(device => $answer->{attached});
    my $link = _link($pool, $name);
    if (!_leads_to($link, $device)) {
        _unlink($link);
        symlink $device, $link or die "cannot create $link: $!\n";
    }
    return $link;
}

sub detach ($pool, $name) {
    my $link = _link($pool, $name);
    return if !-l $link && !is_attached($pool, $name);
    my $lock = _lock($pool);
    for my $device (map { $_->{device} } grep { $_->{name} eq $name } _connected($pool)) {
        _wait_until_closed($device, $name);
        _unlink($link);
        next if eval { $pool->run('detach', $device) };
        chomp(my $error = $@);
        symlink $device, $link;
        die "$error\n";
    }
    return _unlink($link);
}

sub detach_with_snapshots ($pool, $volume) {
    detach($pool, $_) for $volume, grep {/\A\Q$volume\E@/x} map { $_->{name} } _connected($pool);
    return;
}

# A backup may still have one of them mounted.
sub detach_idle_snapshots ($pool, $volume) {
    for my $name (grep {/\A\Q$volume\E@/x} map { $_->{name} } _connected($pool)) {
        next if !-l _link($pool, $name) || eval { detach($pool, $name); 1 };
        chomp(my $error = $@);
        warn "$error\n";
    }
    return;
}

1;
