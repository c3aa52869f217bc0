//! Tables for the core's rules: each test names a property of grants, marks, creates, deletes, sessions, fences, imports
//! or lists. `desk` stands around the core where a shell would; `words` is what the tests say to it.

mod access;
mod compaction;
mod creates;
mod deletes;
mod desk;
mod fences;
mod freezes;
mod full;
mod grants;
mod imports;
mod labels;
mod limited;
mod lists;
mod locks;
mod many;
mod mirrors;
mod multi;
mod owners;
mod punches;
mod put_off;
mod reads;
mod reclaim;
mod restores;
mod rollbacks;
mod schedules;
#[path = "../seeds/mod.rs"]
mod seeds;
mod sessions;
mod staging;
mod together;
mod trash;
mod words;
