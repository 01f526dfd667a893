package leaseholdtest

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"testing"
)

// A dev is the process of "leasehold dev --control". It exits when its input closes, even if this process is killed.
type dev struct {
	mu       sync.Mutex // held from a command to its reply
	commands *json.Encoder
	replies  *json.Decoder
	isClosed bool
}

var errClosed = errors.New("the test has ended")

// startDev runs the process until the test ends. Its first reply has the addresses.
func startDev(t testing.TB) (*dev, error) {
	command := exec.Command(cmp.Or(os.Getenv("LEASEHOLD_BINARY"), "leasehold"), "dev", "--control")
	var log bytes.Buffer
	command.Env, command.Stderr = cleanEnviron(), &log
	input, inputErr := command.StdinPipe()
	output, outputErr := command.StdoutPipe()
	if err := errors.Join(inputErr, outputErr); err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, fmt.Errorf("%w; install leasehold in the PATH, or set LEASEHOLD_BINARY to its absolute path", err)
	}
	d := &dev{commands: json.NewEncoder(input), replies: json.NewDecoder(output)}
	t.Cleanup(func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.isClosed = true
		if err := errors.Join(input.Close(), command.Wait()); err != nil {
			t.Errorf("leaseholdtest: `%v` failed: %v\n%s", command, err, &log)
		}
	})
	return d, nil
}

// call sends a command, and returns the values of its reply.
func (d *dev) call(command ...string) ([]string, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.isClosed {
		return nil, errClosed
	}
	if err := d.commands.Encode(command); err != nil {
		return nil, err
	}
	return d.readReply()
}

func (d *dev) readReply() ([]string, error) {
	var reply []string
	if err := d.replies.Decode(&reply); err != nil {
		return nil, fmt.Errorf("`leasehold dev --control` has not replied: %w; check that leasehold is not older than this library", err)
	}
	if reply[0] != "ok" {
		return nil, errors.New(reply[1])
	}
	return reply[1:], nil
}
