package state

import (
	"bytes"
	"encoding/json"
	"os"
	"testing"
)

// An agent that starts during an outage must not hand out what was held back.
func TestHeldBackSample(t *testing.T) {
	sample, err := os.ReadFile("testdata/held-back.json")
	if err != nil {
		t.Fatal(err)
	}
	var stored bundleJSON
	if err := json.Unmarshal(sample, &stored); err != nil {
		t.Fatal(err)
	}
	b, err := stored.bundle()
	if err != nil {
		t.Fatal(err)
	}
	if shown := b.ForJSON().X509; len(b.X509) != 2 || len(shown) != 1 || shown[0][0] != 1 {
		t.Errorf("of the roots %x, programs get %x as JSON, want only the second", b.X509, shown)
	}
	if again, err := json.Marshal(bundleToJSON(b)); err != nil || !bytes.Equal(again, bytes.TrimSpace(sample)) {
		t.Errorf("the sample is written as %s (%v), want the same bytes", again, err)
	}
}
