/* The `sync` of jobs and logins. It has the grid's mounts store the user's changes, and then runs the system's own `sync`.
 *
 * The kernel does not pass sync(2) and syncfs(2) on to these mounts, and sync(2) cannot fail. So this program asks by an
 * ioctl (`xtreemfs/client/mount_sync.py`). `sync FILE` is an fsync, which needs no help. The options are those of
 * coreutils. They are only read here: the system's program gets them all, and reports the wrong ones.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/wait.h>
#include <unistd.h>

#define SYNC_MOUNT _IO('X', 2)
#define NODES_OWN "/run/xos/"

struct mount {
    dev_t device;
    char *place;
    int is_whole; /* not a bind mount of a folder */
    int is_done;
    int error;
};

static struct mount *mounts;
static size_t mount_count;

static int failed(const char *path, int error)
{
    const char *why = error == ENOTTY ? "the node's mount is being upgraded; try again" : strerror(error);
    fprintf(stderr, "sync: error syncing '%s': %s\n", path, why);
    return 1;
}

/* The kernel writes blanks and backslashes as octal escapes. */
static void unescape(char *name)
{
    char *to = name;
    for (unsigned code; *name; to++) {
        int is_escape = *name == '\\' && strnlen(name, 4) == 4 && sscanf(name + 1, "%3o", &code) == 1;
        *to = is_escape ? (char)code : *name;
        name += is_escape ? 4 : 1;
    }
    *to = 0;
}

static int read_mounts(void)
{
    FILE *list = fopen("/proc/self/mountinfo", "re");
    char *line = NULL, *place, root[3];
    size_t size = 0;
    unsigned high, low;
    if (!list)
        return failed("/proc/self/mountinfo", errno);
    while (getline(&line, &size, list) > 0) {
        if (!strstr(line, " - fuse.xtreemfs ") || sscanf(line, "%*s %*s %u:%u %*s %ms", &high, &low, &place) != 3)
            continue;
        int is_whole = sscanf(line, "%*s %*s %*s %2s", root) == 1 && !strcmp(root, "/");
        if (!(mounts = realloc(mounts, (mount_count + 1) * sizeof *mounts)))
            exit(failed(place, ENOMEM));
        unescape(place);
        mounts[mount_count++] = (struct mount){makedev(high, low), place, is_whole, 0, 0};
    }
    fclose(list);
    return 0;
}

/* Sync the file system that `path` is in, unless it is not the grid's or has been synced. Return -1 if `path` cannot be opened. */
static int sync_mount(const char *path)
{
    struct stat found;
    int is_due = 0, fd = open(path, O_RDONLY | O_NONBLOCK | O_SYNC | O_NOCTTY); /* O_SYNC admits guests to the folder of volumes */
    if (fd < 0 && errno == EACCES && (fd = open(path, O_WRONLY | O_NONBLOCK | O_NOCTTY)) < 0)
        errno = EACCES;
    if (fd < 0 || fstat(fd, &found))
        return -1;
    for (size_t at = 0; at < mount_count && (S_ISDIR(found.st_mode) || S_ISREG(found.st_mode)); at++)
        if (mounts[at].device == found.st_dev && !mounts[at].is_done)
            is_due = mounts[at].is_done = 1;
    int code = is_due && ioctl(fd, SYNC_MOUNT) ? failed(path, errno) : 0;
    close(fd);
    return code;
}

/* Tell whether a mount is none of the caller's business. A bind mount that refuses the caller may be the home of a user whose login
 * has expired, with unsent changes. */
static int is_out_of_reach(const struct mount *mount)
{
    int fd = open(mount->place, O_PATH);
    if (fd < 0)
        return errno == EACCES || errno == ENOENT;
    close(fd);
    return mount->is_whole && access(mount->place, X_OK) && errno == EACCES;
}

/* A file system may be mounted in several places, of which one is enough. */
static int sync_all(void)
{
    int code = 0;
    for (struct mount *mount = mounts; mount < mounts + mount_count; mount++) {
        int result = mount->is_done ? 0 : sync_mount(mount->place), error = errno;
        if (result < 0 && !is_out_of_reach(mount))
            mount->error = error;
        code |= result > 0;
    }
    for (struct mount *mount = mounts; mount < mounts + mount_count; mount++)
        if (mount->error && !mount->is_done)
            code = failed(mount->place, mount->error);
    return code;
}

static int sync_volumes(int argc, char **argv)
{
    static const struct option known[] = {{"data", 0, NULL, 'd'}, {"file-system", 0, NULL, 'f'}, {0}};
    char **words = calloc(argc + 1, sizeof *words); /* getopt_long reorders them */
    int is_whole = 0, code;
    if (!words)
        return failed("/", ENOMEM);
    memcpy(words, argv, argc * sizeof *words);
    opterr = 0;
    for (int option; (option = getopt_long(argc, words, "df", known, NULL)) != -1; is_whole = 1)
        if (option != 'f')
            return 0;
    if (optind < argc && !is_whole)
        return 0;
    code = read_mounts();
    if (optind == argc)
        return code | sync_all();
    for (int at = optind; at < argc; at++)
        code |= sync_mount(words[at]) > 0; /* the system's program reports a file that cannot be opened */
    return code;
}

/* Become the next `sync` on the PATH. An image may have none. */
static _Noreturn void become_next(int argc, char **argv)
{
    char path[PATH_MAX], *folders;
    struct stat own = {0}, found;
    if (asprintf(&folders, "%s:/usr/bin:/bin", getenv("PATH") ? getenv("PATH") : "") < 0)
        exit(failed("/", ENOMEM));
    stat("/proc/self/exe", &own);
    argv[0] = "sync";
    for (char *folder = strtok(folders, ":"); folder; folder = strtok(NULL, ":")) {
        if (!strncmp(folder, NODES_OWN, strlen(NODES_OWN)) || snprintf(path, sizeof path, "%s/sync", folder) >= PATH_MAX)
            continue;
        if (!stat(path, &found) && (found.st_dev != own.st_dev || found.st_ino != own.st_ino))
            execv(path, argv);
    }
    if (argc > 1) {
        fputs("sync: this job's software has no `sync`, so only `sync` without arguments works\n", stderr);
        exit(1);
    }
    sync();
    exit(0);
}

int main(int argc, char **argv)
{
    if (!sync_volumes(argc, argv))
        become_next(argc, argv);
    pid_t child = fork();
    if (!child)
        become_next(argc, argv);
    if (child > 0)
        waitpid(child, NULL, 0);
    return 1;
}
