//! The crate `csnap` in a program that outlives its operations, and its examples.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use csnap::{
    Code, DeleteOptions, Event, Layout, Name, NewSize, ReceiveOptions, Rule, SendOptions, Source, Target,
    VolumeOptions,
};
use tokio::runtime::Runtime;

use super::data;
use super::scripts::words;
use csnap_processes::cluster::{Cluster, wait_until};

const MIB: u64 = 1 << 20;

fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

fn target(text: &str) -> Target {
    text.parse().expect("a target")
}

fn example(cluster: &Cluster, name: &str) -> Command {
    let tests = std::env::current_exe().expect("this test has a file");
    let mut command =
        Command::new(tests.ancestors().nth(2).expect("it lies in deps/").join("examples").join(name));
    command.env("CSNAP_DIR", cluster.data());
    command
}

fn stdout_of(command: &mut Command) -> String {
    let output = command.output().expect("./test builds the examples");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

async fn write(library: &csnap::Cluster, volume: &str, offset: u64, data: Vec<u8>) -> csnap::Result<()> {
    let disk = library.open(&target(volume)).await?;
    disk.write(offset, data).await?;
    disk.close().await
}

/// The volume `v` of 8 MiB, with ones in `v@a` and twos now.
async fn create_with_snapshot(library: &csnap::Cluster) -> csnap::Result<()> {
    library.create_volume(&name("v"), 8 * MIB, &VolumeOptions::new()).await?;
    write(library, "v", 0, vec![1; 8 << 20]).await?;
    library.create_snapshots(&[target("v@a")]).await?;
    write(library, "v", 0, vec![2; 8 << 20]).await
}

#[test]
fn the_examples_run() {
    let mut cluster = Cluster::start(1);
    assert_eq!(
        stdout_of(&mut example(&cluster, "snapshot_and_clone")),
        "base@golden: hello, world\nvm1: hello, clone\n"
    );

    let image = cluster.scratch().join("image");
    cluster.csnap(&["backup", "base@golden", image.to_str().unwrap()]);
    cluster.csnap(&words("snapshot create vm1@new"));
    let copied =
        stdout_of(example(&cluster, "incremental_copy").args(["base@golden", "vm1@new"]).arg(&image));
    assert_eq!(copied, "copied 4096 of 1073741824 bytes\n");
    assert_eq!(stdout_of(Command::new("head").arg("-c12").arg(&image)), "hello, clone");

    let mut watcher = example(&cluster, "watch_health").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watcher.stdout.take().unwrap()).lines().map(Result::unwrap);
    let first = lines.next();
    cluster.down();
    let has_noticed = lines.any(|line| line.starts_with("  DOWN server"));
    watcher.kill().and_then(|()| watcher.wait()).unwrap();
    assert!(matches!(first.as_deref(), Some("ok" | "warning")) && has_noticed, "{first:?}");
}

/// `spawn` also shows that every future is `Send`.
#[test]
fn operations_run_on_spawned_tasks_and_report_their_progress() {
    let cluster = Cluster::start(1);
    let progress = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&progress);
    let library = csnap::Cluster::new(cluster.data()).on_event(move |event| {
        if let Event::Progress { done_bytes, total_bytes, .. } = event {
            seen.lock().unwrap().push((done_bytes, total_bytes));
        }
    });
    let (stream, image) = (cluster.scratch().join("stream"), cluster.scratch().join("image"));
    let operations = async move {
        create_with_snapshot(&library).await?;
        assert!(library.rollback(&target("v@a")).await?.undo.is_some());
        library.send(&"v@a".parse()?, std::fs::File::create(&stream).unwrap(), &SendOptions::new()).await?;
        library
            .receive(&name("received"), std::fs::File::open(&stream).unwrap(), &ReceiveOptions::new())
            .await?;
        assert_eq!(library.backup(&target("received@a"), &image).await?.copied_bytes, 8 * MIB);
        library.create_volume_from(&name("imported"), Source::Image(image), &VolumeOptions::new()).await?;
        library.create_snapshots(&[target("imported@a")]).await?;
        library.clone_snapshot(&target("imported@a"), &name("clone")).await?;
        library.flatten(&name("clone")).await?;
        assert_eq!(library.resize(&name("clone"), NewSize::Minus(MIB), true).await?.size_bytes, 7 * MIB);
        assert_eq!(library.diff(&target("imported@a"), &target("imported")).await?.changed_bytes(), 0);
        assert!(!library.scrub(Some(&name("received"))).await?.next().await?.unwrap().verdict.is_bad());
        let schedule =
            library.set_schedule(&[name("v")], &Rule::new(std::time::Duration::from_secs(86_400), 1)).await?;
        assert_eq!(schedule.unwrap().volumes, library.unschedule(&[name("v")], false).await?);
        assert_eq!(
            library.delete_snapshots(&["imported@a".parse()?], &DeleteOptions::new()).await?.targets.len(),
            1
        );
        assert_eq!(library.history().await?.last().unwrap().object, "imported@a");
        assert_eq!(library.status().await?.volumes.unwrap().len(), library.volumes_with_usage().await?.len());
        assert!(library.health().await.severity() < csnap::Severity::Down);
        csnap::Result::<()>::Ok(())
    };
    let runtime = Runtime::new().unwrap();
    runtime.block_on(runtime.spawn(Box::pin(operations))).unwrap().unwrap();
    assert!(data::content(&cluster, "clone") == vec![1; 7 << 20]);
    let progress = progress.lock().unwrap();
    assert!(progress.contains(&(0, 8 * MIB)) && progress.contains(&(8 * MIB, 8 * MIB)), "{progress:?}");
}

