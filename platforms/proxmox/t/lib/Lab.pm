package Lab;

# Runs a csnap cluster of two nodes for one test file, and calls PVE::Storage on it.
#
# The storages `one` and `two` are the same storage as two Proxmox nodes see it.
# The storage `other` has another owner.

use v5.36;

use Exporter qw(import);
use File::Temp qw(tempdir);
use JSON qw(decode_json);
use POSIX ();
use PVE::Storage::Custom::CsnapPlugin ();
use PVE::Tools ();
use Test::More;
use Time::HiRes qw(sleep);

our @EXPORT_OK = qw(allocate csnap fill holds kill_exporter listed pve refusal run trusted wait_until);

my $PLUGIN = 'PVE::Storage::Custom::CsnapPlugin';
my $TAINT = substr $ENV{PATH}, 0, 0;

# Only a hang takes so long.
my $HANG_SECONDS = 180;

my ($work, $config, $up, %children, %stops_in_order);

sub work () { return $work }
sub config () { return $config }
sub trusted ($text) { return ($text =~ /(.*)/s)[0] }

sub spawn ($log, @words) {
    my $pid = fork // die "fork: $!\n";
    $stops_in_order{$pid} = $words[0] eq 'csnap';
    return $children{$pid} = $pid if $pid;
    open STDOUT, '>>', "$work/$log.log" or POSIX::_exit(1);
    open STDERR, '>&', \*STDOUT or POSIX::_exit(1);
    eval { exec { $words[0] } @words } or warn "exec: $@$!\n";
    return POSIX::_exit(1);
}

sub stop ($pid = $up) {
    kill $stops_in_order{$pid} ? 'TERM' : 'KILL', $pid;
    return waitpid delete $children{$pid}, 0;
}

END {
    my $has_failed = $? || !Test::More->builder->is_passing;
    local $? = 0;
    stop($_) for values %children;
    diag run('tail', '-n', 20, map { trusted($_) } glob "$work/*.log $work/cluster/n?/log") if $has_failed && $up;
}

sub run (@words) {
    my $output = '';
    my $collect = sub ($line) { $output .= "$line\n" };
    eval { PVE::Tools::run_command(\@words, outfunc => $collect, errfunc => $collect); 1 } or die "$@$output\n";
    return $output;
}

sub csnap (@words) { return decode_json((split /\n/, run(qw(csnap --json --dir), "$work/cluster", @words))[-1]) }

sub wait_until ($what, $condition) {
    my $deadline = time + $HANG_SECONDS;
    until (eval { $condition->() }) {
        die "gave up waiting until $what: $@\n" if time > $deadline;
        sleep 0.1;
    }
    return;
}

sub _serves () {
    my $status = csnap('status');
    return $status->{server}{state} eq 'serving' && 2 == grep { $_->{nbd}->@* } $status->{nodes}->@*;
}

sub start () {
    $work = tempdir('/tmp/csnap-pve-XXXXXX', CLEANUP => 1);
    mkdir "$work/bin";
    symlink trusted($ENV{CSNAP_BIN}), "$work/bin/csnap";
    $ENV{PATH} = "$work/bin:/usr/sbin:/usr/bin:/sbin:/bin";    ## no critic (RequireLocalizedPunctuationVars)
    delete @ENV{qw(IFS CDPATH ENV BASH_ENV TERM)};
    $up = spawn('up', qw(csnap up --nodes 2 --nbd none --dir), "$work/cluster");
    wait_until('the cluster serves', \&_serves);

    # PVE::Storage finds only installed plugins, and accepts no more once it is loaded.
    $PLUGIN->register;
    require PVE::Storage;
    my $devices = $ENV{CSNAP_TEST_DEVICES} ? '' : "\tcsnap-devices 0\n";
    my @sections = map {"csnap: $_->[0]\n\tcsnap-owner $_->[1]\n\tcsnap-dir $work/cluster/$_->[2]\n$devices"}
        [qw(one lab n1)], [qw(two lab n2)], [qw(other lab-2 n1)];
    $config = PVE::Storage::Plugin->parse_config('storage.cfg', $TAINT . join "\n", @sections);
    delete $config->{ids}{local};
    diag "$INC{'PVE/Storage.pm'}, API " . $PLUGIN->api;
    return;
}

# Calls a function of PVE::Storage with tainted arguments. A poll gives up after seconds, which a
# loaded machine can exceed, so a failed poll is repeated as pvestatd would.
sub pve ($function, @arguments) {
    my @tainted = map { ref || !defined ? $_ : $_ . $TAINT } @arguments;
    my $call = sub { PVE::Storage->can($function)->($config, @tainted) };
    return $call->() if $function !~ /vdisk_list|storage_info/;
    my $result;
    wait_until("$function answers", sub { $result = $call->() });
    return $result;
}

sub refusal (@call) { return eval { pve(@call); 1 } ? 'no error' : $@ }

sub allocate ($vmid, $name = undef, $kib = 4096) { return pve(vdisk_alloc => 'one', $vmid, 'raw', $name, $kib) }

sub listed ($storeid, @filters) {
    return [sort map { $_->{volid} } pve(vdisk_list => $storeid, @filters)->{$storeid}->@*];
}

sub _qemu_io ($volid, $snapshot, @options) {
    my $path = pve(path => $volid, $snapshot);
    pve(activate_volumes => [$volid], $snapshot);
    my $succeeded = eval { run(qw(qemu-io -f raw), @options, $path) } or diag $@;
    pve(deactivate_volumes => [$volid], $snapshot);
    return $succeeded;
}

# These write and compare the first 64 KiB, through the volume's path.
sub fill ($volid, $byte) { return _qemu_io($volid, undef, -c => "write -P $byte 0 64k") || die "cannot fill $volid\n" }
sub holds ($volid, $byte, $snapshot = undef) { return _qemu_io($volid, $snapshot, '-r', -c => "read -P $byte 0 64k") }

sub kill_exporter ($node) {
    my $kill = sub {
        my ($pid) = map { $_->{export_pid} } grep { $_->{id} eq $node } csnap('status')->{nodes}->@*;
        return $pid && kill KILL => trusted($pid);
    };
    return wait_until("$node has an exporter", $kill);
}

1;
