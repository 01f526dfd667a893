package main

import (
	"context"
	"log"
	"strconv"
	"sync"
	"testing"

	"example.com/leasehold/clients/go/leaseholdtest"
)

// An endlessTest has the methods that the kit calls. It never runs its cleanups.
type endlessTest struct{ testing.TB }

func (endlessTest) Helper()                           {}
func (endlessTest) Cleanup(func())                    {}
func (endlessTest) Context() context.Context          { return context.Background() }
func (endlessTest) Fatalf(format string, args ...any) { log.Fatalf(format, args...) }

var sharedKit = sync.OnceValue(func() *leaseholdtest.Cluster { return leaseholdtest.Start(endlessTest{}) })

func useKit(r request) object {
	kit := sharedKit()
	switch r.Call {
	case "cut_off":
		kit.CutOff()
	case "reconnect":
		kit.Reconnect()
	case "revoke":
		kit.Revoke(r.Resource)
	case "take_over":
		lease := kit.TakeOver(r.Resource)
		return object{"token": strconv.FormatUint(lease.Token(), 10), "fenced_as": lease.FencedAs()}
	}
	return object{"endpoints": kit.Config().Endpoints[0], "store": kit.Config().Stores[0]}
}
