package clock

import (
	"cmp"
	"os"
	"syscall"
	"time"
	"unsafe"
)

// read adds the CLOCK_MONOTONIC of macOS, because Go's monotonic clock stops while a Mac sleeps. Go cannot call
// clock_gettime without cgo, so read computes that clock as the C library does: the wall-clock time minus the boot time.
// A step of the wall clock does not change this difference, because the kernel moves the boot time by the same amount.
// A time service can slew it.
func read() (Sample, error) {
	for {
		booted, firstErr := bootTime()
		now := time.Now()
		again, secondErr := bootTime()
		if err := cmp.Or(firstErr, secondErr); err != nil || again.Equal(booted) {
			return Sample{Monotonic: now.Sub(start), Raw: now.Sub(start), Boot: now.Sub(booted), IsSlewable: true}, err
		}
	}
}

func bootTime() (time.Time, error) {
	content, err := syscall.Sysctl("kern.boottime")
	var value syscall.Timeval // Sysctl drops a final zero byte, so content can be shorter.
	copy(unsafe.Slice((*byte)(unsafe.Pointer(&value)), unsafe.Sizeof(value)), content)
	return time.Unix(value.Unix()), os.NewSyscallError("sysctl kern.boottime", err)
}
