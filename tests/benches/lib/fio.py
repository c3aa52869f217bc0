"""One measurement: a job of fio's nbd engine against a URI."""
import json
import random
import signal
import subprocess
import time
from dataclasses import dataclass
from typing import NamedTuple

import report

TURN_SECONDS = 0.05  # thousands of requests
WARM_SECONDS = 0.4  # for each of those that take turns: fio starts, and a guest that has just attached learns what it owns
TRIES = 6  # of a round in turns, each with twice the time to start
ENDED_STATUS = 128  # of a fio that a signal has ended
END_SECONDS = 5  # after such a signal. Its handler allocates, so a fio may wait for itself forever


@dataclass
class Job:
    """What fio does, and which figure of it counts."""
    rw: str
    bs: str
    depth: int
    unit: str
    once: bool = False  # every block at most once: what is measured happens only the first time
    options: tuple[str, ...] = ()


class Run(NamedTuple):
    """What one run showed."""
    figure: float  # in the unit of its job
    requests: int
    client_us: float  # processor time of fio itself, microseconds a request


JOBS = {
    "read-q32": Job("randread", "4k", 32, "IOPS"),
    "write-q32": Job("randwrite", "4k", 32, "IOPS"),
    "read-q1": Job("randread", "4k", 1, "IOPS"),
    "write-q1": Job("randwrite", "4k", 1, "IOPS"),
    "write-flush": Job("randwrite", "4k", 1, "IOPS", options=("--fsync=1",)),
    "read-64k": Job("randread", "64k", 16, "MiB/s"),
    "seq-read": Job("read", "1M", 8, "MiB/s"),
    "seq-write": Job("write", "1M", 8, "MiB/s"),
    "first-overwrite": Job("randwrite", "4k", 32, "IOPS", once=True),
}


def run_fio(job, uri, seconds, size_mib, ramp_seconds=0):
    """One run, not counting what comes before the ramp's end."""
    job = JOBS[job]
    extra = [runtime(seconds), "--gtod_reduce=1", *job.options]
    if ramp_seconds:
        extra.append(f"--ramp_time={int(ramp_seconds * 1000)}ms")
    if not job.once:
        extra.append("--time_based")
    side = finish(start(uri, job.rw, job.bs, job.depth, size_mib, *extra))
    figure = side["iops"] if job.unit == "IOPS" else side["bw_bytes"] / (1 << 20)
    return Run(figure, side["total_ios"], side["client_us"])


def run_in_turns(job, uris, seconds, size_mib, when_warm=lambda: None):
    """A run for each URI, all of the same stretch of time: their guests take short turns, in an order drawn anew each time.

    A virtual machine is half as quick in one second as in the next, so runs that follow each other cannot tell 5 % apart. Only for
    steady states: what a system does in the background falls into the turns of the others, too.
    A round in which a fio was slow to start, and so missed turns, or did not end, is void and begun anew.
    """
    for tried in range(TRIES):
        runs = take_turns(JOBS[job], uris, seconds, size_mib, WARM_SECONDS * len(uris) * 2 ** tried, when_warm)
        if None not in runs:
            return runs
        report.progress("a fio was slow to start or to end: the round is void")
    raise SystemExit(f"a fio was slow to start or to end {TRIES} times in a row: is the machine busy?")


def take_turns(job, uris, seconds, size_mib, warm_seconds, when_warm):
    """One try at it."""
    # The ramp ends, by the clock, while all are stopped: so each counts from its first turn on.
    endless = ["--time_based", runtime(3600), "--gtod_reduce=1", f"--ramp_time={round(warm_seconds * 1250)}ms"]
    runs = [start(uri, job.rw, job.bs, job.depth, size_mib, *endless) for uri in uris]
    try:
        time.sleep(warm_seconds)
        for run in runs:
            run.send_signal(signal.SIGSTOP)
        time.sleep(warm_seconds)
        when_warm()
        turns = {run: [] for run in runs}
        for _ in range(max(1, round(seconds / TURN_SECONDS))):
            for run in random.sample(runs, len(runs)):
                turns[run].append(turn_of(run))
        return [counted(job, run, turns[run]) for run in runs]
    finally:
        for run in runs:
            run.kill()
            run.wait()


def turn_of(run):
    """Lets a stopped run go on for a turn: from when to when."""
    began = time.monotonic()
    run.send_signal(signal.SIGCONT)
    time.sleep(TURN_SECONDS)
    run.send_signal(signal.SIGSTOP)
    return began, time.monotonic()


def counted(job, run, turns):
    """Ends a stopped run: what it did in its turns; None if it did not count all of them, or does not say."""
    run.terminate()
    run.send_signal(signal.SIGCONT)
    since_first = time.monotonic() - turns[0][0]
    try:
        side = finish(run, was_ended=True, seconds=END_SECONDS)
    except subprocess.TimeoutExpired:
        report.progress(f"a fio has not ended {END_SECONDS} s after its signal")
        return None
    if side["runtime"] / 1000 < since_first - TURN_SECONDS:
        return None
    amount = side["total_ios"] if job.unit == "IOPS" else side["io_bytes"] / (1 << 20)
    return Run(amount / sum(to - began for began, to in turns), side["total_ios"], side["client_us"])


def runtime(seconds):
    """The option that ends a run; of plain seconds fio drops the fraction."""
    return f"--runtime={round(seconds * 1000)}ms"


def start(uri, rw, bs, depth, size_mib, *extra):
    """A run of fio in the background."""
    command = [
        "fio", "--name=bench", "--ioengine=nbd", f"--uri={uri}", f"--rw={rw}", f"--bs={bs}", f"--iodepth={depth}",
        f"--size={size_mib}M", "--thread", "--output-format=json", "--randrepeat=0", "--refill_buffers=0",
        "--buffer_pattern=0x5a5aa5a5", *extra,
    ]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def end(run):
    """Ends a run whose figures nobody wants."""
    run.terminate()
    try:
        run.communicate(timeout=END_SECONDS)
    except subprocess.TimeoutExpired:
        run.kill()
        run.communicate()


def finish(run, was_ended=False, seconds=None):
    """What fio says of its reads or writes, once it ended, within `seconds`; by itself, unless it `was_ended` with a signal."""
    out, error = run.communicate(timeout=seconds)
    if run.returncode not in (0, ENDED_STATUS * was_ended):
        raise SystemExit(f"fio failed: {' '.join(run.args)}: {error or out}")
    job = json.loads(out[out.index("{"):])["jobs"][0]
    side = job["read" if "read" in job["job options"]["rw"] else "write"]
    busy_ms = job["job_runtime"] * (job["usr_cpu"] + job["sys_cpu"]) / 100
    return {**side, "client_us": busy_ms * 1000 / max(side["total_ios"], 1), "flush_ns_max": job["sync"]["lat_ns"]["max"]}
