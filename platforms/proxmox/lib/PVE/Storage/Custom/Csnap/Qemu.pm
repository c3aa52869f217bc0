package PVE::Storage::Custom::Csnap::Qemu;

# QEMU's own NBD connections to the exporter, which machine versions from 10.0 use.

use v5.36;

use JSON ();

# As long as a kernel device waits for an exporter: a year.
my $RECONNECT_SECONDS = 31_536_000;

# Less than the 30 s that Proxmox gives QEMU to start.
my $OPEN_SECONDS = 20;

# One attempt a second. The first suffices unless the exporter learns the size late.
my $GROW_ATTEMPTS = 30;

# As long as Proxmox waits for its own block_resize.
my $MONITOR_SECONDS = 60;

sub _export ($pool, $image, $snapshot = undef) {
    return $pool->export($image, $snapshot) =~ s/[+]shared\z/+shared+reconnect/rx;
}

sub _monitor ($vmid, $command, %arguments) {
    $arguments{timeout} = $MONITOR_SECONDS;
    return PVE::QemuServer::Monitor::mon_cmd($vmid, $command, %arguments);
}

sub blockdev ($pool, $image, $snapshot) {
    return {
        driver => 'nbd',
        server => { type => 'unix', path => $pool->nbd_socket },
        export => _export($pool, $image, $snapshot),
        'reconnect-delay' => $RECONNECT_SECONDS,
        'open-timeout' => $OPEN_SECONDS,
    };
}

# QEMU learns a size only by connecting. The exporter closes the connection of a grown volume at
# its next request, which an idle guest never sends. block_resize tells whether QEMU has the size.
sub _grow_node ($vmid, $node, $bytes) {
    my $error;
    for (1 .. $GROW_ATTEMPTS) {
        _monitor($vmid, 'human-monitor-command', 'command-line' => qq{qemu-io $node "read -q 0 512"});
        return if eval { _monitor($vmid, 'block_resize', 'node-name' => $node, size => int $bytes); 1 };
        chomp($error = $@);
        sleep 1;
    }
    die "the volume has grown, but VM $vmid sees the old size until it restarts: $error\n";
}

# Prepares a running guest for Proxmox's block_resize.
sub announce_size ($pool, $image, $vmid, $bytes) {
    # Loaded late, because qemu-server itself depends on the storage library.
    require PVE::QemuServer::Monitor;
    my $uri = $pool->uri(_export($pool, $image));
    for my $node (_monitor($vmid, 'query-named-block-nodes', flat => JSON::true)->@*) {
        next if $node->{drv} ne 'nbd' || $node->{file} ne $uri;
        _grow_node($vmid, $node->{'node-name'}, $bytes);
    }
    return;
}

1;
