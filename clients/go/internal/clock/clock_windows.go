package clock

import (
	"syscall"
	"time"
	"unsafe"
)

var (
	kernel32  = syscall.NewLazyDLL("kernel32.dll")
	counter   = kernel32.NewProc("QueryPerformanceCounter")
	frequency = query(kernel32.NewProc("QueryPerformanceFrequency"))
)

// read uses the performance counter, which includes standby and hibernation. Go's monotonic clock also includes them,
// but it advances in steps of up to 16 ms, which is more than the safety margin of a short lease. No time service
// adjusts the counter.
func read() (Sample, error) {
	ticks := query(counter)
	now := time.Duration(ticks/frequency*1e9 + ticks%frequency*1e9/frequency)
	return Sample{Monotonic: now, Raw: now, Boot: now}, nil
}

func query(function *syscall.LazyProc) (value int64) {
	_, _, _ = function.Call(uintptr(unsafe.Pointer(&value))) // Both functions always succeed since Windows XP.
	return value
}
