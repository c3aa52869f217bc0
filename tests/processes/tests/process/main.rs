//! The shipped binary as an operator and a hypervisor see it: started, used by real clients, killed, frozen, fed garbage.
//!
//! Every test has a cluster of its own in a temporary directory, on free ports, and leaves nothing behind. Speed is
//! printed, never asserted. `CSNAP_BIN` names the binary (`./test` sets it); without it the one beside this test's own
//! build is used. `CSNAP_SCALE` multiplies the rounds of the tests that repeat a fault.

#![allow(clippy::disallowed_methods, reason = "real processes take real time")]
#![allow(clippy::cast_possible_truncation, reason = "patterns and sizes of tests are what they are")]

mod access;
mod activation;
mod backup;
mod backup_command;
mod backup_routine;
mod causes;
mod certificates;
mod clients;
mod compaction;
mod consent;
mod data;
mod descriptors;
mod encryption;
mod fence_agents;
mod file_systems;
mod five;
mod freeze_hook;
mod frontend;
mod full;
mod golden;
mod handover;
mod hang;
mod holes;
mod host_faults;
mod hostile;
mod hung_volume;
mod images;
mod in_turn;
mod inject;
mod inject_others;
mod install;
mod integrity;
mod labels;
mod library;
mod libvirt;
mod linearizable;
mod links;
mod listeners;
mod live;
mod lock_load;
mod lockds;
mod locks;
mod lockspace;
mod merging;
mod messages;
mod migration;
mod mirrors;
mod monitoring;
mod multi;
mod mutex;
mod namespaces;
mod origins;
mod owners;
mod pages;
mod poison;
mod policies;
mod pool_copies;
mod pools;
mod quiet;
mod random;
mod readers;
mod replicas;
mod replicated;
mod replicated_damage;
mod replicated_hosts;
mod replicated_paths;
mod repositories;
mod returning_hosts;
mod revocation;
mod salvage;
mod scripts;
mod sectors;
mod service;
mod sizes;
mod slow;
mod space;
mod staging;
mod steps;
mod surroundings;
mod thin;
mod tls;
mod tls_matrix;
mod trash;
mod truncation;
mod typed;
mod user;
mod vhost;
mod volumes;
mod web;
