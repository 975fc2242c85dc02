package state

import (
	"bytes"
	"maps"
	"os"
	"testing"
)

func TestDigestsSample(t *testing.T) {
	sample := must(os.ReadFile("testdata/digests.json"))
	if got := must(encodeDigests(must(parseDigests(sample)))); !bytes.Equal(got, sample) {
		t.Errorf("saved %s, want %s", got, sample)
	}

	for old, damaged := range map[string]string{`"version":1`: `"version":2`, "AAEC": "", "]}": ""} {
		if _, err := parseDigests(bytes.Replace(sample, []byte(old), []byte(damaged), 1)); err == nil {
			t.Errorf("the file was accepted with %q in place of %q", damaged, old)
		}
	}
}

func FuzzDigests(f *testing.F) {
	f.Add(must(os.ReadFile("testdata/digests.json")))
	f.Fuzz(func(t *testing.T, data []byte) {
		one, err := parseDigests(data)
		if err != nil {
			return
		}
		if two := must(parseDigests(must(encodeDigests(one)))); !maps.EqualFunc(one, two, bytes.Equal) {
			t.Errorf("%v became %v", one, two)
		}
	})
}
