//! A page of the map whose read hangs, as it may on network storage. Only the requests that need the page wait.

use std::time::Duration;

use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::nbd::{Nbd, READ};
use csnap_processes::strace::Strace;

const BLOCK: u32 = 4096;

/// Every third of them is overwritten, which makes a map too large to be kept whole.
const BLOCKS: u64 = 6000;

fn has_pages(cluster: &Cluster, term: u64) -> bool {
    let files =
        std::fs::read_dir(cluster.data().join(format!("pool/term/{term}"))).into_iter().flatten().flatten();
    files.into_iter().any(|file| file.file_name().to_string_lossy().starts_with("pages-"))
}

fn kill_server(cluster: &Cluster) {
    let old = cluster.server();
    signal(old.pid, "KILL");
    wait_until("another server serves", || cluster.server().term > old.term);
}

#[test]
fn a_page_read_that_hangs_delays_only_the_requests_that_need_it() {
    let cluster = Cluster::start_without_uring(1);
    let (socket, block) = (cluster.socket(1), |byte: u8| vec![byte; BLOCK as usize]);
    cluster.csnap(&["volume", "create", "large", "--size", "64M", "--layout", "thin"]);
    let mut large = Nbd::must_open(&socket, "large");
    assert_eq!(large.write(0, &block(1)), 0);
    for (snapshot, first) in [("large@a", 0), ("large@b", 1)] {
        cluster.csnap(&["snapshot", "create", snapshot]);
        assert!((first..BLOCKS).step_by(3).all(|at| large.write(at * u64::from(BLOCK), &block(2)) == 0));
    }
    assert_eq!(large.flush(), 0);
    // A new term begins with a checkpoint. The term after it has none of its pages in memory.
    kill_server(&cluster);
    let written_by = cluster.server().term;
    let first_term = cluster.data().join(format!("pool/term/{}/journal-0", written_by - 1));
    wait_until("a checkpoint has replaced the first term", || {
        has_pages(&cluster, written_by) && !first_term.exists()
    });
    kill_server(&cluster);

    let server = cluster.server();
    let pages = |term| (0..3).map(move |number| format!("pool/term/{term}/pages-{number}"));
    let paths: Vec<_> =
        pages(written_by).chain(pages(server.term)).map(|path| cluster.data().join(path)).collect();
    let mut arguments = vec!["-e", "trace=pread64", "-e", "inject=pread64:delay_enter=120s"];
    arguments.extend(paths.iter().flat_map(|path| ["-P", path.to_str().expect("it is text")]));
    let log = cluster.scratch().join("pages.log");
    let trace = Strace::attach(log, &[server.pid], Duration::from_secs(60), &arguments).expect("it serves");
    let mut snapshot = Nbd::must_open(&socket, "large@a");
    let waiting = snapshot.send(READ, 0, BLOCK, &[]);

    let mut demo = Nbd::must_open(&socket, "demo");
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    assert_eq!((demo.write(0, &block(3)), demo.flush()), (0, 0));
    // A renewal passes the query on its connection, and comes later than the agent waits for a ping.
    let renewals = || cluster.messages("n1", "large@a").get("Renewed").copied().unwrap_or(0);
    let renewed = renewals();
    wait_until("the reader has renewed its lease", || renewals() > renewed);
    assert!(!snapshot.has_answer(), "the page was not needed");
    assert_eq!(cluster.server().term, server.term, "the server missed a ping");

    trace.detach();
    assert_eq!((snapshot.reply(), snapshot.data(BLOCK as usize)), ((waiting, 0), block(1)));
}
