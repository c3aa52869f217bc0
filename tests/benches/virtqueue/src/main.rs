//! Both ends of a virtqueue, for the benchmarks that take the guest's path.

#![allow(unsafe_code, reason = "buffers that the kernel or another process fills")]
#![allow(clippy::disallowed_methods, clippy::print_stdout, reason = "it measures real time, and prints it")]

mod bare;
mod load;

const USAGE: &str = "usage: csnap-virtqueue serve SOCKET FILE
       csnap-virtqueue read|write|write-flush|write-batch|write-sequence SOCKET DEPTH SECONDS [once]
       csnap-virtqueue trim|zeroes SOCKET";

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["serve", socket, file] => bare::serve(socket, file),
        [
            kind @ ("read" | "write" | "write-flush" | "write-batch" | "write-sequence"),
            socket,
            depth,
            seconds,
            ref once @ ..,
        ] => {
            let depth = depth.parse()?;
            let load = load::Load {
                writes: kind != "read",
                flush_every: match kind {
                    "write-flush" => Some(1),
                    "write-batch" => Some(depth),
                    _ => None,
                },
                is_sequential: kind == "write-sequence",
                depth,
                duration: std::time::Duration::try_from_secs_f64(seconds.parse()?)?,
                is_once: once == ["once"],
            };
            load.run(socket)
        }
        [kind @ ("trim" | "zeroes"), socket] => load::discard_all(socket, kind == "zeroes"),
        _ => anyhow::bail!(USAGE),
    }
}
