//go:build !linux && !darwin && !windows

package clock

func read() (Sample, error) { return readPortable(), nil }
