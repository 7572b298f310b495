/* A stand-in for NVIDIA's management library, with the calls that node/gpus/nvml.py makes. See gpus.py.
 *
 * The file CARDS has the driver's version in its first line, and then one card a line: UUID MINOR MEBIBYTES DISPLAY MODEL.
 * A card whose model contains "MIG" is in that mode.
 */
#include <stdio.h>
#include <string.h>

enum { SUCCESS = 0, INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3, DRIVER_NOT_LOADED = 9, CARDS_MAX = 16 };

struct card {
    char uuid[80], model[64];
    unsigned minor, mebibytes, display;
};

static struct card cards[CARDS_MAX];
static unsigned count;
static char version[32];

int nvmlInitWithFlags(unsigned flags) {
    (void)flags;
    FILE *file = fopen(CARDS, "r");
    if (!file)
        return DRIVER_NOT_LOADED;
    int has_version = fscanf(file, "%31s", version) == 1;
    for (count = 0; count < CARDS_MAX; count++) {
        struct card *one = &cards[count];
        if (fscanf(file, "%79s %u %u %u %63[^\n]", one->uuid, &one->minor, &one->mebibytes, &one->display, one->model) != 5)
            break;
    }
    fclose(file);
    return has_version ? SUCCESS : DRIVER_NOT_LOADED;
}

static int copy(char *to, unsigned size, const char *text) {
    snprintf(to, size, "%s", text);
    return SUCCESS;
}

static int give(unsigned *to, unsigned value) {
    *to = value;
    return SUCCESS;
}

int nvmlSystemGetDriverVersion(char *to, unsigned size) { return copy(to, size, version); }
int nvmlDeviceGetCount_v2(unsigned *to) { return give(to, count); }
int nvmlDeviceGetUUID(struct card *card, char *to, unsigned size) { return copy(to, size, card->uuid); }
int nvmlDeviceGetName(struct card *card, char *to, unsigned size) { return copy(to, size, card->model); }
int nvmlDeviceGetMinorNumber(struct card *card, unsigned *to) { return give(to, card->minor); }
int nvmlDeviceGetDisplayActive(struct card *card, unsigned *to) { return give(to, card->display); }

int nvmlDeviceGetHandleByIndex_v2(unsigned index, struct card **to) {
    if (index >= count)
        return INVALID_ARGUMENT;
    *to = &cards[index];
    return SUCCESS;
}

int nvmlDeviceGetMemoryInfo(struct card *card, unsigned long long total_free_used[3]) {
    total_free_used[0] = total_free_used[1] = (unsigned long long)card->mebibytes << 20;
    total_free_used[2] = 0;
    return SUCCESS;
}

int nvmlDeviceGetMigMode(struct card *card, unsigned *current, unsigned *pending) {
    *current = *pending = 1;
    return strstr(card->model, "MIG") ? SUCCESS : NOT_SUPPORTED;
}

int nvmlDeviceGetPciInfo_v3(struct card *card, void *to) {
    (void)card, (void)to;
    return NOT_SUPPORTED;
}
