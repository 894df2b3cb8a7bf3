/* LD_PRELOAD library that skips the preallocation of large files on a tmpfs with enough free space.
 *
 * A server preallocates all its tables, which a test hardly touches; a tmpfs would fill them with
 * zeros. posix_fallocate() works as usual for small files, on a disk, and when space is short.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/magic.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#define SMALL_BYTES (1L << 20)
#define SPARE_BYTES (1L << 30)

int posix_fallocate64(int fd, off64_t at, off64_t length)
{
    struct statfs room;
    struct stat file;

    if (length <= SMALL_BYTES || fstatfs(fd, &room) || fstat(fd, &file)
        || room.f_type != TMPFS_MAGIC
        || (off64_t)room.f_bavail * room.f_bsize - SPARE_BYTES < length) {
        int (*real)(int, off64_t, off64_t) = dlsym(RTLD_NEXT, "posix_fallocate64");
        return real(fd, at, length);
    }
    return file.st_size < at + length && ftruncate(fd, at + length) ? errno : 0;
}
