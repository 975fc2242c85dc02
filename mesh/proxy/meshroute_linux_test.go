package proxy

import (
	"testing"
	"time"
)

func TestPodDoesNotSeeAMachineBeforeItsHello(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	c := &conn{p: w.Proxy, intoMesh: true}
	began := time.Now()
	s := must(c.newSocket(t.Context(), w.program.Addr().String(), time.Minute))
	defer s.reset()
	server := w.accepted()
	if waited := time.Since(began); waited < serverFirstSilence { // a slow machine can only make this pass
		t.Errorf("a silent connection was accepted after %v, want it held back for over %v", waited, serverFirstSilence)
	}
	pass(t, s, server, "a late ClientHello still arrives")
}
