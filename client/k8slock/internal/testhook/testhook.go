// Package testhook gives the end-to-end tests access to k8slock's internals.
package testhook

import "github.com/coordd/coordd/leases/clock"

// SetClock sets the clock of an unused *k8slock.Lock. Package k8slock provides it.
var SetClock func(lock any, c clock.Clock)
