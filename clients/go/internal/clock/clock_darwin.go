package clock

import (
	"syscall"
	"time"
	"unsafe"
)

// read adds the CLOCK_MONOTONIC of macOS, because Go's monotonic clock stops while a Mac sleeps. Go cannot call
// clock_gettime without cgo, so read computes that clock as the C library does: the wall-clock time minus the boot time.
// A step of the wall clock does not change this difference, because the kernel moves the boot time by the same amount.
func read() Reading {
	for {
		booted, now := bootTime(), time.Now()
		if bootTime().Equal(booted) {
			return Reading{monotonic: now.Sub(start), raw: now.Sub(start), boot: now.Sub(booted)}
		}
	}
}

func bootTime() time.Time {
	content, err := syscall.Sysctl("kern.boottime")
	if err != nil {
		panic("leasehold: the validity of a lease is unknown, because sysctl kern.boottime fails: " + err.Error())
	}
	var value syscall.Timeval // Sysctl drops a final zero byte, so content can be shorter.
	copy(unsafe.Slice((*byte)(unsafe.Pointer(&value)), unsafe.Sizeof(value)), content)
	return time.Unix(value.Unix())
}
