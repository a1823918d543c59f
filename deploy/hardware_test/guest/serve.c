/*
 * The network service and beacon of a lab guest. Both send counters, so that an outside observer can detect whether a
 * failover has rolled back visible state.
 *
 *   serve PORT BEACONS
 *
 * Service: replies to each line on a TCP connection with the next number, starting at 1.
 *
 * Beacon: sends BEACONS frames per second on each NIC, rotating through several protocols. Each frame contains "beacon"
 * and a 32-bit big-endian number that is unique for that NIC.
 *
 * Both counters are stored twice. If the copies differ, the guest prints CORRUPT on its console.
 */
#include <arpa/inet.h>
#include <linux/if_packet.h>
#include <net/if.h>
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

struct number {
    uint32_t value, inverse;
};

static struct number answers = {0, ~0u}, beacons = {0, ~0u};
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static uint32_t next_number(struct number *number) {
    pthread_mutex_lock(&lock);
    if (number->value != ~number->inverse) {
        printf("CORRUPT number: %u and %u\n", number->value, ~number->inverse);
        fflush(stdout);
    }
    uint32_t value = ++number->value;
    number->inverse = ~value;
    pthread_mutex_unlock(&lock);
    return value;
}

static void *answer(void *argument) {
    int connection = (int)(intptr_t)argument;
    char request;
    while (read(connection, &request, 1) == 1)
        if (request == '\n')
            dprintf(connection, "%u\n", next_number(&answers));
    close(connection);
    return NULL;
}

/* The bytes between the MAC addresses and "beacon". No host has to accept these frames, so they have no checksums. */
static const struct head {
    size_t length;
    const char *bytes;
} heads[] = {
#define HEAD(bytes) {sizeof(bytes) - 1, bytes}
    HEAD("\x88\xb5"),                 /* the experimental EtherType */
    HEAD("\x81\x00\x00\x05\x88\xb5"), /* the same in VLAN 5 */
    /* An ARP probe, without a sender address, so that no ARP cache is poisoned. "beacon" is the target MAC address, and
     * the number is the target IP address. */
    HEAD("\x08\x06\0\1\x08\0\6\4\0\1\0\0\0\0\0\0\0\0\0\0"),
    /* UDP over IPv4 to 255.255.255.255, port 9 */
    HEAD("\x08\0\x45\0\0\x26\0\0\0\0\1\x11\0\0\x0a\x4d\0\2\xff\xff\xff\xff\0\x09\0\x09\0\x12\0\0"),
    /* An IPv6 neighbour solicitation from :: to ff02::1. "beacon" and the number end the target address. */
    HEAD("\x86\xdd\x60\0\0\0\0\x18\x3a\xff\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\xff\2\0\0\0\0\0\0\0\0\0\0\0\0\0\1"
         "\x87\0\0\0\0\0\0\0\xfe\x80\0\0\0\0"),
};

static void send_beacon(int fd, const char *card, uint32_t number) {
    struct ifreq request = {0};
    struct sockaddr_ll to = {.sll_family = AF_PACKET, .sll_halen = 6};
    const struct head *head = &heads[number % (sizeof(heads) / sizeof(*heads))];
    unsigned char frame[128];
    size_t length = 12;
    strncpy(request.ifr_name, card, IFNAMSIZ - 1);
    if (ioctl(fd, SIOCGIFFLAGS, &request))
        return; /* no such NIC */
    if (!(request.ifr_flags & IFF_UP)) { /* it was hot-plugged */
        request.ifr_flags |= IFF_UP;
        ioctl(fd, SIOCSIFFLAGS, &request);
    }
    if (ioctl(fd, SIOCGIFHWADDR, &request))
        return;
    memset(frame, 0xff, 6);
    memcpy(frame + 6, request.ifr_hwaddr.sa_data, 6);
    memcpy(frame + length, head->bytes, head->length);
    length += head->length;
    memcpy(frame + length, "beacon", 6);
    number = htonl(number);
    memcpy(frame + length + 6, &number, 4);
    to.sll_ifindex = (int)if_nametoindex(card);
    sendto(fd, frame, length + 10, 0, (struct sockaddr *)&to, sizeof(to)); /* dropped while there is no backend */
}

static void *beacon(void *argument) {
    int fd = socket(AF_PACKET, SOCK_RAW, 0);
    if (fd < 0) {
        perror("serve: beacon");
        return argument;
    }
    for (;;) {
        uint32_t number = next_number(&beacons);
        send_beacon(fd, "eth0", number);
        send_beacon(fd, "eth1", number);
        usleep(1000000 / (useconds_t)(intptr_t)argument);
    }
}

static void start(void *(*body)(void *), void *argument) {
    pthread_t thread;
    if (pthread_create(&thread, NULL, body, argument)) {
        perror("serve: thread");
        exit(1);
    }
    pthread_detach(thread);
}

int main(int argc, char **argv) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(argc == 3 ? (uint16_t)atoi(argv[1]) : 0)};
    int listener = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
    signal(SIGPIPE, SIG_IGN);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof(yes));
    if (!address.sin_port || bind(listener, (struct sockaddr *)&address, sizeof(address)) || listen(listener, 8)) {
        perror("serve PORT BEACONS");
        return 1;
    }
    if (atoi(argv[2]) > 0)
        start(beacon, (void *)(intptr_t)atoi(argv[2]));
    for (;;) {
        int connection = accept(listener, NULL, NULL);
        if (connection >= 0)
            start(answer, (void *)(intptr_t)connection);
    }
}
