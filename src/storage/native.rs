//! Defines and calls C functions. This file has the crate's `unsafe` code, and nothing else.
#![allow(unsafe_code)] // defines and calls C symbols

/// Replaces libc's `sync_file_range`, which only sled calls, with a function that does nothing.
///
/// sled 0.34.7 calls it after every write. It waits for the disk, but flushes neither the file's metadata nor the
/// drive's cache, so the outbox has to call `fdatasync` anyway. Without this replacement, each commit waits for the
/// disk twice. `docs/decisions/sled.md` has the figures.
// SAFETY: the name and signature match libc's definition. The linker prefers this one, with glibc and with musl.
#[unsafe(no_mangle)]
pub extern "C" fn sync_file_range(
    _fd: libc::c_int,
    _offset: libc::off64_t,
    _nbytes: libc::off64_t,
    _flags: libc::c_uint,
) -> libc::c_int {
    0
}

/// Makes glibc's allocator return large blocks to the kernel, and share its heaps between threads (mallopt(3)). Call
/// it before the process starts threads. Does nothing with musl.
///
/// Each segment's database has 6 MB of zeroed tables, of which sled touches a few pages. By default, glibc serves such
/// blocks from its heaps once the first one was freed, and then has to write all the zeros.
pub fn tune_allocator() {
    // SAFETY: the function accepts any numbers and accesses no memory of ours.
    #[cfg(target_env = "gnu")]
    unsafe {
        // The size of sled's write buffers. Our own buffers are smaller, and so stay cheap.
        libc::mallopt(libc::M_MMAP_THRESHOLD, 512 << 10);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Returns the unused pages of glibc's heaps to the kernel (malloc_trim(3)). Does nothing with musl.
pub fn release_free_memory() {
    // SAFETY: the function is thread-safe, and changes no allocated memory.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Sets the user and group with which the calling thread uses files, and returns the earlier ones (setfsuid(2)).
pub(super) fn set_file_user(uid: u32, gid: u32) -> (u32, u32) {
    // SAFETY: both functions accept any number and access no memory.
    unsafe { (libc::setfsuid(uid).cast_unsigned(), libc::setfsgid(gid).cast_unsigned()) }
}

/// Sets the supplementary groups of the whole process.
pub(super) fn set_groups(groups: &[u32]) -> std::io::Result<()> {
    // SAFETY: the pointer and the length describe one slice, which the function only reads.
    match unsafe { libc::setgroups(groups.len(), groups.as_ptr()) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

#[cfg(test)]
/// Injects failures into this process's file system calls. The test binary overrides the C functions that the standard
/// library and sled call. Unless a fault is armed, they forward to the kernel.
pub mod faults {
    use std::collections::BTreeMap;
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

    use parking_lot::Mutex;

    /// Number of file system calls until one fails; 0 if no fault is armed.
    static LEFT: AtomicU64 = AtomicU64::new(0);
    static ERRNO: AtomicI32 = AtomicI32::new(0);
    static FAILED: Mutex<Option<&'static str>> = Mutex::new(None);

    /// Makes the `n`-th call from now fail with `errno`.
    pub fn arm(n: u64, errno: i32) {
        ERRNO.store(errno, Ordering::Release);
        LEFT.store(n, Ordering::Release);
    }

    /// Disarms the fault and returns the name of the call that failed, if any.
    pub fn disarm() -> Option<&'static str> {
        LEFT.store(0, Ordering::Release);
        FAILED.lock().take()
    }

    /// Inode of the file whose `fdatasync` fails, as on a failing disk; 0 for none.
    pub static REFUSED_INODE: AtomicU64 = AtomicU64::new(0);

    fn is_refused(fd: i32) -> bool {
        let inode = REFUSED_INODE.load(Ordering::Acquire);
        inode != 0 && has_inode(fd, inode)
    }

    type Observer = Box<dyn Fn(&str) + Send + Sync>;
    static OBSERVER: OnceLock<Observer> = OnceLock::new();

    /// Runs `observer` before each call that can be made to fail, with the call's name. It must not write files.
    pub fn observe(observer: impl Fn(&str) + Send + Sync + 'static) {
        assert!(OBSERVER.set(Box::new(observer)).is_ok(), "a process has only one observer");
    }

    fn fails(call: &'static str) -> bool {
        if let Some(observer) = OBSERVER.get() {
            observer(call);
        }
        let left = LEFT.try_update(Ordering::AcqRel, Ordering::Acquire, |left| left.checked_sub(1));
        if left != Ok(1) {
            return false;
        }
        *FAILED.lock() = Some(call);
        // SAFETY: errno is thread-local.
        unsafe { *libc::__errno_location() = ERRNO.load(Ordering::Acquire) };
        true
    }

    /// Returns whether `fd` is a regular file, as opposed to a pipe or the runtime's wake-up fd.
    fn is_file(fd: i32) -> bool {
        // SAFETY: the caller keeps the fd open.
        let file = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
        rustix::fs::fstat(file).is_ok_and(|s| rustix::fs::FileType::from_raw_mode(s.st_mode).is_file())
    }

    static SKIPPED_SYNCS: OnceLock<String> = OnceLock::new();

    /// Simulates a missing-sync bug by skipping all future syncs of sled's data files (`"events"`) or of all other
    /// files (`"notes"`).
    pub fn skip_syncs(what: &str) {
        SKIPPED_SYNCS.set(what.to_owned()).unwrap();
    }

    fn is_sync_skipped(fd: i32) -> bool {
        SKIPPED_SYNCS.get().is_some_and(|what| {
            let path = std::fs::read_link(format!("/proc/self/fd/{fd}")).unwrap_or_default();
            match what.as_str() {
                "events" => path.ends_with("db"),
                "notes" => path.is_file() && !path.ends_with("db"),
                _ => false,
            }
        })
    }

    /// The file page whose reads fail in tests, as inode and offset. An inode of 0 disables the fault.
    static UNREADABLE: [AtomicU64; 2] = [AtomicU64::new(0), AtomicU64::new(0)];
    const PAGE_BYTES: u64 = 4096;

    /// Makes reads of one page of the file `inode` fail with `EIO`. Replaces any earlier unreadable page.
    pub fn make_unreadable(inode: u64, at: u64) {
        UNREADABLE[1].store(at, Ordering::Release);
        UNREADABLE[0].store(inode, Ordering::Release);
    }

    fn has_inode(fd: i32, inode: u64) -> bool {
        // SAFETY: the caller keeps the fd open.
        let file = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
        rustix::fs::fstat(file).is_ok_and(|s| s.st_ino == inode)
    }

    /// Returns how many of the `len` bytes at offset `at` precede the unreadable page.
    fn readable(fd: i32, at: u64, len: usize) -> usize {
        let [inode, page] = [0, 1].map(|i: usize| UNREADABLE[i].load(Ordering::Acquire));
        if inode == 0 || at >= page + PAGE_BYTES || !has_inode(fd, inode) {
            return len;
        }
        len.min(usize::try_from(page.saturating_sub(at)).unwrap())
    }

    // SAFETY: the name and signature match libc's. The kernel receives the caller's buffer, or a prefix of it.
    #[unsafe(no_mangle)]
    extern "C" fn pread64(fd: i32, bytes: *mut u8, len: usize, at: i64) -> isize {
        let readable = readable(fd, at as u64, len);
        if readable == 0 && len > 0 {
            // SAFETY: errno is thread-local.
            unsafe { *libc::__errno_location() = libc::EIO };
            return -1;
        }
        let part = libc::iovec { iov_base: bytes.cast(), iov_len: readable };
        // SAFETY: as above. syscall(2) would pass `at` in the wrong registers on 32-bit ARM.
        unsafe { libc::preadv64(fd, &part, 1, at) }
    }

    // SAFETY: the name and signature match libc's, and the arguments are forwarded unchanged.
    #[unsafe(no_mangle)]
    extern "C" fn pwrite64(fd: i32, bytes: *const u8, len: usize, at: i64) -> isize {
        if fails("pwrite64") {
            return -1;
        }
        let part = libc::iovec { iov_base: bytes.cast_mut().cast(), iov_len: len };
        // SAFETY: as above.
        unsafe { libc::pwritev64(fd, &part, 1, at) }
    }

    /// The number of syncs of each watched file, by inode. Several tests may watch files at once.
    static WATCHED: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());

    /// Starts counting the syncs of the file `inode`.
    pub fn watch(inode: u64) {
        WATCHED.lock().insert(inode, 0);
    }

    /// Returns the number of syncs of the file `inode` since the call to [`watch`].
    pub fn syncs(inode: u64) -> u64 {
        WATCHED.lock()[&inode]
    }

    fn sync(call: &'static str, number: libc::c_long, fd: i32) -> i32 {
        if fd >= 0 && fails(call) {
            return -1;
        }
        for (inode, syncs) in WATCHED.lock().iter_mut() {
            if fd >= 0 && has_inode(fd, *inode) {
                *syncs += 1;
            }
        }
        if is_sync_skipped(fd) {
            return 0;
        }
        // SAFETY: the caller's argument is forwarded unchanged.
        unsafe { libc::syscall(number, fd) as i32 }
    }

    // SAFETY: the name and signature match libc's.
    #[unsafe(no_mangle)]
    extern "C" fn fsync(fd: i32) -> i32 {
        sync("fsync", libc::SYS_fsync, fd)
    }

    // SAFETY: as above.
    #[unsafe(no_mangle)]
    extern "C" fn fdatasync(fd: i32) -> i32 {
        // The kernel rejects the descriptor -1 and sets errno.
        sync("fdatasync", libc::SYS_fdatasync, if is_refused(fd) { -1 } else { fd })
    }

    macro_rules! faulted {
        ($($name:ident($($arg:ident: $type:ty),*) -> $answer:ty = $number:ident($($given:expr),*) if $counts:expr;)*) => {$(
            // SAFETY: the name and signature match libc's, and the arguments are forwarded unchanged.
            #[unsafe(no_mangle)]
            unsafe extern "C" fn $name($($arg: $type),*) -> $answer {
                if $counts && fails(stringify!($name)) {
                    return -1;
                }
                // SAFETY: as above.
                unsafe { libc::syscall(libc::$number, $($given),*) as $answer }
            }
        )*};
    }

    faulted! {
        write(fd: i32, bytes: *const libc::c_void, len: usize) -> isize = SYS_write(fd, bytes, len) if is_file(fd);
        ftruncate64(fd: i32, len: i64) -> i32 = SYS_ftruncate(fd, len) if true;
        open64(path: *const libc::c_char, flags: i32, mode: u32) -> i32 = SYS_openat(libc::AT_FDCWD, path, flags, mode)
            if flags & libc::O_CREAT != 0;
        mkdir(path: *const libc::c_char, mode: u32) -> i32 = SYS_mkdirat(libc::AT_FDCWD, path, mode) if true;
        rename(from: *const libc::c_char, to: *const libc::c_char) -> i32 = SYS_renameat2(libc::AT_FDCWD, from, libc::AT_FDCWD, to, 0) if true;
    }
}
