package keyfile

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"os"
	"path/filepath"
	"testing"
)

// samples returns the files of a directory of testdata by name. The playbook's decoder is tested with them too.
func samples(t testing.TB, dir string) map[string][]byte {
	t.Helper()
	paths, _ := filepath.Glob(filepath.Join("testdata", dir, "*"))
	if len(paths) == 0 {
		t.Fatalf("testdata/%s has no files", dir)
	}

	files := map[string][]byte{}
	for _, path := range paths {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		files[filepath.Base(path)] = data
	}
	return files
}

func TestEveryFormIsTheSameKey(t *testing.T) {
	files := samples(t, "accepted")
	for name, file := range files {
		before := bytes.Clone(file)
		if key, ok := Decode(file); !ok || !bytes.Equal(key, files["raw"]) {
			t.Errorf("%s: got %x and %t, want %x", name, key, ok, files["raw"])
		}
		if !bytes.Equal(file, before) {
			t.Errorf("%s: Decode changed its argument", name)
		}
	}
}

func TestOtherFilesAreRejected(t *testing.T) {
	for name, file := range samples(t, "rejected") {
		if key, ok := Decode(file); ok {
			t.Errorf("%s: got the key %x, want none", name, key)
		}
	}
}

func Test32BytesAreAlwaysRaw(t *testing.T) {
	for _, file := range []string{
		"00112233445566778899aabbccddeeff", "QUJDREVGR0hJSktMTU5PUFFSU1RVVlc=", " 0123456789abcdef0123456789abc\r\n",
	} {
		if key, ok := Decode([]byte(file)); !ok || string(key) != file {
			t.Errorf("%q: got %q and %t, want the file's own bytes", file, key, ok)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, file := range samples(f, "accepted") {
		f.Add(file)
	}
	f.Fuzz(func(t *testing.T, file []byte) {
		key, ok := Decode(file)
		if !ok {
			return
		}
		for _, form := range []string{string(key), hex.EncodeToString(key), base64.StdEncoding.EncodeToString(key)} {
			if again, ok := Decode([]byte(form)); !ok || !bytes.Equal(again, key) {
				t.Errorf("%q: got %x and %t, want %x", form, again, ok, key)
			}
		}
	})
}
