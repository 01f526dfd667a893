package clock

import (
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
func read() Reading {
	return Reading{raw: get(monotonicRaw), monotonic: time.Since(start), boot: get(bootTime)}
}

func get(id uintptr) time.Duration {
	var value syscall.Timespec
	if _, _, err := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, id, uintptr(unsafe.Pointer(&value)), 0); err != 0 {
		// Every kernel that Go supports has these clocks.
		panic("leasehold: the validity of a lease is unknown, because clock_gettime fails: " + err.Error())
	}
	return time.Duration(value.Nano())
}
