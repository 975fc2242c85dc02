package store

import (
	"encoding/json"
	"os"
	"testing"

	"countersign.io/countersign/identity"
)

func TestPublishMLDSASamples(t *testing.T) {
	var f identity.Federation
	var m identity.Migration
	for file, record := range map[string]any{"federation": &f, "migration": &m} {
		sample := must[[]byte](t)(os.ReadFile("testdata/" + file + "-level11.json"))
		if err := json.Unmarshal(sample, record); err != nil {
			t.Fatalf("the sample of a %s: %v", file, err)
		}
	}
	if !f.PublishMLDSA || !m.PublishMLDSA {
		t.Fatalf("got %+v and %+v, want both with the opt-in", f, m)
	}
	if a, b := federationTable.needs(&f), migrationTable.needs(&m); a != level11 || b != level11 {
		t.Errorf("the samples need the levels %d and %d, want %d", a, b, level11)
	}
}
