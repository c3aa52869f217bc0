package PVE::Storage;

# A stand-in for Proxmox's storage library. It only passes calls on to the csnap plugin.

use v5.36;

use Symbol qw(qualify_to_ref);

my $PLUGIN = 'PVE::Storage::Custom::CsnapPlugin';

sub APIVER () { return 17 }
sub config () { return { ids => {} } }

# For each function of (configuration, volume ID, ...): the method, and its first arguments.
my %CALLS = (
    path => 'path scfg volname storeid',
    vdisk_clone => 'clone_image scfg storeid volname',
    vdisk_create_base => 'create_base storeid scfg volname',
    vdisk_free => 'free_image storeid scfg volname',
    (map { $_ => "$_ storeid scfg volname" } qw(activate_volume deactivate_volume map_volume unmap_volume)),
    map { $_ => "$_ scfg storeid volname" } qw(
        qemu_blockdev_options rename_volume volume_export_formats volume_resize volume_rollback_is_possible
        volume_size_info volume_snapshot volume_snapshot_delete volume_snapshot_rollback
    ),
);

sub _locate ($cfg, $volid) {
    my ($storeid, $volname) = split /:/, $volid, 2;
    return ($cfg->{ids}{$storeid}, $storeid, $volname);
}

for my $function (keys %CALLS) {
    my ($method, @order) = split ' ', $CALLS{$function};
    *{ qualify_to_ref($function) } = sub ($cfg, $volid, @rest) {
        my %at;
        @at{qw(scfg storeid volname)} = _locate($cfg, $volid);
        return $PLUGIN->$method(@at{@order}, @rest) if $function !~ /clone|create_base/;
        return "$at{storeid}:" . $PLUGIN->$method(@at{@order}, @rest);
    };
}

for my $function (qw(volume_export volume_import)) {
    *{ qualify_to_ref($function) } = sub ($cfg, $fh, $volid, @rest) {
        my ($scfg, $storeid, $volname) = _locate($cfg, $volid);
        return $PLUGIN->$function($scfg, $storeid, $fh, $volname, @rest);
    };
}

sub activate_volumes ($cfg, $volids, @rest) { return map { activate_volume($cfg, $_, @rest) } @$volids }
sub deactivate_volumes ($cfg, $volids, @rest) { return map { deactivate_volume($cfg, $_, @rest) } @$volids }

sub vdisk_alloc ($cfg, $storeid, @rest) {
    return "$storeid:" . $PLUGIN->alloc_image($storeid, $cfg->{ids}{$storeid}, @rest);
}

sub vdisk_list ($cfg, $storeid, @rest) {
    return { $storeid => $PLUGIN->list_images($storeid, $cfg->{ids}{$storeid}, @rest) };
}

sub volume_has_feature ($cfg, $feature, $volid, @rest) {
    my ($scfg, @where) = _locate($cfg, $volid);
    return $PLUGIN->volume_has_feature($scfg, $feature, @where, @rest);
}

sub storage_info ($cfg) {
    my %info;
    for my $storeid (keys $cfg->{ids}->%*) {
        $info{$storeid}->@{qw(total avail used active)} = $PLUGIN->status($storeid, $cfg->{ids}{$storeid});
    }
    return \%info;
}

1;
