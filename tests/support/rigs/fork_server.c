/* The system calls of fork_server.py that Python does not provide. Each function returns -errno on failure. */
#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

int enter_namespace(int fd)
{
    return setns(fd, 0) ? -errno : 0;
}

/* Like fork(), but the new process is a child of the caller's parent. The caller must have only one thread. */
int fork_sibling(void)
{
    int *thread_id;
    void *robust_list;
    size_t length;

    if (prctl(PR_GET_TID_ADDRESS, &thread_id, 0L, 0L, 0L) || syscall(SYS_get_robust_list, 0, &robust_list, &length))
        return -errno;
    long pid = syscall(SYS_clone, (long)(CLONE_PARENT | SIGCHLD), 0L, 0L, 0L, 0L);
    if (pid == 0) {
        /* glibc's fork() does both. Mutexes and pthread_kill() depend on them. */
        *thread_id = (int)syscall(SYS_set_tid_address, thread_id);
        syscall(SYS_set_robust_list, robust_list, length);
    }
    return pid < 0 ? -errno : (int)pid;
}

/*
 * Set the contents of /proc/self/cmdline and /proc/self/environ: the first `split` bytes of `text`, and the rest.
 * `stat` holds the fields of /proc/self/stat, numbered as in proc(5). Unlike PR_SET_MM_ARG_START, PR_SET_MM_MAP needs
 * no privilege.
 */
int set_arguments(const char *text, int split, int size, const uint64_t *stat)
{
    char *copy = malloc(size + 1);

    if (!copy)
        return -ENOMEM;
    uint64_t start = (uintptr_t)memcpy(copy, text, size);
    struct prctl_mm_map map = {
        .start_code = stat[26], .end_code = stat[27], .start_stack = stat[28],
        .start_data = stat[45], .end_data = stat[46], .start_brk = stat[47], .brk = syscall(SYS_brk, 0L),
        .arg_start = start, .arg_end = start + split, .env_start = start + split, .env_end = start + size,
        .exe_fd = -1,
    };
    return prctl(PR_SET_MM, (long)PR_SET_MM_MAP, &map, sizeof map, 0L) ? -errno : 0;
}
