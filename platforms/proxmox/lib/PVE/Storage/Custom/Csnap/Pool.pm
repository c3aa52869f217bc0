package PVE::Storage::Custom::Csnap::Pool;

# The part of a csnap pool that belongs to one Proxmox storage.
#
# A volume belongs to the storage if it is named OWNER.IMAGE and has the label proxmox/owner=OWNER.
# IMAGE is Proxmox's name, such as vm-100-disk-0. Every word from outside passes `checked` before
# it reaches a command, which also satisfies Perl's taint mode.

use v5.36;

use Exporter qw(import);
use JSON qw(decode_json);
use List::Util qw(any);
use PVE::Tools ();

our @EXPORT_OK = qw(checked);

my $LABEL = 'proxmox/owner';

# csnap itself waits 60 s for a server, and 30 s more for a busy guest to drain.
my $COMMAND_SECONDS = 100;

# pvestatd polls every storage in turn, each 10 s. A server's failover takes about 2 s.
my $POLL_SECONDS = 4;

my %SYNTAX = (
    'storage ID' => qr/[[:alpha:]][\w.-]*/ax,
    'image name' => qr/(?:vm|base)-\d+-[\w.-]+/ax,
    # csnap reads "a..b" as a range of snapshots, and "-1h" as a time.
    'snapshot name' => qr/[[:alpha:]][\w-]*(?:[.][\w-]+)*/ax,
    'csnap-owner' => qr/[[:alnum:]][\w-]{0,47}/ax,
    # The directory appears unescaped in URIs and in QEMU's options.
    'csnap-dir' => qr{/[\w./-]+}ax,
    'csnap-pool' => qr/[[:alnum:]][\w-]{0,23}/ax,
    device => qr{/dev/nbd\d+}ax,
    size => qr/\d+/ax,
);

sub checked ($kind, $text) {
    die "csnap: $kind is not set\n" if !defined $text;
    my ($clean) = $text =~ /\A($SYNTAX{$kind})\z/x or die "csnap: invalid $kind '$text'\n";
    return $clean;
}