#[test]
fn a_cancelled_import_leaves_nothing_and_no_other_operation_can_open_it() {
    let (cluster, runtime) = (Cluster::start(1), Runtime::new().unwrap());
    let library = csnap::Cluster::new(cluster.data());
    let (pipe, mut feed) = std::io::pipe().unwrap();
    let (importer, source) =
        (library.clone(), Source::OpenImage { file: OwnedFd::from(pipe).into(), name: "a pipe".into() });
    let import = runtime
        .spawn(async move { importer.create_volume_from(&name("v"), source, &VolumeOptions::new()).await });
    // The pipe is read this far only after the hidden volume exists.
    feed.write_all(&vec![7; 4 << 20]).unwrap();
    let create = || runtime.block_on(library.create_volume(&name("v"), MIB, &VolumeOptions::new()));
    assert_eq!(create().unwrap_err().code(), Code::Exists);
    assert!(runtime.block_on(library.open(&target("v"))).is_err());
    import.abort();
    wait_until("the name is free", || create().is_ok());
    assert!(data::content(&cluster, "v") == vec![0; 1 << 20]);
    drop(feed);
}

#[test]
fn a_rollback_by_the_receiving_process_sees_nothing_of_the_stream() {
    let (cluster, runtime) = (Cluster::start(1), Runtime::new().unwrap());
    let (library, file) = (csnap::Cluster::new(cluster.data()), cluster.scratch().join("stream"));
    let send = |range: &str| {
        runtime
            .block_on(library.send(
                &range.parse().unwrap(),
                std::fs::File::create(&file).unwrap(),
                &SendOptions::new(),
            ))
            .unwrap();
        std::fs::read(&file).unwrap()
    };
    runtime.block_on(create_with_snapshot(&library)).unwrap();
    runtime.block_on(library.create_snapshots(&[target("v@b")])).unwrap();
    runtime
        .block_on(library.receive(&name("w"), std::io::Cursor::new(send("v@a")), &ReceiveOptions::new()))
        .unwrap();

    let ((pipe, mut feed), receiver) = (std::io::pipe().unwrap(), library.clone());
    let receive =
        runtime.spawn(async move { receiver.receive(&name("w"), pipe, &ReceiveOptions::new()).await });
    feed.write_all(&send("v@a..b")[..3 << 20]).unwrap();
    let is_attached = || runtime.block_on(library.volume(&name("w"))).unwrap().writers().count() > 0;
    wait_until("the stream is being written", is_attached);
    let undo = runtime.block_on(library.rollback(&target("w@a"))).unwrap().undo.unwrap();
    assert!(data::content(&cluster, &undo.to_string()) == vec![1; 8 << 20]);

    receive.abort();
    wait_until("the volume is released", || !is_attached());
    assert!(data::content(&cluster, "w") == vec![1; 8 << 20]);
    drop(feed);
}

/// An agent watches at most 1,024 instance ids.
#[test]
fn a_long_running_program_does_not_use_up_the_agent() {
    let (cluster, runtime) = (Cluster::start(1), Runtime::new().unwrap());
    let library = csnap::Cluster::new(cluster.data());
    for _ in 0..1100 {
        let error = runtime.block_on(library.flatten(&name("missing"))).unwrap_err();
        assert_eq!(error.code(), Code::NotFound, "{error}");
    }
}

#[test]
fn bad_arguments_are_refused_and_unaligned_requests_work() {
    let (cluster, runtime) = (Cluster::start(1), Runtime::new().unwrap());
    let library = csnap::Cluster::new(cluster.data());
    let checks = async {
        library.create_volume(&name("v"), MIB, &VolumeOptions::new().layout(Layout::Thin)).await?;
        let disk = library.open(&target("v")).await?;
        disk.write(4094, "abcde").await?;
        disk.write_zeroes(4095..4097).await?;
        assert_eq!(disk.read(4093, 7).await?, b"\0a\0\0de\0"[..]);
        assert_eq!(disk.data_ranges(8192..MIB).await?, []);
        let refusals = [
            disk.read(MIB - 1, 2).await.err(),
            disk.write(u64::MAX, "x").await.err(),
            disk.read(0, usize::MAX).await.err(),
            disk.write_zeroes(0..MIB + 1).await.err(),
            library.create_snapshots(&[]).await.err(),
            library.create_snapshots(&[target("v")]).await.err(),
            library.clone_snapshot(&target("v"), &name("w")).await.err(),
            library.create_volume(&name("w"), 0, &VolumeOptions::new()).await.err(),
            library.create_volume(&name("w"), MIB, &VolumeOptions::new().chunk_bytes(5000)).await.err(),
            library.set_schedule(&[name("v")], &Rule::new(std::time::Duration::ZERO, 1)).await.err(),
        ];
        assert!(
            refusals.iter().all(|error| error.as_ref().is_some_and(|error| error.code() == Code::Invalid)),
            "{refusals:#?}"
        );
        assert_eq!(library.open(&target("v")).await.unwrap_err().code(), Code::Busy);
        disk.close().await
    };
    runtime.block_on(Box::pin(checks)).unwrap();
}

