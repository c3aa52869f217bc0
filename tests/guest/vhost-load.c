// The load of tests/guest/vhost. `vhost-load N` keeps 32 requests in flight on the Nth 8 MiB of /dev/vda, and verifies each read.
// It creates /tmp/progressN whenever all 32 slots have been answered again, so one lost request ends the progress.
// Once /tmp/stop exists, it prints what its part of the disk must contain.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { DEPTH = 32, BLOCKS = 2048, BYTES = 4096, WORDS = BYTES / 8 };

// Only the device writes to `seen`, so after a migration a page that the dirty log has missed is stale.
static _Alignas(BYTES) uint64_t seen[BLOCKS][WORDS], written[BLOCKS][WORDS];
static uint64_t seen_stamp[BLOCKS], stamp;
static int disk, part;

static void verify(int block, const char *when) {
    for (int word = 0; word < WORDS; word++)
        if (seen[block][word] != seen_stamp[block] * (word + 1))
            errx(1, "WRONG: part %d, block %d, word %d is %lu %s; the stamp is %lu", part, block, word, seen[block][word], when,
                 seen_stamp[block]);
}

// Each slot has blocks of its own.
static struct iocb next_request(int slot) {
    int block = random() % (BLOCKS / DEPTH) * DEPTH + slot, is_write = random() % 2;
    if (random() % 256 == 0)
        return (struct iocb){.aio_fildes = disk, .aio_data = block, .aio_lio_opcode = IOCB_CMD_FDSYNC};
    if (is_write) {
        stamp++;
        for (int word = 0; word < WORDS; word++)
            written[block][word] = stamp * (word + 1);
    } else {
        verify(block, "in memory");
        seen_stamp[block] = written[block][0];
    }
    return (struct iocb){
        .aio_fildes = disk,
        .aio_data = block,
        .aio_lio_opcode = is_write ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD,
        .aio_buf = (uintptr_t)(is_write ? written : seen)[block],
        .aio_nbytes = BYTES,
        .aio_offset = (part * BLOCKS + block) * BYTES,
    };
}

int main(int count, char **arguments) {
    aio_context_t context = 0;
    struct iocb slots[DEPTH], *batch[DEPTH];
    struct io_event events[DEPTH];
    char progress[32];
    if (count != 2 || (disk = open("/dev/vda", O_RDWR | O_DIRECT)) < 0 || syscall(SYS_io_setup, DEPTH, &context))
        err(1, "WRONG: cannot start");
    part = atoi(arguments[1]);
    stamp = (uint64_t)part << 40;
    snprintf(progress, sizeof progress, "/tmp/progress%d", part);

    for (uint32_t busy = 0, answered = 0, stops = 0; busy || !stops;) {
        long ready = 0;
        for (int slot = 0; slot < DEPTH && !stops; slot++)
            if (!(busy >> slot & 1)) {
                slots[slot] = next_request(slot);
                batch[ready++] = &slots[slot];
                busy |= 1u << slot;
            }
        if (syscall(SYS_io_submit, context, ready, batch) != ready)
            err(1, "WRONG: cannot submit");
        long done = syscall(SYS_io_getevents, context, 1L, (long)DEPTH, events, NULL);
        for (int nth = 0; nth < done; nth++) {
            int block = events[nth].data, slot = block % DEPTH;
            if ((uint64_t)events[nth].res != slots[slot].aio_nbytes)
                errx(1, "WRONG: request of kind %d: %s", slots[slot].aio_lio_opcode, strerror(-events[nth].res));
            if (slots[slot].aio_lio_opcode == IOCB_CMD_PREAD)
                verify(block, "on the disk");
            busy &= ~(1u << slot);
            answered |= 1u << slot;
        }
        if (answered == UINT32_MAX) {
            answered = 0;
            close(creat(progress, 0600));
            stops = access("/tmp/stop", F_OK) == 0;
        }
    }
    for (int block = 0; block < BLOCKS; block++)
        verify(block, "in memory");
    return fwrite(written, sizeof written, 1, stdout) != 1;
}
