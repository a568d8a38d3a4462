// A preload library in which one sector of one file cannot be read.
//
// BAD_SECTOR_FILE names a symbolic link whose text is "DEVICE INODE OFFSET". As on a disk, a read stops before the
// sector, a read that starts in it fails with EIO, and a write of the whole sector heals it.

#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define SECTOR_BYTES 512

// Returns the offset of the bad sector in the file, or -1.
static long long bad_offset(int fd) {
    struct stat file;
    char text[80] = "";
    unsigned long long device, inode;
    long long offset;
    if (fstat(fd, &file) != 0 || !S_ISREG(file.st_mode)) return -1;
    if (readlink(getenv("BAD_SECTOR_FILE"), text, sizeof text - 1) < 0) return -1;
    if (sscanf(text, "%llu %llu %lld", &device, &inode, &offset) != 3) return -1;
    return file.st_dev == device && file.st_ino == inode ? offset : -1;
}

// Returns how many of `count` bytes can be read at `start`, which is -1 for the file's position.
static ssize_t readable(int fd, size_t count, long long start) {
    long long bad = bad_offset(fd);
    if (bad < 0 || count == 0) return count;
    if (start < 0) start = lseek(fd, 0, SEEK_CUR);
    if (start >= bad + SECTOR_BYTES || start + count <= bad) return count;
    if (start < bad) return bad - start;
    errno = EIO;
    return -1;
}

// A file that was cut before the sector gets another one when it grows.
static void heal(int fd, size_t count, long long start) {
    struct stat file;
    long long bad = bad_offset(fd);
    if (bad < 0 || fstat(fd, &file) != 0) return;
    if (start < 0) start = lseek(fd, 0, SEEK_CUR);
    long long end = file.st_size < bad + SECTOR_BYTES ? file.st_size : bad + SECTOR_BYTES;
    if (file.st_size <= bad || (start <= bad && start + count >= end)) unlink(getenv("BAD_SECTOR_FILE"));
}

ssize_t read(int fd, void *buffer, size_t count) {
    ssize_t allowed = readable(fd, count, -1);
    return allowed < 0 ? -1 : syscall(SYS_read, fd, buffer, allowed);
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t start) {
    ssize_t allowed = readable(fd, count, start);
    return allowed < 0 ? -1 : syscall(SYS_pread64, fd, buffer, allowed, start);
}

ssize_t write(int fd, const void *buffer, size_t count) {
    heal(fd, count, -1);
    return syscall(SYS_write, fd, buffer, count);
}

ssize_t pwrite64(int fd, const void *buffer, size_t count, off64_t start) {
    heal(fd, count, start);
    return syscall(SYS_pwrite64, fd, buffer, count, start);
}

ssize_t pread(int fd, void *buffer, size_t count, off_t start) { return pread64(fd, buffer, count, start); }

ssize_t pwrite(int fd, const void *buffer, size_t count, off_t start) { return pwrite64(fd, buffer, count, start); }
