/* The least that NAT keepalives can cost: only the system calls that send them and receive their responses.
 *
 *   cc -O2 -o floor loadtests/speed/keepalive_floor.c && ./floor
 *
 * As on the ordinary day, 3,000 datagrams per second go to 90,000 loopback addresses, twice a second and in slices.
 * A second socket returns each at once. Its time is not counted, and no process has to be woken.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <stdio.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { PHONES = 90000, SLICE = 30, SLICES_PER_TICK = 50, TICKS = 40, TICK_US = 500000, DATAGRAM_BYTES = 340 };

static struct sockaddr_in addresses[SLICE];
static struct mmsghdr messages[SLICE];
static struct iovec vectors[SLICE];
static char buffers[SLICE][DATAGRAM_BYTES];

/* Open a socket on all loopback addresses, whose reads give up after a second. */
static int open_socket(struct sockaddr_in *address) {
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    socklen_t size = sizeof *address;
    *address = (struct sockaddr_in){.sin_family = AF_INET};
    if (setsockopt(fd, SOL_SOCKET, SO_BINDTODEVICE, "lo", 2) || bind(fd, address, size) || getsockname(fd, address, &size) ||
        setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){.tv_sec = 1}, sizeof(struct timeval)))
        err(1, "socket");
    return fd;
}

int main(void) {
    struct sockaddr_in server, phone;
    int server_fd = open_socket(&server), phones_fd = open_socket(&phone), sent = 0;
    for (int i = 0; i < SLICE; i++) {
        vectors[i] = (struct iovec){buffers[i], DATAGRAM_BYTES};
        messages[i].msg_hdr = (struct msghdr){
            .msg_name = &addresses[i], .msg_namelen = sizeof *addresses, .msg_iov = &vectors[i], .msg_iovlen = 1};
    }
    clock_t used = 0;
    for (int slice = 0; slice < TICKS * SLICES_PER_TICK; slice++) {
        if (slice % SLICES_PER_TICK == 0) usleep(TICK_US);
        for (int i = 0; i < SLICE; i++) {
            phone.sin_addr.s_addr = htonl(0x7f010000 + sent++ % PHONES);
            addresses[i] = phone;
        }
        used -= clock();
        sendmmsg(server_fd, messages, SLICE, 0);
        used += clock();
        if (recvmmsg(phones_fd, messages, SLICE, 0, NULL) != SLICE) err(1, "a keepalive was lost");
        sendmmsg(phones_fd, messages, SLICE, 0);
        used -= clock();
        if (recvmmsg(server_fd, messages, SLICE, 0, NULL) != SLICE) err(1, "a response was lost");
        used += clock();
    }
    printf("%.1f microseconds per keepalive\n", 1e6 * used / CLOCKS_PER_SEC / sent);
}
