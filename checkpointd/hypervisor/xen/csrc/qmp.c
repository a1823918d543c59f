#include "strict.h"
#include "qmp.h"

#include <errno.h>
#include <poll.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "clock.h"
#include "libs.h"

#define CONNECT_RETRY 1000 /* us; between connection attempts while the listen queue is full */
#define FIRST_ID 100 /* above the IDs of a checkpoint: QEMU may send the reply for a dead client to the next one */

void xen_qmp_close(struct xen_qmp *q)
{
    if (q->fd >= 0)
        close(q->fd);
    q->fd = -1;
    q->from = q->to = 0;
}

int xen_qmp_connect(struct xen_qmp *q, const char *path, int64_t deadline)
{
    struct sockaddr_un address = { .sun_family = AF_UNIX };
    int64_t id;
    int rc;

    if (strlen(path) >= sizeof address.sun_path)
        return -ENAMETOOLONG;
    strcpy(address.sun_path, path);
    q->id = FIRST_ID;
    q->from = q->to = 0;
    q->fd = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (q->fd < 0)
        return -errno;
    while (connect(q->fd, (struct sockaddr *)&address, sizeof address) < 0) {
        rc = -errno;
        if (rc == -EAGAIN && ck_now_ns() < deadline) { /* the listen queue is full */
            usleep(CONNECT_RETRY);
            continue;
        }
        xen_qmp_close(q);
        return rc == -EAGAIN ? -ETIMEDOUT : rc;
    }
    /* This must be the first command. The greeting that precedes its reply has no ID, and is skipped. */
    id = xen_qmp_send(q, "qmp_capabilities", NULL, -1);
    return id < 0 ? (int)id : 0;
}

int64_t xen_qmp_send(struct xen_qmp *q, const char *command, const char *arguments, int fd)
{
    char text[512];
    union { struct cmsghdr header; char reserved[CMSG_SPACE(sizeof(int))]; } control = { 0 };
    struct iovec body = { .iov_base = text };
    struct msghdr message = { .msg_iov = &body, .msg_iovlen = 1 };
    int length = snprintf(text, sizeof text, "{\"execute\":\"%s\",%s%s%s\"id\":%llu}", command,
                          arguments ? "\"arguments\":" : "", arguments ? arguments : "", arguments ? "," : "",
                          (unsigned long long)++q->id);
    ssize_t sent;

    if (q->fd < 0)
        return -ECONNRESET;
    if (length >= (int)sizeof text)
        return -EMSGSIZE;
    body.iov_len = (size_t)length;
    if (fd >= 0) {
        message.msg_control = &control;
        message.msg_controllen = sizeof control;
        control.header = (struct cmsghdr){
            .cmsg_len = CMSG_LEN(sizeof fd), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS,
        };
        memcpy(CMSG_DATA(&control.header), &fd, sizeof fd);
    }
    do
        sent = sendmsg(q->fd, &message, MSG_NOSIGNAL);
    while (sent < 0 && errno == EINTR);
    if (sent < 0)
        return errno == EAGAIN ? -ETIMEDOUT : errno == EPIPE ? -ECONNRESET : -errno;
    return sent == length ? (int64_t)q->id : -EIO; /* the socket buffer holds thousands of commands */
}

/* Find the value of `name` at the top level of a JSON object. NULL: it is not there. */
static const char *value_of(const char *object, const char *name)
{
    size_t length = strlen(name);
    int depth = 0;

    for (const char *at = object; *at; at++) {
        const char *text = at + 1;

        depth += (*at == '{' || *at == '[') - (*at == '}' || *at == ']');
        if (*at != '"')
            continue;
        for (at++; *at != '"'; at++) {
            at += *at == '\\' && at[1] != '\0';
            if (*at == '\0')
                return NULL;
        }
        if (depth == 1 && at[1] == ':' && (size_t)(at - text) == length && memcmp(text, name, length) == 0)
            return at + 2;
    }
    return NULL;
}

/* Return the next line, waiting if necessary. It is valid until the next call. `*expired` is set by the first read
 * after the deadline, and prevents further reads: a guest can cause an endless series of events. */
static int next_line(struct xen_qmp *q, int64_t deadline, bool *expired, const char **line)
{
    struct pollfd ready = { .fd = q->fd, .events = POLLIN };

    for (;;) {
        char *begin = q->lines + q->from, *end = memchr(begin, '\n', q->to - q->from);
        int64_t left = deadline - ck_now_ns();
        ssize_t n;

        if (end) {
            *end = '\0';
            *line = begin;
            q->from = (uint32_t)(end + 1 - q->lines);
            return 0;
        }
        if (*expired)
            return -ETIMEDOUT;
        *expired = left <= 0;
        memmove(q->lines, begin, q->to - q->from);
        q->to -= q->from;
        q->from = 0;
        if (q->to == sizeof q->lines)
            q->to = 0; /* longer than any expected reply: drop it; its remainder is no object, and is skipped */
        n = recv(q->fd, q->lines + q->to, sizeof q->lines - q->to, 0);
        if (n > 0) {
            q->to += (uint32_t)n;
            continue;
        }
        if (n == 0 || (errno != EAGAIN && errno != EINTR))
            return -ECONNRESET;
        if (!*expired)
            poll(&ready, 1, (int)(left / 1000000 + 1));
    }
}

int xen_qmp_wait(struct xen_qmp *q, int64_t id, int64_t deadline, const char **answer)
{
    const char *line, *number, *error;
    bool expired = false;

    if (q->fd < 0)
        return -ECONNRESET;
    for (;;) {
        int rc = next_line(q, deadline, &expired, &line);

        if (rc)
            return rc;
        number = value_of(line, "id");
        if (!number || strtoll(number, NULL, 10) != id)
            continue; /* an event, or the reply to an abandoned command */
        if ((uint64_t)id == q->id)
            q->id = 0;
        if (answer)
            *answer = line;
        error = value_of(line, "error");
        if (!error)
            return 0;
        error = value_of(error, "desc");
        error = error ? error + strspn(error, " \"") : "";
        xen_libs_set_error("device model error: %.*s", (int)strcspn(error, "\""), error);
        return -EREMOTEIO;
    }
}

int xen_qmp_execute(struct xen_qmp *q, const char *command, const char *arguments, int fd, int64_t deadline,
                    const char **answer)
{
    int64_t id = xen_qmp_send(q, command, arguments, fd);

    return id < 0 ? (int)id : xen_qmp_wait(q, id, deadline, answer);
}
