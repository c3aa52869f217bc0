"""Guests in QEMU with a kernel of Debian's, and the cluster under them."""
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "lib"))
import launcher
from harness import Harness

HERE = Path(__file__).parent
CSNAP = Path(os.environ.get("CSNAP_BIN", HERE.parent.parent / "target/release/csnap")).resolve()
GUEST_SECONDS_MAX = 480  # only a hang takes so long

os.environ["PATH"] += ":/usr/sbin:/sbin"


def find_kernel(unpacked, modules):
    """The kernel, and the files of the modules that the guest loads, in order."""
    kernel = next(unpacked.glob("boot/vmlinuz-*"))
    version = kernel.name.removeprefix("vmlinuz-")
    subprocess.run(["depmod", "-b", unpacked, version], check=True)
    files = []
    for module in modules:
        command = ["modprobe", "-d", unpacked, "-S", version, "--show-depends", module]
        shown = subprocess.run(command, capture_output=True, text=True).stdout
        # Options may follow.
        files += [Path(path) for path in re.findall(r"^insmod (.+?\.ko(?:\.xz)?)\s", shown, re.MULTILINE)]
    return kernel, list(dict.fromkeys(files))


def make_root(work, init, programs, modules):
    """With the script `init` of this directory, and programs by the names that they get."""
    root = work / "root"
    for directory in ["bin", "dev", "proc", "sys", "mnt", "tmp", "modules"]:
        (root / directory).mkdir(parents=True)
    for name, program in programs.items():
        program = shutil.which(program)
        shutil.copy(program, root / "bin" / name)
        # Of a static program it says nothing, and fails.
        linked = subprocess.run(["ldd", program], capture_output=True, text=True).stdout
        for library in re.findall(r"(/\S+) \(0x", linked):
            # The loader is asked for by its path, and finds the others in /lib.
            inside = root / library[1:] if "/ld-" in library else root / "lib" / Path(library).name
            inside.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, inside)
    for nth, module in enumerate(modules):
        plain = root / f"modules/{nth:02}-{module.name.removesuffix('.xz')}"
        if module.suffix == ".xz":
            plain.write_bytes(subprocess.check_output(["xz", "-dc", module]))
        else:
            shutil.copy(module, plain)
    shutil.copy(HERE / init, root / "init")
    shutil.copy(HERE / "boot", root / "boot")
    return root


def make_initramfs(work, init, programs, modules):
    root = make_root(work, init, programs, modules)
    image = work / "initramfs"
    pack = f"find . | cpio -o -H newc --quiet | gzip -1 > {shlex.quote(str(image))}"
    subprocess.run(pack, shell=True, cwd=root, check=True)
    return image


class Cluster(launcher.Cluster):
    """A cluster that also serves NBD over TCP, on `port`."""

    def __init__(self, work, nodes=1):
        super().__init__(Harness(work), str(CSNAP))
        self.nodes = nodes

    def __enter__(self):
        try:
            self.port = re.search(r"nbd://127.0.0.1:(\d+)", self.up(self.nodes, "--nbd", "127.0.0.1:0"))[1]
        except BaseException:
            self.down()
            raise
        return self

    def __exit__(self, *_):
        self.down()

    def ask(self, *words):
        return self.must("--json", *words)

    def kill(self, who):
        pid = None
        while not pid:  # another one may be on its way
            status = self.status()
            pid = status["nodes"][0]["export_pid"] if who == "exporter" else status["server"]["pid"]
        os.kill(pid, signal.SIGKILL)


def qemu():
    """The command, and its environment."""
    unpacked = os.environ.get("CSNAP_QEMU")
    if not unpacked:
        return ["qemu-system-x86_64"], None
    shares = [word for share in ["qemu", "seabios"] for word in ("-L", f"{unpacked}/usr/share/{share}")]
    libraries = f"{unpacked}/usr/lib/x86_64-linux-gnu"
    return [f"{unpacked}/usr/bin/qemu-system-x86_64", *shares], {**os.environ, "LD_LIBRARY_PATH": libraries}


class Guest:
    """Says what it finds out on its first serial port, and what it wants and its verdict on the second. `options` name a netdev n0."""

    def __init__(self, work, number, kernel, image, arguments, options, descriptors=(), counted=False):
        self.console, self.verdict = work / f"console{number}", work / f"verdict{number}"
        self.verdict.touch()
        command, environment = qemu()
        # QEMU 7.2 spoils a register in cmpxchg16b, which kernels use where it is there.
        processor = ["-M", "q35", "-accel", "tcg,thread=multi", "-cpu", "max,cx16=off"]
        tsc = "unstable"
        if counted:
            # One old processor, whose clock advances by 1 ns for each instruction: a busy host makes no timeout expire in the guest.
            processor, tsc = ["-M", "q35", "-accel", "tcg", "-icount", "shift=0", "-cpu", "Nehalem,cx16=off"], "reliable"
        self.process = subprocess.Popen(
            command + processor + options
            + ["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-kernel", kernel, "-initrd", image]
            + ["-append", f"console=ttyS0 loglevel=4 panic=-1 tsc={tsc} mitigations=off {arguments}"]
            + ["-serial", f"file:{self.console}", "-serial", f"file:{self.verdict}"]
            + ["-device", f"virtio-net-pci,netdev=n0,romfile=,mac=52:54:00:00:00:{number:02x}"],
            stderr=subprocess.DEVNULL, env=environment, pass_fds=descriptors,
        )

    def runs(self):
        return self.process.poll() is None

    def said(self):
        return self.verdict.read_text()

    def end(self):
        """Prints what it found out; whether it passed."""
        self.process.kill()
        self.process.wait()
        console, passed = self.console.read_text(errors="replace"), "PASS" in self.said()
        print(*[line for line in console.splitlines() if line.startswith("guest:")], sep="\n")
        if not passed:
            print(console[-4000:])
        return passed
