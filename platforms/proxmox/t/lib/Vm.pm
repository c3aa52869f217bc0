package Vm;

# A real QEMU with one SCSI disk. Its firmware only halts; the monitor does I/O on the guest's disk.
#
# qemu-server generates the disk's options if it is in @INC. Otherwise they are imitated here.

use v5.36;

use IO::File ();
use IO::Socket::UNIX ();
use JSON qw(decode_json encode_json);
use Lab qw(pve run trusted wait_until);

my $HAS_GENERATOR = grep { -e "$_/PVE/QemuServer.pm" } @INC;
my ($count, %newest);

sub newest ($class, $vmid) { return $newest{$vmid} }

sub _program () {
    my $root = trusted($ENV{CSNAP_QEMU} // '') or return 'qemu-system-x86_64';
    return ('env', "LD_LIBRARY_PATH=$root/usr/lib/x86_64-linux-gnu", "$root/usr/bin/qemu-system-x86_64");
}

sub _drive ($vmid, $drive) {
    if ($HAS_GENERATOR) {
        require PVE::QemuServer;
        return (-drive => PVE::QemuServer::print_drive_commandline_full(Lab::config(), $vmid, $drive));
    }
    my $path = pve(path => $drive->{file});
    return (-drive => "file=$path,if=none,id=drive-scsi0,format=raw,cache=none,discard=on,detect-zeroes=unmap");
}

sub _blockdev ($drive) {
    my ($group, $top) = ('throttle-drive-scsi0');
    if ($HAS_GENERATOR) {
        require PVE::QemuServer::Blockdev;
        $top = PVE::QemuServer::Blockdev::generate_drive_blockdev(Lab::config(), $drive, '10.0', {});
    } else {
        my %common = (cache => { direct => JSON::true }, discard => 'unmap', 'detect-zeroes' => 'unmap');
        my $file = { pve(qemu_blockdev_options => $drive->{file}, '10.0', {})->%*, %common, 'node-name' => 'e0' };
        my $format = { driver => 'raw', file => $file, %common, 'node-name' => 'f0' };
        $top = { driver => 'throttle', file => $format, 'throttle-group' => $group, 'node-name' => 'drive-scsi0' };
    }
    return (-object => "throttle-group,id=$group", -blockdev => encode_json($top));
}

# `style` is blockdev, as from machine version 10.0, or drive, as before.
sub start ($class, $style, $vmid, $volid, @options) {
    my $name = 'qemu' . ++$count;
    my $stem = Lab::work() . "/$name";
    IO::File->new("$stem.rom", '>')->print("\xf4" x 65_536);
    pve(activate_volumes => [$volid]);
    my $drive = { file => $volid, interface => 'scsi', index => 0, discard => 'on' };
    my $pid = Lab::spawn(
        $name, _program(), qw(-nodefaults -no-user-config -display none -accel tcg -m 16 -global apic.vapic=off),
        -bios => "$stem.rom",
        -qmp => "unix:$stem.qmp,server=on,wait=off",
        $style eq 'drive' ? _drive($vmid, $drive) : _blockdev($drive),
        -device => 'virtio-scsi-pci',
        -device => 'scsi-hd,drive=drive-scsi0,id=scsi0',
        @options,
    );
    my $self = bless { pid => $pid, volid => $volid, log => "$stem.log" }, $class;
    wait_until('QEMU listens', sub { $self->{socket} = IO::Socket::UNIX->new(Peer => "$stem.qmp") });
    $self->qmp('qmp_capabilities');
    return $newest{$vmid} = $self;
}

sub qmp ($self, $command, %arguments) {
    local $SIG{PIPE} = 'IGNORE';
    $self->{socket}->print(encode_json({ execute => $command, arguments => \%arguments }));
    while (my $line = readline $self->{socket}) {
        my $answer = decode_json($line);
        die "$command: $answer->{error}{desc}\n" if $answer->{error};
        return $answer->{return} if exists $answer->{return};
    }
    die "QEMU exited during $command\n";
}

# Reads or writes 64 KiB of one byte, and tells whether that succeeded. QEMU reports on its stdout.
sub io ($self, $verb, $byte, $offset = 0) {
    truncate $self->{log}, 0;
    $self->qmp('human-monitor-command', 'command-line' => qq{qemu-io -d scsi0 "$verb -P $byte $offset 64k"});
    my $report = run('cat', $self->{log});
    return $report =~ m{65536/65536} && $report !~ /failed/;
}

sub disk ($self) { return $self->qmp('query-block')->[0]{inserted} }

sub grow ($self, $bytes) {
    pve(volume_resize => $self->{volid}, $bytes, $self->{pid});
    $self->qmp(block_resize => 'node-name' => $self->disk->{'node-name'}, size => int $bytes);
    return $self->disk->{image}{'virtual-size'};
}

sub stop ($self) {
    Lab::stop($self->{pid});
    return pve(deactivate_volumes => [$self->{volid}]);
}

1;
