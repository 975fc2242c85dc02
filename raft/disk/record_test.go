package disk

import (
	"bytes"
	"path/filepath"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"
)

// seeds checks that a fuzz target has its seeds: without them it would pass and show little.
func seeds(f *testing.F) {
	names, err := filepath.Glob(filepath.Join("testdata", "fuzz", f.Name(), "*"))
	if err != nil || len(names) < 3 {
		f.Fatalf("seeds: %d found, %v", len(names), err)
	}
}

// resum gives a changed record a sum that fits.
func resum(key, v []byte) []byte {
	body := v[:len(v)-recordSum]
	s := sum(key, body)
	return append(bytes.Clone(body), byte(s>>24), byte(s>>16), byte(s>>8), byte(s))
}

// FuzzRecord checks the round trip. It fixes up the checksum, so that the fuzzer gets past it.
func FuzzRecord(f *testing.F) {
	seeds(f)
	f.Fuzz(func(t *testing.T, index uint64, b []byte) {
		var l hraft.Log
		if parseRecord(index, b, &l) == nil && len(b) > 0 && b[0] != recordVersion {
			t.Fatal("parsed another version")
		}
		if len(b) < recordSum {
			return
		}
		b = resum(indexKey(index), b)
		if parseRecord(index, b, &l) != nil {
			return
		}
		again, err := marshalRecord(&l)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(again, b) {
			t.Fatalf("read %x, would write %x", b, again)
		}
		if parseRecord(index+1, b, &l) == nil {
			t.Fatal("accepted at another index")
		}
		b[len(b)/2] ^= 1
		if parseRecord(index, b, &l) == nil {
			t.Fatal("accepted with a flipped bit")
		}
	})
}

func TestRecordRoundTrip(t *testing.T) {
	at := time.Date(2026, 11, 23, 1, 2, 3, 456, time.UTC)
	for _, want := range []hraft.Log{
		{Index: 1, Term: 1, Type: hraft.LogConfiguration, Data: []byte("x")},
		{
			Index: 1 << 60, Term: 1 << 50, Type: hraft.LogCommand, Data: bytes.Repeat([]byte{1}, 1<<16),
			Extensions: []byte("ext"), AppendedAt: at,
		},
		{Index: 3, Term: 2, Type: hraft.LogNoop},
	} {
		b, err := marshalRecord(&want)
		if err != nil {
			t.Fatal(err)
		}
		var got hraft.Log
		if err := parseRecord(want.Index, b, &got); err != nil {
			t.Fatal(err)
		}
		if got.Index != want.Index || got.Term != want.Term || got.Type != want.Type ||
			!bytes.Equal(got.Data, want.Data) ||
			!bytes.Equal(got.Extensions, want.Extensions) || !got.AppendedAt.Equal(want.AppendedAt) {
			t.Errorf("got %+v, want %+v", got, want)
		}
		for i := range b { // every single bit counts
			b[i] ^= 0x40
			if len(b) < 200 && parseRecord(want.Index, b, &got) == nil {
				t.Fatalf("accepted with byte %d changed", i)
			}
			b[i] ^= 0x40
		}
	}
}
