//go:build !linux

package main

import "os/exec"

// killWithParent does nothing on this platform. Children survive if this process is killed.
func killWithParent(*exec.Cmd) {}
