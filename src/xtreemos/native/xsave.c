/* Prints the size in bytes of the processor's XSAVE area, and the mask of the state components that the kernel has enabled (XCR0).
 * Both are 0 on a processor without XSAVE. Python cannot run CPUID; see foundation/criu/fitness.py.
 * Source: Intel's Software Developer's Manual, volume 1, 13.2. */
#include <stdio.h>
#ifdef __x86_64__
#include <cpuid.h>
#endif

int main(void)
{
	unsigned size = 0, low = 0, high = 0;
#ifdef __x86_64__
	unsigned eax, ebx, ecx, edx;
	if (__get_cpuid(1, &eax, &ebx, &ecx, &edx) && (ecx & bit_OSXSAVE) && __get_cpuid_count(0xD, 0, &eax, &size, &ecx, &edx))
		__asm__("xgetbv" : "=a"(low), "=d"(high) : "c"(0));
#endif
	return printf("%u %llu\n", size, (unsigned long long)high << 32 | low) < 0;
}
