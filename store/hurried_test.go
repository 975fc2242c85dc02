package store

import (
	"encoding/json"
	"os"
	"testing"

	"countersign.io/countersign/identity"
)

func TestHurriedSample(t *testing.T) {
	var sample struct {
		Authority identity.Authority
		Foreign   identity.Foreign
	}
	if err := json.Unmarshal(must[[]byte](t)(os.ReadFile("testdata/hurried-level9.json")), &sample); err != nil {
		t.Fatal(err)
	}
	if a, f := levelOfAuthority(&sample.Authority), levelOfForeign(&sample.Foreign); a != level9 || f != level9 {
		t.Errorf("the records need the levels %d and %d, want %d", a, f, level9)
	}

	if err := checkRevokedKeys(&sample.Foreign); err != nil {
		t.Errorf("got the error %v, want the upstream's routine keys accepted", err)
	}
	sample.Foreign.Source = "spiffe://example.org/below"
	if checkRevokedKeys(&sample.Foreign) == nil {
		t.Error("a downstream cluster's routine keys are accepted, want an error")
	}
}
