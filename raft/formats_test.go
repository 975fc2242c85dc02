package raft

import (
	"bytes"
	"os"
	"reflect"
	"strings"
	"testing"
)

// TestPeersFile reads peers.json as it was written, writes the same bytes, and refuses the file of a newer release. Log
// and snapshots are in server/member/testdata/release1.
func TestPeersFile(t *testing.T) {
	t.Parallel()
	book, err := os.ReadFile("testdata/peers.json")
	if err != nil {
		t.Fatal(err)
	}
	want := []bookEntry{
		{"ca-1", []string{"ca-1.example.org:8443", "192.0.2.1:8443"}}, {"ca-2", []string{"192.0.2.2:8443"}},
	}
	entries, err := parseBook(book)
	if err != nil || !reflect.DeepEqual(entries, want) {
		t.Errorf("peers.json: %+v, %v", entries, err)
	}
	if again, err := marshalBook(want); err != nil || !bytes.Equal(again, book) {
		t.Errorf("peers.json is written as %s, %v", again, err)
	}
	if _, err := parseBook(bytes.Replace(book, []byte(`"version":1`), []byte(`"version":2`), 1)); err == nil ||
		!strings.Contains(err.Error(), "version 2, but this release reads version 1") {
		t.Errorf("a newer peers.json: %v", err)
	}
}
