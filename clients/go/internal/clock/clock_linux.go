package clock

import (
	"cmp"
	"os"
	"syscall"
	"time"
	"unsafe"
)

// The ids of the clocks, from linux/time.h.
const (
	monotonicRaw = 4
	bootTime     = 7
)

// read takes BOOTTIME last, so that a suspension between two of the reads is counted.
func read() (Sample, error) {
	raw, rawErr := get(monotonicRaw)
	monotonic := time.Since(start)
	boot, bootErr := get(bootTime)
	return Sample{Monotonic: monotonic, Raw: raw, Boot: boot}, cmp.Or(rawErr, bootErr)
}

// get can fail in a sandbox that filters system calls.
func get(id uintptr) (time.Duration, error) {
	var value syscall.Timespec
	if _, _, err := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, id, uintptr(unsafe.Pointer(&value)), 0); err != 0 {
		return 0, os.NewSyscallError("clock_gettime", err)
	}
	return time.Duration(value.Nano()), nil
}
