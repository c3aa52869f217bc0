"""The page cache of the disks that are measured: kept where it is, whatever else the machine does with its memory."""
import ctypes
import errno
import os

PROT_READ, MAP_SHARED, MLOCK_ONFAULT, MADV_RANDOM, MADV_POPULATE_READ = 0x1, 0x01, 0x1, 1, 22

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
_libc.mlock2.argtypes = _libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


def keep(path):
    """Reads what of the file's data is not in memory, and locks all of it there until this process ends.

    Hosts of virtual machines have daemons that take page cache back all the time: a disk of which half is gone by the time
    that it is measured says how quick that daemon was.
    """
    with open(path, "rb") as file:
        # One mapping a file: a layer may have more runs of data than a process may have mappings.
        size = os.fstat(file.fileno()).st_size
        at = _libc.mmap(None, size, PROT_READ, MAP_SHARED, file.fileno(), 0)
        failed = (at in (None, ctypes.c_void_p(-1).value)
                  or _libc.mlock2(at, size, MLOCK_ONFAULT) or _libc.madvise(at, size, MADV_RANDOM)
                  or any(_libc.madvise(at + start, end - start, MADV_POPULATE_READ) for start, end in data_of(file.fileno())))
        if failed:
            raise SystemExit(f"cannot lock {path} in memory: {os.strerror(ctypes.get_errno())}")


def data_of(file):
    """Where the file is no hole."""
    end = 0
    while True:
        try:
            start = os.lseek(file, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(file, start, os.SEEK_HOLE)
        yield start, end
