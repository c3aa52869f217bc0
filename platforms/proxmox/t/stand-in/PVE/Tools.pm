package PVE::Tools;

# A stand-in for the one function of pve-common that the plugin uses. It has no shell.

use v5.36;

use IO::File ();
use POSIX ();

sub run_command ($words, %options) {
    my %captured = map { $_ => IO::File->new_tmpfile } qw(outfunc errfunc);
    my $pid = fork // die "fork: $!\n";
    if (!$pid) {
        POSIX::dup2($options{input} =~ s/<&//r, 0) if $options{input};
        POSIX::dup2($options{output} ? $options{output} =~ s/>&//r : fileno $captured{outfunc}, 1);
        POSIX::dup2(fileno $captured{errfunc}, 2) if $options{errfunc};
        eval { exec { $words->[0] } @$words } or warn "exec: $@$!\n";
        POSIX::_exit(127);
    }
    local $SIG{ALRM} = sub { kill KILL => $pid };
    alarm($options{timeout} // 0);
    $options{afterfork}->() if $options{afterfork};
    waitpid $pid, 0;
    my $status = $?;
    alarm 0;
    for my $callback (grep { $options{$_} } keys %captured) {
        seek $captured{$callback}, 0, 0;
        $options{$callback}->(s/\n\z//r) for readline $captured{$callback};
    }
    die "@$words: wait status $status\n" if $status;
    return 0;
}

1;
