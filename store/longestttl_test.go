package store

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestLongestEntryTTLs(t *testing.T) {
	s, w, _ := newStore(t)
	for id, ttl := range map[string]time.Duration{"long": 2 * time.Hour, "short": time.Hour} {
		e := entryFor(id, "/"+id, "k8s:cluster:c", "k8s:ns:a")
		e.X509TTL, e.JWTTTL = ttl, ttl/60
		must[identity.Entry](t)(w.CreateEntry(t.Context(), now, e))
	}
	if err := w.DeleteEntry(t.Context(), "long"); err != nil {
		t.Fatal(err)
	}
	if x509, jwt := s.LongestEntryTTLs(); x509 != 2*time.Hour || jwt != 2*time.Minute {
		t.Errorf("lifetimes = %v and %v, want those of the deleted entry", x509, jwt)
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if x509, jwt := openAt(t, s.dir).LongestEntryTTLs(); x509 != time.Hour || jwt != time.Minute {
		t.Errorf("lifetimes after a restart = %v and %v, want those of the remaining entry", x509, jwt)
	}
}
