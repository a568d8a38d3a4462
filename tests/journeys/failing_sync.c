// A preload library in which fdatasync fails while the file that BROKEN_DISK_FILE names exists.

#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    if (access(getenv("BROKEN_DISK_FILE"), F_OK) == 0) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fdatasync, fd);
}
