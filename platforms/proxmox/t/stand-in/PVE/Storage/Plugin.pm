package PVE::Storage::Plugin;

# A stand-in for the base class of storage plugins, which also parses storage.cfg.

use v5.36;

our @SHARED_STORAGE;    ## no critic (ProhibitPackageVars)

sub register (@) { return }

sub parse_config ($class, $file, $text) {
    my %storages;
    for my $section (split /\n\n/, $text) {
        my ($type, $storeid, %options) = split /:?\s+/, $section;
        my $shared = grep { $_ eq $type } @SHARED_STORAGE;
        $storages{$storeid} = { type => $type, shared => $shared, %options };
    }
    return { ids => \%storages };
}

1;