sub new ($class, $storeid, $scfg) {
    my $dir = checked('csnap-dir', $scfg->{'csnap-dir'} // '/run/csnap');
    my $pool = checked('csnap-pool', $scfg->{'csnap-pool'} // 'default');
    return bless {
        storeid => checked('storage ID', $storeid),
        owner => checked('csnap-owner', $scfg->{'csnap-owner'}),
        pool => $pool,
        encrypts => $scfg->{'csnap-encrypt'},
        dir => $pool eq 'default' ? $dir : "$dir/pools/$pool",
    }, $class;
}

sub storeid ($self) { return $self->{storeid} }
sub label ($self) { return "$LABEL=$self->{owner}" }
sub encryption ($self) { return $self->{encrypts} ? '--encrypt' : () }
sub nbd_socket ($self) { return "$self->{dir}/nbd.sock" }

sub has_same_volumes ($self, $other) {
    return $self->{owner} eq $other->{owner} && $self->{pool} eq $other->{pool};
}

# Runs csnap, and returns its decoded output, or nothing if it fails with the code `tolerate`.
# A command that is refused for its losses is repeated with the option `consent`.
# The other options are those of run_command.
sub run_with ($self, $options, @words) {
    my %options = (timeout => $COMMAND_SECONDS, %$options);
    my $tolerated = delete $options{tolerate} // '';
    my $consent = delete $options{consent};
    my ($output, $last_error) = ('', '');
    my $succeeded = eval {
        PVE::Tools::run_command(
            ['csnap', '--json', '--dir', $self->{dir}, @words],
            outfunc => sub ($line) { $output = $line },
            errfunc => sub ($line) { $last_error = $line if length $line },
            %options,
        );
        1;
    };
    return decode_json($output || '{}') if $succeeded;

    chomp(my $failure = $@);
    my $error = eval { decode_json($last_error) }
        // { code => 'failed', message => "$failure; " . ($last_error || 'check `csnap health`') };
    return if $error->{code} eq $tolerated;
    if ($consent && $error->{code} eq 'needs_consent') {
        return $self->run_with({ %$options, consent => undef }, @words, $consent);
    }
    die "csnap storage '$self->{storeid}': $error->{message}\n";
}

sub run ($self, @words) { return $self->run_with({}, @words) }
sub poll ($self, @words) { return $self->run_with({ timeout => $POLL_SECONDS }, @words) }

# csnap's name for an image, or for its snapshot.
sub name ($self, $image, $snapshot = undef) {
    my $name = "$self->{owner}." . checked('image name', $image);
    return $name if !length $snapshot;
    return "$name\@" . checked('snapshot name', $snapshot);
}

# The inverse of `name`; nothing if the name is not of this storage.
sub image ($self, $name) {
    return $name =~ /\A\Q$self->{owner}\E[.]($SYNTAX{'image name'})\z/x ? "$1" : ();
}

# Proxmox can migrate any guest, so every connection to a volume permits a handover.
sub export ($self, $image, $snapshot = undef) {
    my $name = $self->name($image, $snapshot);
    return $name =~ /@/x ? $name : "$name+shared";
}

sub uri ($self, $export) { return "nbd+unix:///$export?socket=" . $self->nbd_socket }

# The image names that are in use, including those of volumes without the label.
sub taken ($self) {
    return map { $self->image($_->{name}) } $self->run(qw(volume list))->@*;
}

# The properties of an image's volume, or nothing. Dies if the volume is not this storage's.
sub find ($self, $image, %options) {
    my $name = $self->name($image);
    my $volume = $self->run_with({ %options, tolerate => 'not_found' }, qw(volume show), $name);
    return if !$volume;
    return $volume if ($volume->{labels}{$LABEL} // '') eq $self->{owner};
    my $label = $self->label;
    die "csnap volume $name does not belong to storage '$self->{storeid}'; "
        . "to adopt it, run `csnap volume label $name $label`\n";
}

sub get ($self, $image, %options) {
    return $self->find($image, %options)
        // die "csnap storage '$self->{storeid}': $image does not exist\n";
}

# Deletes a volume with its snapshots. Proxmox has asked for that, so the volume also goes if the trash cannot keep it.
sub destroy ($self, $options, @words) {
    return $self->run_with({ %$options, consent => '--now' }, qw(volume delete --recursive), @words);
}

# Proxmox has asked for the new name, so the volume follows the schedule of that name, and its old backups may end.
sub rename_to ($self, $from, $to) {
    return $self->run(qw(volume rename --force), $from, $to);
}

# Takes a volume that only a hold or a reader of a snapshot keeps out of Proxmox's sight. Returns whether it is such a volume.
sub free_later ($self, $image) {
    my $volume = $self->get($image);
    return 0 if $volume->{owners}->@* || any { !defined $_->{snapshot} } $volume->{attached}->@*;
    my $name = sprintf '%s.freed-%d.%.60s', $self->{owner}, time, checked('image name', $image);
    $self->rename_to($self->name($image), $name);
    warn "csnap: $image is still held or read; it is renamed to $name, and deleted once it is free\n";
    return 1;
}

# Those that are still in use are tried again at the next call.
sub delete_freed ($self, $volumes) {
    my @own = grep { ($_->{labels}{$LABEL} // '') eq $self->{owner} && !$_->{attached}->@* } @$volumes;
    for my $name (map { $_->{name} =~ /\A(\Q$self->{owner}\E[.]freed-\d+[.][\w.-]+)\z/ax } @own) {
        my %options = (timeout => $POLL_SECONDS, tolerate => 'busy');
        eval { $self->destroy(\%options, '--if-exists', $name); 1 } or last;
    }
    return;
}

# As `name`, but dies unless the volume exists and is this storage's.
sub owned ($self, $image, $snapshot = undef) {
    $self->get($image);
    return $self->name($image, $snapshot);
}

1;
