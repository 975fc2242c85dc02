package raft

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"
)

func header(version, kind byte, id uint64, size uint32) []byte {
	b := binary.BigEndian.AppendUint64([]byte{version, kind}, id)
	return binary.BigEndian.AppendUint32(b, size)
}

func TestFrameRoundTrip(t *testing.T) {
	for _, f := range []frame{
		{kindPropose, 1, []byte("cmd")},
		{kindPing, 0, nil},
		{kindOK, 1<<64 - 1, bytes.Repeat([]byte{9}, maxPayload)},
		{kindUnknown, 7, []byte("why")},
	} {
		b, err := appendFrame(nil, f)
		if err != nil {
			t.Fatal(err)
		}
		got, err := readFrame(iotest.HalfReader(bytes.NewReader(b)))
		if err != nil || got.kind != f.kind || got.id != f.id || !bytes.Equal(got.payload, f.payload) {
			t.Fatalf("kind %d: %v, %v", f.kind, got.kind, err)
		}
	}
	if _, err := appendFrame(nil,
		frame{kind: kindPropose, payload: make([]byte, maxPayload+1)}); !errors.Is(err, errFrame) {
		t.Errorf("too large to send: %v", err)
	}
}

func TestBadFrames(t *testing.T) {
	whole, err := appendFrame(nil, frame{kindPropose, 1, []byte("command")})
	if err != nil {
		t.Fatal(err)
	}
	for cut := 1; cut < len(whole); cut++ {
		if _, err := readFrame(bytes.NewReader(whole[:cut])); !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Errorf("cut at %d: %v", cut, err)
		}
	}
	if _, err := readFrame(bytes.NewReader(nil)); err != io.EOF {
		t.Errorf("nothing: %v", err)
	}
	for name, b := range map[string][]byte{
		"version 0":  header(0, 1, 1, 0),
		"version 2":  header(2, 1, 1, 0),
		"kind 0":     header(1, 0, 1, 0),
		"kind 10":    header(1, 10, 1, 0),
		"kind 0x80":  header(1, 0x80, 1, 0),
		"kind 0x87":  header(1, 0x87, 1, 0),
		"oversize":   header(1, 1, 1, maxPayload+1),
		"size max":   header(1, 1, 1, 1<<32-1),
		"plain text": []byte("GET / HTTP/1.1\r\n\r\n"),
	} {
		if _, err := readFrame(bytes.NewReader(b)); !errors.Is(err, errFrame) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := parseAnswer(make([]byte, 7)); !errors.Is(err, errFrame) {
		t.Errorf("short answer: %v", err)
	}
}

// seeds checks that a fuzz target has its seeds: without them it would pass and show little.
func seeds(f *testing.F) {
	names, err := filepath.Glob(filepath.Join("testdata", "fuzz", f.Name(), "*"))
	if err != nil || len(names) < 3 {
		f.Fatalf("seeds: %d found, %v", len(names), err)
	}
}

// FuzzFrame checks the round trip, and that memory use is bounded by the input.
func FuzzFrame(f *testing.F) {
	seeds(f)
	f.Fuzz(func(t *testing.T, b []byte) {
		r := bytes.NewReader(b)
		for {
			start := len(b) - r.Len()
			got, err := readFrame(r)
			if err != nil {
				return
			}
			again, err := appendFrame(nil, got)
			if err != nil {
				t.Fatal(err)
			}
			if used := b[start : len(b)-r.Len()]; !bytes.Equal(again, used) {
				t.Fatalf("read %x, would write %x", used, again)
			}
			if a, err := parseAnswer(got.payload); err == nil && !bytes.Equal(a.payload(), got.payload) {
				t.Fatalf("answer %x, would write %x", got.payload, a.payload())
			}
		}
	})
}

// TestSeedsRead keeps the folder of seeds from being left out of a checkout unnoticed.
func TestSeedsRead(t *testing.T) {
	for _, name := range []string{"testdata/fuzz/FuzzFrame", "disk/testdata/fuzz/FuzzRecord"} {
		if entries, err := os.ReadDir(name); err != nil || len(entries) < 3 {
			t.Errorf("%s: %d seeds, %v", name, len(entries), err)
		}
	}
}
