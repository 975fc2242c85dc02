package audit

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
)

// unpackFile reads a compressed file as zstdcat does: as one stream, without the index.
func unpackFile(path string) ([]byte, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return unpackStream(raw)
}

func unpackStream(raw []byte) ([]byte, error) {
	d, err := zstd.NewReader(bytes.NewReader(raw), zstd.WithDecoderConcurrency(1))
	if err != nil {
		return nil, err
	}
	defer d.Close()
	return io.ReadAll(d)
}

func pack(t testing.TB, text []byte) []byte {
	t.Helper()
	var out []byte
	write := func(b []byte) error { out = append(out, b...); return nil }
	if err := writeArchive(bytes.NewReader(text), int64(len(text)), write); err != nil {
		t.Fatal(err)
	}
	return out
}

func readArchive(raw []byte) ([]byte, error) {
	a, err := openArchive(bytes.NewReader(raw), int64(len(raw)))
	if err != nil {
		return nil, err
	}
	return io.ReadAll(io.NewSectionReader(a, 0, a.size()))
}

// An archive keeps every byte, also those of a damaged file.
func TestArchiveKeepsAnyContent(t *testing.T) {
	line := strings.Repeat("x", 1023) + "\n"
	for name, text := range map[string]string{
		"nothing": "", "one line": line, "no newline": "x", "a torn end": line + line + "x",
		"exactly a block":  strings.Repeat(line, 1+maxBlockText/len(line)),
		"several blocks":   strings.Repeat(line+"y\n", 700),
		"an endless line":  line + strings.Repeat("x", 2*maxBlockText+5) + "\n" + line,
		"an endless start": strings.Repeat("\x00", maxBlockText+5) + line,
	} {
		raw := pack(t, []byte(text))
		for reader, read := range map[string]func([]byte) ([]byte, error){"ours": readArchive, "zstd": unpackStream} {
			if got, err := read(raw); err != nil || string(got) != text {
				t.Errorf("%s, read by %s: %d bytes of %d, %v", name, reader, len(got), len(text), err)
			}
		}
	}
}

// forge makes an archive of these blocks. Its index claims that the first has size bytes.
func forge(t *testing.T, size int, blocks ...string) []byte {
	t.Helper()
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1))
	if err != nil {
		t.Fatal(err)
	}
	var raw, summaries []byte
	var entries []indexEntry
	for _, text := range blocks {
		frame, s := encoder.EncodeAll([]byte(text), nil), summarize([]byte(text))
		raw, summaries = append(raw, frame...), append(summaries, s...)
		entries = append(entries, indexEntry{uint32(len(frame)), uint32(len(text)), uint32(len(s))})
	}
	entries[0].Text = uint32(size)
	footer := indexFooter{uint32(len(entries)), archiveVersion, archiveMagic}
	header := indexHeader{indexMagic, uint32(len(summaries) + binary.Size(entries) + binary.Size(footer))}
	for _, part := range []any{header, summaries, entries, footer} {
		raw, _ = binary.Append(raw, binary.LittleEndian, part)
	}
	return raw
}

