#define _GNU_SOURCE
#include "strict.h"
#include "redirect.h"

#include <errno.h>
#include <linux/bpf.h>
#include <linux/if_packet.h>
#include <linux/pkt_cls.h>
#include <stddef.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Instructions for bpf(2). A program starts with its struct __sk_buff in r1, and returns r0. A call takes its arguments
 * in r1 to r5, and clobbers them. */
#define SET(reg, value) {.code = BPF_ALU64 | BPF_MOV | BPF_K, .dst_reg = (reg), .imm = (int32_t)(value)}
#define LOAD(reg, field) \
    {.code = BPF_LDX | BPF_MEM | BPF_W, .dst_reg = (reg), .src_reg = BPF_REG_1, .off = offsetof(struct __sk_buff, field)}
#define STORE(field, reg) \
    {.code = BPF_STX | BPF_MEM | BPF_W, .dst_reg = BPF_REG_1, .src_reg = (reg), .off = offsetof(struct __sk_buff, field)}
#define SKIP_UNLESS(reg, value, count) \
    {.code = BPF_JMP | BPF_JNE | BPF_K, .dst_reg = (reg), .off = (count), .imm = (int32_t)(value)}
#define CALL(function) {.code = BPF_JMP | BPF_CALL, .imm = (function)}
#define RETURN {.code = BPF_JMP | BPF_EXIT}

#define TCX_INGRESS 46 /* BPF_TCX_INGRESS in <linux/bpf.h>, since Linux 6.6 */

#define LOAD_PROGRAM(program, log, log_size) load(program, sizeof(program) / sizeof *(program), log, log_size)

static int load(const struct bpf_insn *program, uint32_t length, char *log, uint32_t log_size)
{
    union bpf_attr attr;
    long fd;

    memset(&attr, 0, sizeof attr); /* fields unknown to an older kernel must be 0 */
    attr.prog_type = BPF_PROG_TYPE_SCHED_CLS;
    attr.insns = (uintptr_t)program;
    attr.insn_cnt = length;
    attr.license = (uintptr_t) "LGPL-2.1-or-later";
    memcpy(attr.prog_name, "checkpointd", sizeof "checkpointd");
    if (log) {
        attr.log_buf = (uintptr_t)log;
        attr.log_size = log_size;
        attr.log_level = 1;
    }
    fd = syscall(SYS_bpf, BPF_PROG_LOAD, &attr, sizeof attr);
    return fd < 0 ? -errno : (int)fd; /* the kernel closes it on exec */
}

int ck_redirect_to_tap(uint32_t tap, char *log, uint32_t log_size)
{
    const struct bpf_insn program[] = {
        LOAD(BPF_REG_2, mark),
        SKIP_UNLESS(BPF_REG_2, CK_REDIRECT_MARK, 4),
        /* A released frame. */
        SET(BPF_REG_2, 0),
        STORE(mark, BPF_REG_2),
        SET(BPF_REG_0, TC_ACT_UNSPEC), /* continue with the next filter */
        RETURN,
        /* A newly sent frame. */
        SET(BPF_REG_2, CK_REDIRECT_MARK), /* for ck_redirect_tap_egress */
        STORE(mark, BPF_REG_2),
        SET(BPF_REG_1, tap),
        SET(BPF_REG_2, 0), /* to the tap's egress */
        CALL(BPF_FUNC_redirect),
        RETURN,
    };

    return LOAD_PROGRAM(program, log, log_size);
}

int ck_redirect_pass(char *log, uint32_t log_size)
{
    const struct bpf_insn program[] = {
        SET(BPF_REG_2, 0),
        STORE(mark, BPF_REG_2),
        SET(BPF_REG_0, TC_ACT_UNSPEC),
        RETURN,
    };

    return LOAD_PROGRAM(program, log, log_size);
}

int ck_redirect_return(uint32_t guest, char *log, uint32_t log_size)
{
    const struct bpf_insn program[] = {
        SET(BPF_REG_2, CK_REDIRECT_MARK),
        STORE(mark, BPF_REG_2),
        SET(BPF_REG_1, guest),
        SET(BPF_REG_2, BPF_F_INGRESS), /* to the interface's ingress */
        CALL(BPF_FUNC_redirect),
        RETURN,
    };

    return LOAD_PROGRAM(program, log, log_size);
}

int ck_redirect_tap_egress(char *log, uint32_t log_size)
{
    const struct bpf_insn program[] = {
        LOAD(BPF_REG_2, mark),
        SKIP_UNLESS(BPF_REG_2, CK_REDIRECT_MARK, 2),
        SET(BPF_REG_0, TC_ACT_OK),
        RETURN,
        SET(BPF_REG_0, TC_ACT_STOLEN), /* dropped, and the sender gets no error */
        RETURN,
    };

    return LOAD_PROGRAM(program, log, log_size);
}

int ck_redirect_to_host(char *log, uint32_t log_size)
{
    const struct bpf_insn program[] = {
        LOAD(BPF_REG_2, pkt_type),
        SKIP_UNLESS(BPF_REG_2, PACKET_OTHERHOST, 2),
        SET(BPF_REG_2, PACKET_HOST),
        CALL(BPF_FUNC_skb_change_type),
        SET(BPF_REG_0, TC_ACT_OK),
        RETURN,
    };

    return LOAD_PROGRAM(program, log, log_size);
}

int ck_redirect_count_tcx(uint32_t guest)
{
    union bpf_attr attr;

    memset(&attr, 0, sizeof attr);
    attr.query.target_fd = guest; /* target_ifindex shares this field */
    attr.query.attach_type = TCX_INGRESS;
    if (syscall(SYS_bpf, BPF_PROG_QUERY, &attr, sizeof attr) == 0)
        return (int)attr.query.prog_cnt;
    return errno == ENOENT || errno == EINVAL ? 0 : -errno; /* none was ever attached, or the kernel has no tcx */
}
