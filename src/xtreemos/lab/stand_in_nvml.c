/* A stand-in for NVIDIA's management library, with the calls that node/gpus/nvml.py makes. See gpus.py.
 *
 * The file CARDS has the driver's version in its first line, and then one card a line: UUID MINOR MEBIBYTES DISPLAY MODEL.
 * A card whose model contains "MIG" is in that mode.
 *
 * The file CARDS-use, which is read at each call, has one card a line: UUID PERCENT MEBIBYTES. A card without a line is unused.
 * A negative figure makes its call fail with that NVML error, such as -3 for "not supported". With -1 the call hangs.
 */
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { SUCCESS = 0, INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3, NOT_FOUND = 6, DRIVER_NOT_LOADED = 9, CARDS_MAX = 16, HANGS = -1 };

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

int nvmlDeviceGetHandleByUUID(const char *uuid, struct card **to) {
    for (unsigned index = 0; index < count; index++)
        if (!strcmp(cards[index].uuid, uuid))
            return nvmlDeviceGetHandleByIndex_v2(index, to);
    return NOT_FOUND;
}

enum figure { PERCENT, MEBIBYTES };

static int use_of(struct card *card, enum figure which) {
    char uuid[80];
    int figures[2], found = 0;
    FILE *file = fopen(CARDS "-use", "r");
    if (!file)
        return 0;
    while (fscanf(file, "%79s %d %d", uuid, &figures[PERCENT], &figures[MEBIBYTES]) == 3)
        if (!strcmp(uuid, card->uuid))
            found = figures[which];
    fclose(file);
    while (found == HANGS)
        pause();
    return found;
}

/* The percentages of the last sample period in which a kernel ran, and in which memory was read or written. The second is not the
 * share of the memory that is in use, so it differs from both other figures here. */
int nvmlDeviceGetUtilizationRates(struct card *card, unsigned gpu_memory[2]) {
    int percent = use_of(card, PERCENT);
    if (percent < 0)
        return -percent;
    gpu_memory[0] = percent;
    gpu_memory[1] = percent / 3;
    return SUCCESS;
}

int nvmlDeviceGetMemoryInfo(struct card *card, unsigned long long total_free_used[3]) {
    int used = use_of(card, MEBIBYTES);
    if (used < 0)
        return -used;
    total_free_used[0] = (unsigned long long)card->mebibytes << 20;
    total_free_used[2] = (unsigned long long)used << 20;
    total_free_used[1] = total_free_used[0] - total_free_used[2];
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