#[test]
fn a_cancelled_import_from_a_quiet_pipe_lets_the_runtime_end() {
    let (cluster, runtime) = (Cluster::start(1), Runtime::new().unwrap());
    let (library, (pipe, mut feed)) = (csnap::Cluster::new(cluster.data()), std::io::pipe().unwrap());
    let source = Source::OpenImage { file: OwnedFd::from(pipe).into(), name: "a pipe".into() };
    runtime.spawn(async move { library.create_volume_from(&name("v"), source, &VolumeOptions::new()).await });
    feed.write_all(&vec![7; (4 << 20) + 1]).unwrap();
    let ending = std::thread::spawn(move || drop(runtime));
    wait_until("the runtime has ended", || ending.is_finished());
}

#[test]
fn a_backup_never_builds_on_a_file_whose_content_is_unknown() {
    let (cluster, runtime) = (Cluster::start(1), Runtime::new().unwrap());
    let (library, a, b) = (csnap::Cluster::new(cluster.data()), target("v@a"), target("v@b"));
    runtime.block_on(create_with_snapshot(&library)).unwrap();
    runtime.block_on(library.create_snapshots(std::slice::from_ref(&b))).unwrap();

    let image = cluster.scratch().join("raced");
    let (first, second) =
        runtime.block_on(async { tokio::join!(library.backup(&a, &image), library.backup(&b, &image)) });
    let byte = match (first, second) {
        (Ok(_), Ok(second)) if second.since.is_some() => 2,
        (Ok(first), Ok(_)) if first.full_because != Some("the file is new") => 1,
        (Ok(_), Err(_)) => 1,
        (Err(_), Ok(_)) => 2,
        both => panic!("each backup took the file for new: {both:?}"),
    };
    assert!(std::fs::read(&image).unwrap() == vec![byte; 8 << 20]);

    let (image, record) =
        (cluster.scratch().join("interrupted"), cluster.scratch().join("interrupted.csnap"));
    let read_record =
        || serde_json::from_slice::<serde_json::Value>(&std::fs::read(&record).unwrap()).unwrap();
    runtime.block_on(library.backup(&b, &image)).unwrap();
    let mut unfinished = read_record();
    unfinished["unfinished"] = unfinished["id"].clone();
    std::fs::write(&record, unfinished.to_string()).unwrap();
    for how in ["--from", "--origin"] {
        let refusal = cluster.refused(1, &["volume", "create", "w", how, image.to_str().unwrap()]);
        assert!(refusal.contains("did not finish"), "{refusal}");
    }
    std::fs::write(&image, []).unwrap();
    assert_eq!(
        runtime.block_on(library.backup(&b, &image)).unwrap().full_because,
        Some("the last backup was interrupted")
    );
    assert!(std::fs::read(&image).unwrap() == vec![2; 8 << 20] && read_record()["unfinished"].is_null());

    let image = cluster.scratch().join("truncated");
    runtime.block_on(library.backup(&a, &image)).unwrap();
    let (file, is_locked) = (image.clone(), Arc::new(Mutex::new(false)));
    let seen = Arc::clone(&is_locked);
    let restorer = library.clone().on_event(move |event| {
        if matches!(event, Event::Progress { .. }) {
            *seen.lock().unwrap() |= std::fs::File::open(&file).unwrap().try_lock().is_err();
        }
    });
    let (restored, options) = (name("restored"), VolumeOptions::new());
    runtime.block_on(restorer.create_volume_from(&restored, Source::Image(image.clone()), &options)).unwrap();
    assert!(*is_locked.lock().unwrap(), "a backup could change the image during its restore");

    let victim = image.clone();
    let meddler = library.clone().on_event(move |event| {
        if matches!(event, Event::Progress { done_bytes: 0, .. }) {
            std::fs::write(&victim, []).unwrap();
        }
    });
    for _ in 0..20 {
        runtime.block_on(library.backup(&a, &image)).unwrap();
        let error = runtime.block_on(meddler.backup(&b, &image)).unwrap_err();
        assert!(std::fs::File::open(&image).unwrap().try_lock().is_ok(), "it still writes after it failed");
        assert!(error.to_string().contains("truncated it"), "{error}");
    }
    assert_eq!(runtime.block_on(library.backup(&b, &image)).unwrap().since, None);
    assert!(std::fs::read(&image).unwrap() == vec![2; 8 << 20]);
}
