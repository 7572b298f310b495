/* Stands in for nats-server in a lab's machine: executes REAL with the time of day SHIFT_S seconds later.
 *
 * A static program preloads nothing, and asks the kernel's vDSO for the time. So a helper attaches to us, and when we have become REAL it
 * writes other code over the vDSO's clock functions, in that one process (the pages are copied). x86-64 only. Built by `kits.years`. */
#define _GNU_SOURCE
#include <elf.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/wait.h>
#include <unistd.h>

#define VDSO_BYTES 8192

/* eax = NUMBER; syscall; then add SHIFT_S to *(int64_t *)rsi if edi is CLOCK_REALTIME (0) or its coarse one (5) */
static const unsigned char clock_code[] = {
	0xb8, 0xe4, 0, 0, 0, 0x0f, 0x05,             /* mov eax, 228 (clock_gettime); syscall */
	0x85, 0xff, 0x74, 0x05, 0x83, 0xff, 0x05, 0x75, 0x07, /* edi == 0 or edi == 5, else to the end */
	0x48, 0x81, 0x06, 0, 0, 0, 0,                /* add qword [rsi], SHIFT_S */
	0xc3,                                        /* ret */
};
enum { SHIFT_AT = 19 };

static void shift_clock(int pid) {
	char path[64];
	uint64_t pair[2], base = 0;
	static unsigned char image[VDSO_BYTES];
	snprintf(path, sizeof path, "/proc/%d/auxv", pid);
	int auxv = open(path, O_RDONLY);
	while (read(auxv, pair, sizeof pair) == sizeof pair && pair[0])
		if (pair[0] == 33 /* AT_SYSINFO_EHDR */) base = pair[1];
	snprintf(path, sizeof path, "/proc/%d/mem", pid);
	int memory = open(path, O_RDWR);
	if (!base || pread(memory, image, sizeof image, (off_t)base) <= 0) return;
	const Elf64_Ehdr *elf = (const void *)image;
	const Elf64_Shdr *sections = (const void *)(image + elf->e_shoff);
	int32_t shift = SHIFT_S;
	unsigned char code[sizeof clock_code];
	memcpy(code, clock_code, sizeof code);
	memcpy(code + SHIFT_AT, &shift, sizeof shift);
	for (int i = 0; i < elf->e_shnum; i++) {
		if (sections[i].sh_type != SHT_DYNSYM) continue;
		const Elf64_Sym *symbols = (const void *)(image + sections[i].sh_offset);
		const char *texts = (const char *)image + sections[sections[i].sh_link].sh_offset;
		for (uint64_t n = 0; n < sections[i].sh_size / sizeof *symbols; n++)
			if (!strcmp(texts + symbols[n].st_name, "__vdso_clock_gettime") &&
			    pwrite(memory, code, sizeof code, (off_t)(base + symbols[n].st_value)) == sizeof code)
				return;
	}
	fprintf(stderr, "shifted_exec: no clock found\n");
}

/* A traced process also stops for each signal, such as the SIGCHLD from the helper's parent. These signals are passed on. */
static int wait_for_exec(int pid) {
	int status;
	while (waitpid(pid, &status, __WALL) == pid && WIFSTOPPED(status)) {
		if (status >> 16 == PTRACE_EVENT_EXEC) return 1;
		ptrace(PTRACE_CONT, pid, 0, (long)WSTOPSIG(status));
	}
	return 0;
}

int main(int count, char **argv) {
	int self = getpid(), ready[2], status;
	char word;
	(void)count;
	if (pipe2(ready, O_CLOEXEC)) return 1;
	if (!fork()) {
		if (fork()) _exit(0); /* nobody's child: the program must not find one of its own that it did not start */
		if (ptrace(PTRACE_SEIZE, self, 0, PTRACE_O_TRACEEXEC)) perror("shifted_exec: ptrace");
		if (write(ready[1], "", 1) != 1) _exit(1);
		if (wait_for_exec(self)) shift_clock(self);
		ptrace(PTRACE_DETACH, self, 0, 0);
		_exit(0);
	}
	wait(&status);
	if (read(ready[0], &word, 1) != 1) return 1;
	execv(REAL, argv);
	return 127;
}
