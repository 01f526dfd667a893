//go:build !linux && !darwin && !windows

package clock

func read() Reading { return readPortable() }
