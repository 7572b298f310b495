/* libxostunnel.so: preloaded into the sshd of a node, so that `ssh -L 8000:NODE:8000` leads to the user's job on NODE.
 *
 * sshd resolves the target of a forwarding itself, and has no setting for that. This getaddrinfo replaces the name of a node by the
 * address at which xosd relays to the caller's jobs there (node/services/own_ports.py). It grants nothing: the user could name that
 * address, too. sshd gives its sessions a new environment, so their programs have neither the library nor these names.
 *
 * $XOS_TUNNELS names a file of root's. Its first line has the first and the last port of the nodes' own daemons, and each further line
 * an address and a name. For those ports, and for ports below 1024, a name keeps meaning the machine.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <strings.h>

#define FIRST_PORT 1024

/* Write the address for a node's name and a port to `address`, which has room for 16 bytes. Return 0 if there is none. */
static int find_address(const char *name, long port, char *address)
{
    const char *path = getenv("XOS_TUNNELS");
    FILE *file = path && port >= FIRST_PORT ? fopen(path, "re") : NULL;
    if (!file) return 0;
    char node[256];
    long first, last;
    int is_found = 0;
    if (fscanf(file, "%ld %ld", &first, &last) == 2 && (port < first || port > last))
        while (!is_found && fscanf(file, "%15s %255s", address, node) == 2) is_found = !strcasecmp(node, name);
    fclose(file);
    return is_found;
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found)
{
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    char address[16];
    if (!real) return EAI_FAIL;
    int is_target = name && service && !(hints && hints->ai_flags & (AI_PASSIVE | AI_NUMERICHOST));
    return real(is_target && find_address(name, atol(service), address) ? address : name, service, hints, found);
}
