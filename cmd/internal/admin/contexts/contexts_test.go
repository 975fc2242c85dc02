package contexts

import (
	"bytes"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestContextSample(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	sample, err := os.ReadFile("testdata/prod.json")
	if err != nil {
		t.Fatal(err)
	}
	load := func(raw []byte) (*Context, error) {
		path, _ := pathOfContext("prod")
		if err := write(path, raw); err != nil {
			t.Fatal(err)
		}
		return Load("prod")
	}
	want := &Context{
		Version: 1, Name: "prod", Members: []string{"ca.example.org:8443"}, Provider: "company",
		BundleURL: "https://ca.example.org/bundle", Roots: [][]byte{[]byte("root")}, Revoked: [][]byte{[]byte("hash")},
		Person: "alice@example.org", Chain: [][]byte{[]byte("leaf")}, Key: []byte("key"),
	}
	if got, err := load(sample); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v", got, err)
	}
	for says, raw := range map[string][]byte{
		"Use the newer release": bytes.Replace(sample, []byte(": 1,"), []byte(": 2,"), 1),
		"unexpected end":        sample[:len(sample)/2],
		"file is incomplete":    []byte("{}"),
	} {
		if _, err := load(raw); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), says) {
			t.Errorf("want %q: got %v", says, err)
		}
	}
	if _, err := Load("../prod"); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a path as a name: %v", err)
	}
}
