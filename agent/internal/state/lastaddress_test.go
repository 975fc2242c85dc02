package state

import (
	"os"
	"path/filepath"
	"testing"
)

func TestLastAddressSample(t *testing.T) {
	keyFile, sample := filepath.Join(t.TempDir(), "key"), must(os.ReadFile("testdata/address.json"))
	for name, row := range map[string]struct {
		data    []byte
		domain  string
		servers []string
		want    string
	}{
		"the same settings":    {sample, "example.org", []string{"b:1", "a:1"}, "b:1"},
		"other servers":        {sample, "example.org", []string{"b:1"}, ""},
		"another trust domain": {sample, "other.org", []string{"a:1", "b:1"}, ""},
		"a damaged file":       {sample[:len(sample)-1], "example.org", []string{"a:1", "b:1"}, ""},
	} {
		if err := os.WriteFile(keyFile+lastAddressSuffix, row.data, 0o600); err != nil {
			t.Fatal(err)
		}
		if got := ReadLastAddress(keyFile).For(row.domain, row.servers); got != row.want {
			t.Errorf("%s: the address is %q, want %q", name, got, row.want)
		}
	}
}