func TestBadArchives(t *testing.T) {
	good := forge(t, 2, "a\n", "b\n")
	if text, err := readArchive(good); err != nil || string(text) != "a\nb\n" {
		t.Fatalf("%q, %v", text, err)
	}
	with := func(fromEnd int, value uint32) []byte {
		raw := slices.Clone(good)
		binary.LittleEndian.PutUint32(raw[len(raw)-fromEnd:], value)
		return raw
	}
	huge := strings.Repeat("\n", 8*maxBlockText)
	for name, c := range map[string]struct {
		raw  []byte
		want string
	}{
		"empty":                 {nil, "no index at its end"},
		"cut off":               {good[:len(good)-1], "no index at its end"},
		"newer":                 {with(8, 2), "has format 2, but this release only reads format 1"},
		"too many blocks":       {with(12, 1<<31), "index is damaged"},
		"something in front":    {slices.Concat(good, good), "index is damaged"},
		"huge":                  {forge(t, len(huge), huge), "index is damaged"},
		"huge, and denies it":   {forge(t, 2, huge), "exceeds the limit of 262144 bytes"},
		"longer than it says":   {forge(t, 2, "a\nb\n"), "has 4 bytes, but the file's index says 2"},
		"a line in two blocks":  {forge(t, 3, "a\nb", "c\n"), "ends in the middle of a line"},
		"a start of a line":     {forge(t, 1, "b", "c\n"), "ends in the middle of a line"},
		"a changed first frame": {slices.Concat([]byte("x"), good[1:]), "the block at byte 0 is damaged"},
	} {
		if _, err := readArchive(c.raw); !isDamage(err) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// Whatever our reader accepts, a standard one reads the same.
func FuzzArchive(f *testing.F) {
	f.Add(pack(f, []byte("a\nspiffe://b/c\nd")))
	f.Add(pack(f, nil))
	f.Fuzz(func(t *testing.T, raw []byte) {
		if text, err := readArchive(pack(t, raw)); err != nil || !bytes.Equal(text, raw) {
			t.Fatalf("it came back as %q, %v", text, err)
		}
		text, err := readArchive(raw)
		if err != nil {
			if !isDamage(err) {
				t.Fatal(err)
			}
			return
		}
		if standard, err := unpackStream(raw); err == nil && !bytes.Equal(standard, text) {
			t.Fatalf("%q, and by a standard reader %q", text, standard)
		}
	})
}

// A summary never rules out a text that its block contains.
func FuzzSummary(f *testing.F) {
	f.Add(`"spiffe://td/a","spiffe://td/ab c"`, 1)
	f.Add("spiffe://td/spiffe://other/a{b}spiffe://", 12)
	f.Add("spiffe://td/spiffe://other/a{b}spiffe://", 0)
	f.Fuzz(func(t *testing.T, text string, from int) {
		s := summarize([]byte(text))
		for to := max(from, 0); from >= 0 && to <= len(text); to++ {
			part := text[from:to]
			if may := (&Filter{Subject: part, Who: part, Identity: part}).blockFilter(); may != nil && !may(s) {
				t.Fatalf("%q is ruled out", part)
			}
		}
	})
}

func TestSummaryRulesOutOtherIDs(t *testing.T) {
	var text []byte
	for i := range 300 {
		text = fmt.Appendf(text, `"spiffe://td/ns/%d/sa/web"`, 2*i)
	}
	s, passed := summarize(text), 0
	for i := range 300 {
		if (&Filter{Subject: fmt.Sprintf("spiffe://td/ns/%d/sa/web", 2*i+1)}).blockFilter()(s) {
			passed++
		}
	}
	if passed > 0 {
		t.Errorf("%d of 300 absent IDs seem present", passed)
	}
	clear(s[:len(s)-crc32.Size])
	if !(&Filter{Subject: "spiffe://td/ns/0/sa/web"}).blockFilter()(s) {
		t.Error("a summary with a wrong checksum hides a record")
	}
}

func TestSummaryServesSeveralIDs(t *testing.T) {
	const present, absent = "spiffe://td/ns/shop/sa/web", "spiffe://td/ns/billing/sa/db"
	s := summarize([]byte(`"` + present + `"`))
	for _, c := range []struct {
		text, other string
		want        bool
	}{{absent, present, true}, {present, absent, true}, {absent, absent + "2", false}} {
		for _, f := range []Filter{
			{Subject: c.text, SubjectAlso: []string{c.other}}, {Who: c.text, WhoAlso: []string{c.other}},
		} {
			if got := f.blockFilter()(s); got != c.want {
				t.Errorf("%+v: the block passes: %t, want %t", f, got, c.want)
			}
		}
	}
	for _, f := range []Filter{
		{Subject: absent, SubjectAlso: []string{"web"}}, {Who: "web", WhoAlso: []string{absent}},
	} {
		if f.blockFilter() != nil {
			t.Errorf("%+v uses the index, although one of its texts is not an ID", f)
		}
	}
}

// The sample was written by version 1 of the format, and must never be written again.
func TestArchiveSample(t *testing.T) {
	const name = "audit-00000000000000000001.jsonl.zst"
	sample := filepath.Join("testdata", name)
	rep, err := VerifyFiles([]string{sample}, VerifyConfig{})
	if err != nil || rep.Records != 65 || len(rep.Faults) > 0 {
		t.Fatalf("%+v, %v", rep, err)
	}
	// A member continues after it, in a new file, and finds an ID through its index.
	dir := privateDir(t)
	raw, err := os.ReadFile(sample)
	renamed := filepath.Join(t.TempDir(), "copy")
	err = errors.Join(err, os.WriteFile(filepath.Join(dir, name), raw, 0o600), os.WriteFile(renamed, raw, 0o600))
	if err != nil {
		t.Fatal(err)
	}
	l := start(t, dir, func(c *Config) { c.Member = rep.Member })
	if got, err := seqs(l, Query{Filter: Filter{Subject: "spiffe://example.org/root"}}); err != nil ||
		!slices.Contains(got, 30) {
		t.Errorf("%v, %v", got, err)
	}
	l.stop()
	if rep := wantClean(t, dir, nil); rep.First != 1 || rep.Last < 67 {
		t.Errorf("%+v", rep)
	}
	if rep, err := VerifyFiles([]string{renamed}, VerifyConfig{}); err != nil || rep.Records != 65 {
		t.Errorf("under another name: %+v, %v", rep, err)
	}
}
