/*
 * Runs in the guest of settings.py, and does what busybox cannot.
 *
 * usage: nic_tool reply                      returns each test frame, with the name of the interface that received it
 *        nic_tool join INTERFACE ADDRESS     adds a multicast address
 *        nic_tool disable INTERFACE FEATURE  as `ethtool -K INTERFACE FEATURE off`
 */
#include <err.h>
#include <linux/ethtool.h>
#include <linux/sockios.h>
#include <net/if.h>
#include <netinet/ether.h>
#include <netinet/in.h>
#include <netpacket/packet.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#define KIND         0x88b5 /* the EtherType of a test frame */
#define MAX_FRAME    65536  /* bytes */
#define MAX_FEATURES 64     /* netdev_features_t has so many bits */
#define BLOCK_BITS   32

static void reply(int packets)
{
    static char frame[MAX_FRAME];

    for (;;) {
        struct sockaddr_ll sender;
        socklen_t size = sizeof sender;
        ssize_t length = recvfrom(packets, frame, sizeof frame, 0, (struct sockaddr *)&sender, &size);

        if (length < 0 || !if_indextoname(sender.sll_ifindex, frame)
            || sendto(packets, frame, length, 0, (struct sockaddr *)&sender, size) != length)
            err(1, "reply");
    }
}

static void control(int packets, const char *interface, unsigned long command, struct ifreq request)
{
    strncpy(request.ifr_name, interface, IFNAMSIZ - 1);
    if (ioctl(packets, command, &request) != 0)
        err(1, "%s", interface);
}

static void join(int packets, const char *interface, const char *address)
{
    struct ifreq request = { 0 };

    memcpy(request.ifr_hwaddr.sa_data, ether_aton(address), ETH_ALEN);
    control(packets, interface, SIOCADDMULTI, request);
}

static void disable(int packets, const char *interface, const char *feature)
{
    struct ethtool_gstrings *names = calloc(1, sizeof *names + MAX_FEATURES * ETH_GSTRING_LEN);
    struct ethtool_sfeatures *change = calloc(1, sizeof *change + MAX_FEATURES / BLOCK_BITS * sizeof *change->features);

    *names = (struct ethtool_gstrings){ .cmd = ETHTOOL_GSTRINGS, .string_set = ETH_SS_FEATURES };
    *change = (struct ethtool_sfeatures){ .cmd = ETHTOOL_SFEATURES, .size = MAX_FEATURES / BLOCK_BITS };
    control(packets, interface, SIOCETHTOOL, (struct ifreq){ .ifr_data = (void *)names });
    for (unsigned bit = 0; bit < names->len; bit++)
        if (strcmp((char *)names->data + bit * ETH_GSTRING_LEN, feature) == 0)
            change->features[bit / BLOCK_BITS].valid = 1u << bit % BLOCK_BITS;
    control(packets, interface, SIOCETHTOOL, (struct ifreq){ .ifr_data = (void *)change });
}

int main(int, char **arguments)
{
    int packets = socket(AF_PACKET, SOCK_DGRAM, htons(KIND));

    if (strcmp(arguments[1], "reply") == 0) {
        if (daemon(1, 1) < 0)
            err(1, "daemon");
        reply(packets);
    }
    (strcmp(arguments[1], "join") == 0 ? join : disable)(packets, arguments[2], arguments[3]);
}
