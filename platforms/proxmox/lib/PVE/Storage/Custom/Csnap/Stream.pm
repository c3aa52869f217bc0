package PVE::Storage::Custom::Csnap::Stream;

# Proxmox's transfer format raw+size: the size in bytes as 64 bits, little-endian, then the image.

use v5.36;

use List::Util qw(min);

my $HEADER_BYTES = 8;

# Large enough that Perl's cost for each call does not matter.
my $BUFFER_BYTES = 1 << 20;

# The image passes through a pipe, because nbdcopy would write a file from its start, over the header.
sub write_image ($pool, $fh, $image, $snapshot) {
    my $name = $pool->owned($image, $snapshot);
    my $bytes = $pool->run($snapshot ? 'snapshot' : 'volume', 'show', $name)->{size_bytes};
    syswrite $fh, pack 'Q<', $bytes or die "cannot export $image: $!\n";
    my $uri = $pool->uri($pool->export($image, $snapshot));
    open my $source, '-|', 'nbdcopy', $uri, '-' or die "cannot run nbdcopy: $!\n";
    my $error = _copy($source, $fh, $bytes);
    $error //= 'nbdcopy failed' if !close $source;
    die "cannot export $image: $error\n" if $error;
    return;
}

sub _read_size ($fh) {
    my $header = '';
    while (my $missing = $HEADER_BYTES - length $header) {
        sysread $fh, $header, $missing, length $header or die "the stream has no header\n";
    }
    return unpack 'Q<', $header;
}

# Copies exactly `bytes`, or returns the reason why not.
sub _copy ($from, $to, $bytes) {
    local $SIG{PIPE} = 'IGNORE';
    my $buffer = '';
    while ($bytes) {
        if (!length $buffer) {
            my $count = sysread($from, $buffer, min($bytes, $BUFFER_BYTES)) // return "$!";
            return "the stream ended $bytes bytes early" if !$count;
        }
        my $written = syswrite($to, $buffer) // return "$!";
        substr $buffer, 0, $written, '';
        $bytes -= $written;
    }
    return;
}

# csnap takes the end of its input for the end of the image, so the bytes are counted here. In case this
# process is killed, the volume has a name that Proxmox does not list until the count is right.
sub read_image ($pool, $fh, $image) {
    my ($name, $bytes) = (sprintf('partial-%08x.%s', int rand 2**32, $pool->name($image)), _read_size($fh));
    pipe my $reader, my $writer or die "cannot create a pipe: $!\n";
    my $error;
    my $feed = sub (@) {
        close $reader;
        # Proxmox's signal handlers die when the user stops a task.
        eval { $error = _copy($fh, $writer, $bytes); 1 } or chomp($error = $@);
        close $writer;
    };
    $pool->run_with(
        { input => '<&' . fileno $reader, afterfork => $feed, timeout => 0 },
        qw(volume create --layout thin --from - --format raw --label), $pool->label, $pool->encryption, $name,
    );
    return if !$error && eval { $pool->rename_to($name, $pool->name($image)) };
    chomp($error ||= $@);
    $pool->run(qw(volume delete --now), $name);
    die "cannot import $image: $error\n";
}

1;
