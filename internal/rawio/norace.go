//go:build !race

package rawio

func beforeSend() {}

func afterReceive(uintptr) {}
