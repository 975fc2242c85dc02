package audit

import (
	"bytes"
	"crypto/x509"
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/internal/parse/textfile/textfiletest"
)

// A copy that an editor or a shell saved has the same records, and an altered one is found in every form.
func TestVerifyCopiesInEveryForm(t *testing.T) {
	all, s := signedLog(t)
	good := string(bytes.Join(all, nil))
	path := filepath.Join(t.TempDir(), "copy.jsonl")
	for text, faults := range map[string]bool{good: false, strings.Replace(good, `"ok"`, `"no"`, 1): true} {
		for form, raw := range textfiletest.Forms(text) {
			if form == "CR" || form == "no last newline" { // both are reported as a torn line
				continue
			}
			if err := os.WriteFile(path, raw, 0o600); err != nil {
				t.Fatal(err)
			}
			rep, err := VerifyFiles([]string{path}, VerifyConfig{Roots: s.roots})
			if err != nil || (len(rep.Faults) > 0) != faults || rep.Last != uint64(len(all)) || rep.Torn > 0 ||
				rep.Resaved == (string(raw) == text) {
				t.Errorf("%s: %+v, %v", form, rep, err)
			}
		}
	}
	rep := verify(t, all, VerifyConfig{Roots: x509.NewCertPool()})
	if len(rep.Faults) == 0 || !strings.Contains(rep.Faults[0].Detail, "the bundle lacks the root") {
		t.Errorf("with another bundle: %+v", rep.Faults)
	}
}

func TestVerifyNamesUTF16WithoutAMark(t *testing.T) {
	all, s := signedLog(t)
	path := filepath.Join(t.TempDir(), "copy.jsonl")
	for _, order := range []binary.AppendByteOrder{binary.LittleEndian, binary.BigEndian} {
		if err := os.WriteFile(path, textfiletest.UTF16(string(bytes.Join(all, nil)), order), 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := VerifyFiles([]string{path}, VerifyConfig{Roots: s.roots})
		if err == nil || !strings.Contains(err.Error(), "UTF-16 without a byte-order mark") {
			t.Errorf("%v: %v, want an error that names the encoding", order, err)
		}
	}
}

// A member's searches skip a record with a mark before it, so in its folder any other form is a fault.
func TestVerifyDirWantsTheExactBytes(t *testing.T) {
	all, s := signedLog(t)
	good := string(bytes.Join(all, nil))
	forms := textfiletest.Forms(good)
	forms["one hidden record"] = []byte(strings.Replace(good, "\n", "\n\ufeff", 1))
	dir := t.TempDir()
	for form, raw := range forms {
		if err := os.WriteFile(filepath.Join(dir, fileName(1)), raw, 0o600); err != nil {
			t.Fatal(err)
		}
		rep, err := VerifyDir(dir, VerifyConfig{Roots: s.roots})
		if clean := len(rep.Faults) == 0 && rep.Torn == 0; err != nil || clean != (string(raw) == good) {
			t.Errorf("%s: %+v, %v", form, rep, err)
		}
	}
}
