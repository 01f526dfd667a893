// Package hooks gives package leaseholdtest the functions that an application must not call.
package hooks

// Discard closes a *leasehold.Client, makes its leases invalid, and ends its goroutines. It does not wait for the
// cluster. Package leasehold sets it.
var Discard func(client any)
