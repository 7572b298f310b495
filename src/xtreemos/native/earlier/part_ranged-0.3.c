/* part.c for a node whose owner has set "part_addresses": the range is read from the part's tun device.
 * It is a program of its own, because checkpoints refer to `part` by its build ID, which must therefore stay the same. */
static unsigned first_address(void);
#define FIRST_ADDRESS first_address()
#include "part-0.3.c"

#include <net/if.h>
#include <sys/ioctl.h>

#ifndef NETWORK_MASK /* see part_wide.c */
#define NETWORK_MASK 0xFFFFFF00u
#endif

static unsigned first_address(void)
{
    struct ifreq device = {.ifr_name = "xg0"};
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (ioctl(fd, SIOCGIFADDR, &device))
        die(EXIT_TRY_LATER, "the job has no network of its own");
    close(fd);
    return (ntohl(((struct sockaddr_in *)&device.ifr_addr)->sin_addr.s_addr) & NETWORK_MASK) + 1;
}
