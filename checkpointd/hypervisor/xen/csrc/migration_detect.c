#include "strict.h"
#include "migration_detect.h"

#include <dirent.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define HELPER "/libxl-save-helper"
#define MAX_NEW_PIDS 4096 /* processes; probing more PIDs takes longer than reading the directory */

/* Read the start of a /proc file as a string. Returns its length; 0: it cannot be read. */
static size_t read_file(const char *path, char *text, size_t size)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t n = fd < 0 ? 0 : read(fd, text, size - 1);

    if (fd >= 0)
        close(fd);
    text[n > 0 ? n : 0] = '\0';
    return n > 0 ? (size_t)n : 0;
}

/* The PID that the kernel assigned last. 0: unknown. */
static long last_process(void)
{
    char text[128];
    const char *last;

    read_file("/proc/loadavg", text, sizeof text);
    last = strrchr(text, ' ');
    return last ? strtol(last, NULL, 10) : 0;
}

/* Does the process run libxl's helper? The kernel appends " (deleted)" after an upgrade of Xen's packages. */
static bool runs_helper(long pid)
{
    char path[32], target[PATH_MAX];
    const char *name;
    ssize_t n;

    snprintf(path, sizeof path, "/proc/%ld/exe", pid);
    n = readlink(path, target, sizeof target - 1);
    target[n > 0 ? n : 0] = '\0';
    name = strrchr(target, '/');
    return name && (strcmp(name, HELPER) == 0 || strcmp(name, HELPER " (deleted)") == 0);
}

/* Are all four UIDs of the process root or the caller's? The kernel escapes newlines in the process name. */
static bool is_trusted(long pid)
{
    char path[32], text[512];
    const char *line;
    unsigned uids[4];

    snprintf(path, sizeof path, "/proc/%ld/status", pid);
    read_file(path, text, sizeof text);
    line = strstr(text, "\nUid:");
    if (!line || sscanf(line, " Uid: %u %u %u %u", &uids[0], &uids[1], &uids[2], &uids[3]) != 4)
        return false;
    for (unsigned i = 0; i < 4; i++)
        if (uids[i] != 0 && uids[i] != geteuid())
            return false;
    return true;
}

static bool is_saver(long pid, uint32_t domid)
{
    char path[32], text[512], number[16];
    const char *word = text;
    size_t n;

    /* First: any user can choose these arguments, and can make a read of the command line block. */
    if (!runs_helper(pid) || !is_trusted(pid))
        return false;
    snprintf(path, sizeof path, "/proc/%ld/cmdline", pid);
    snprintf(number, sizeof number, "%u", domid);
    n = read_file(path, text, sizeof text);
    for (unsigned i = 0; word < text + n; i++, word += strlen(word) + 1) {
        if (i == 1 && strcmp(word, "--save-domain") != 0)
            return false;
        if (i == 4)
            return strcmp(word, number) == 0;
    }
    return false;
}

static bool scan_all(uint32_t domid)
{
    DIR *processes = opendir("/proc");
    struct dirent *entry;
    bool found = false;

    while (processes && !found && (entry = readdir(processes)) != NULL) {
        long pid = strtol(entry->d_name, NULL, 10);

        found = pid > 0 && is_saver(pid, domid);
    }
    if (processes)
        closedir(processes);
    return found;
}

bool xen_save_running(struct xen_save_scan *s, uint32_t domid)
{
    long last = last_process(), first = s->before;
    bool found = false;

    /* Recheck the processes that were new in the previous scan: they may not have called exec() yet. */
    s->before = s->last ? s->last : last;
    s->last = last;
    if (first == 0 || last < first || last - first > MAX_NEW_PIDS) /* the first scan, a PID wraparound, or too many */
        return scan_all(domid);
    for (long pid = first + 1; pid <= last && !found; pid++)
        found = is_saver(pid, domid);
    return found;
}
